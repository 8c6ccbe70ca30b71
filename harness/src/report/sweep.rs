//! Finds the cases that differ in only one parameter, and presents each of their measures as a curve over it.

use serde_json::Value;
use walrus_drivers::Client;

use super::figures::{marks, notes, series};
use super::view::{self, View};
use crate::chart::curve::{Curve, Curves};
use crate::chart::{Figure, Plot};
use crate::plan::search;
use crate::results::case::Case;
use crate::results::measure::Measure;
use crate::results::parameters::{key_name, value_name};
use crate::results::stats::Better;
use crate::results::units::{exact, exact_bytes, human_us};
use crate::results::{RowGroup, RowKey, labels};

/// The most sweeps that open a report, and the points that one needs for that if the run has other workloads too.
const FEATURED_MAX: usize = 3;
const FEATURED_POINTS_MIN: usize = 5;

/// At least two cases of a workload that differ only in `key`.
pub struct Sweep<'v> {
    key: String,
    /// Whether the sweep opens the report.
    pub is_featured: bool,
    /// Each case with its value. Numbers are in ascending order, and other values in the order of the file.
    points: Vec<(Value, &'v RowKey)>,
}

impl<'v> Sweep<'v> {
    /// Returns the sweeps of a run. Of several lists in a file, the rates or else the longest are the axis, and each
    /// combination of the others has a sweep of its own.
    pub fn all(view: &'v View<'_>) -> Vec<Sweep<'v>> {
        let mut sweeps: Vec<Sweep<'v>> = Vec::new();
        for case in &view.cases {
            if !sweeps.iter().any(|sweep| sweep.points.iter().any(|point| point.1 == case)) {
                let along = case.case.varied().map(|key| Sweep::along(view, case, key));
                let lists = along.filter(|sweep| sweep.points.len() > 1);
                sweeps.extend(lists.max_by_key(|sweep| (sweep.is_of_rates(), sweep.points.len())));
            }
        }

        let long =
            sweeps.iter_mut().filter(|sweep| view.has_one_workload() || sweep.points.len() >= FEATURED_POINTS_MIN);
        // The answer to a question has its own curves.
        let long = long.filter(|sweep| sweep.first().case.question.is_none());
        long.take(FEATURED_MAX).for_each(|sweep| sweep.is_featured = true);
        sweeps
    }

    fn along(view: &'v View<'_>, case: &RowKey, key: &str) -> Sweep<'v> {
        let split = |case: &Case| {
            let mut others = case.parameters();
            (others.remove(key).unwrap_or_default(), others)
        };
        let (_, fixed) = split(&case.case);
        let point = |other: &'v RowKey| {
            let (value, others) = split(&other.case);
            (others == fixed).then_some((value, other))
        };
        let mut points: Vec<_> =
            view.cases.iter().filter(|other| other.workload == case.workload).filter_map(point).collect();
        if points.iter().all(|point| point.0.is_number()) {
            points.sort_by(|a, b| a.0.as_f64().unwrap_or(0.0).total_cmp(&b.0.as_f64().unwrap_or(0.0)));
        }
        Sweep { key: key.to_owned(), is_featured: false, points }
    }

    fn first(&self) -> &'v RowKey {
        self.points[0].1
    }

    /// Returns the measures that get a curve, starting with the one by which the cases are judged.
    pub fn measures(&self) -> Vec<Measure> {
        let mut measures = Measure::with_costs(self.first());
        // Throughput in records falls with their size, and at a fixed rate it shows where a system falls behind.
        match self.key.as_str() {
            "record_bytes" if measures[0] == Measure::RecordsPerS => measures.insert(1, Measure::UncompressedMbPerS),
            "rate_per_s" => measures.insert(1, Measure::RecordsPerS),
            _ => {}
        }
        measures
    }

    /// Returns the chart of a measure, or `None` if no row has it.
    pub fn figure(&self, view: &View<'_>, measure: Measure) -> Option<Figure> {
        // Values that a logarithmic axis cannot show are evenly spaced.
        let numbers: Option<Vec<f64>> = self.points.iter().map(|point| point.0.as_f64().filter(|x| *x > 0.0)).collect();
        let positions = numbers.unwrap_or_else(|| (0..self.points.len()).map(|place| (place as f64).exp2()).collect());
        let rows = self.rows(view);
        let curves: Vec<Curve> = rows.iter().filter_map(|row| curve(view, row, &positions, measure)).collect();
        if curves.is_empty() {
            return None;
        }

        let case = &self.first().case;
        let groups: Vec<&RowGroup<'_>> = rows.iter().flatten().flatten().copied().collect();
        let better = if measure.better() == Better::Higher { "Higher" } else { "Lower" };
        let load = labels::load(case, &self.key);
        let mut subtitle =
            format!("{}\n{load}, {}. {} {better} is better.", case.about, view::extent(&groups), marks(&groups));
        subtitle += &notes(&groups, measure);
        if groups.iter().any(|group| !group.rows[0].is_valid()) {
            subtitle += "\nA point is missing where a row failed.";
        }
        let has_limit = measure == Measure::P99Us && self.is_of_rates();
        if has_limit {
            subtitle += &format!("\n{}", self.rates_held(view).join("\n"));
        }

        for sentence in self.limits_survived(view) {
            subtitle += &format!("\n{sentence}");
        }

        let what = match measure {
            Measure::RecordsPerS => ": records per second",
            Measure::UncompressedMbPerS => ": MB per second",
            _ => view::measure_name(case.kind, measure),
        };
        let limit = has_limit.then(|| (format!("p99 of {} ms", case.p99_max_ms), f64::from(case.p99_max_ms) * 1e3));
        let ticks =
            positions.into_iter().zip(self.points.iter().map(|point| value_name(&self.key, &point.0))).collect();
        Some(Figure {
            title: format!("{}{what} by {}", labels::name_without(case, &self.key), key_name(&self.key)),
            subtitle: subtitle.trim().to_owned(),
            sections: Vec::new(),
            tick: None,
            plot: Some(Plot::Curves(Curves { ticks, curves, format: measure.tick(), limit })),
        })
    }

    /// Returns each system and variant that ran, with its measurement at every point.
    fn rows<'g>(&self, view: &'g View<'_>) -> Vec<Vec<Option<&'g RowGroup<'g>>>> {
        let mut rows: Vec<Vec<Option<&RowGroup<'_>>>> = Vec::new();
        for (place, (_, case)) in self.points.iter().enumerate() {
            for group in view.systems(case) {
                let name = labels::row_name(&group.key);
                let known =
                    rows.iter().position(|row| row.iter().flatten().any(|it| labels::row_name(&it.key) == name));
                let index = known.unwrap_or_else(|| {
                    rows.push(vec![None; self.points.len()]);
                    rows.len() - 1
                });
                rows[index][place] = Some(group);
            }
        }
        // Both brokers then have their clients in the same order, and so get the same dashes for them.
        rows.sort_by_key(|row| row.iter().flatten().any(|group| group.key.client == Client::Embedded));
        rows
    }

    fn is_of_rates(&self) -> bool {
        self.key == "rate_per_s" && self.first().case.kind.is_steady() && !self.first().case.kind.is_of_size()
    }

    /// Returns a sentence for each row of a sweep of rates, with the highest rate that it holds. It must also hold all
    /// lower ones, because a system that fails at one rate and passes a higher one has not been shown to hold either.
    pub fn rates_held(&self, view: &View<'_>) -> Vec<String> {
        let p99_max_ms = self.first().case.p99_max_ms;
        let rate_held = |group: Option<&RowGroup<'_>>| group.filter(|it| search::holds(&it.rows))?.key.case.rate_per_s;
        // A search chose the rate, so the reader does not know which point of the curve to look at.
        let latency = |group: &RowGroup<'_>| {
            let [p50, p99] =
                [group.spread(|row| row.p50_us)?, group.spread(|row| row.p99_us)?].map(|it| human_us(it.median));
            group.key.case.search_rate.then(|| format!(" At that rate, its p50 is {p50} and its p99 {p99}."))
        };

        let sentence = |row: Vec<Option<&RowGroup<'_>>>| {
            let name = series(view, &row.iter().flatten().next()?.key, Vec::new()).name;
            let held: Vec<u64> = row.iter().copied().map_while(rate_held).collect();
            let answer = match (held.last(), row.get(held.len())) {
                (Some(rate), None) => format!("holds {} records/s, the highest rate tried,", exact(*rate)),
                (Some(rate), Some(None)) => format!("holds {} records/s, the highest rate so far,", exact(*rate)),
                (Some(rate), Some(_)) => format!("holds {} records/s", exact(*rate)),
                (None, _) => "does not hold the lowest rate".to_owned(),
            };
            let latency = row[..held.len()].last().and_then(|group| latency((*group)?)).unwrap_or_default();
            Some(format!("{name} {answer} with a p99 under {p99_max_ms} ms.{latency}"))
        };
        if self.is_of_rates() { self.rows(view).into_iter().filter_map(sentence).collect() } else { Vec::new() }
    }

    /// Returns a sentence for each row of a sweep of memory limits, with the smallest one that it survives in every
    /// round. As with the rates, it must also survive all larger ones.
    pub fn limits_survived(&self, view: &View<'_>) -> Vec<String> {
        let ran_out = |group: &RowGroup<'_>| {
            view.results.rows.iter().any(|row| row.is_out_of_memory() && RowKey::of(row) == group.key)
        };
        let limit = |group: &RowGroup<'_>| exact_bytes(group.key.case.memory_bytes.unwrap_or(0));

        let sentence = |row: Vec<Option<&RowGroup<'_>>>| {
            let mut tried: Vec<_> = row.into_iter().flatten().filter(|it| it.key.case.memory_bytes.is_some()).collect();
            tried.sort_by_key(|group| std::cmp::Reverse(group.key.case.memory_bytes));
            let name = series(view, &tried.first()?.key, Vec::new()).name;

            let survived = tried.iter().take_while(|group| group.rows[0].is_valid() && !ran_out(group)).count();
            let answer = match (tried[..survived].last(), tried.get(survived)) {
                (Some(smallest), None) => format!("survives in {}, the smallest limit tried", limit(smallest)),
                (Some(smallest), Some(next)) if ran_out(next) => {
                    format!("survives in {}, but not in {}", limit(smallest), limit(next))
                }
                (Some(smallest), Some(next)) => {
                    format!("survives in {}; the run in {} failed for another reason", limit(smallest), limit(next))
                }
                (None, _) if ran_out(tried[0]) => format!("does not survive in {}, the largest limit", limit(tried[0])),
                (None, _) => format!("has no result, because the run in {} failed", limit(tried[0])),
            };
            Some(format!("{name} {answer}."))
        };
        if self.key == "memory_bytes" { self.rows(view).into_iter().filter_map(sentence).collect() } else { Vec::new() }
    }

    /// Returns what tells this sweep from the others of a run.
    pub fn name(&self) -> String {
        labels::name_without(&self.first().case, &self.key)
    }
}

fn curve(view: &View<'_>, row: &[Option<&RowGroup<'_>>], positions: &[f64], measure: Measure) -> Option<Curve> {
    let point = |(group, x): (Option<&RowGroup<'_>>, &f64)| {
        let spread = view::read(group?, measure).filter(|reading| !reading.is_failed())?.spread;
        Some(((*x, spread.median), (spread.min, spread.max)))
    };
    let (points, band): (Vec<_>, Vec<_>) = row.iter().copied().zip(positions).filter_map(point).unzip();
    let key = &row.iter().flatten().next()?.key;
    (!points.is_empty()).then(|| Curve { series: series(view, key, points), band })
}
