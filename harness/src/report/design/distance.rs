//! What the round trip between zones costs, and a far zone, a full link and the loss of a zone.
//!
//! The rows of a case are trials of settings. **Invariant:** a chart and a sentence show each system's best trial and
//! say which replicas it waits for, and the table has every trial.

use super::Evidence;
use crate::chart::curve::{Curve, Curves};
use crate::chart::{Bar, Figure, Plot, Section, Series, Tone};
use crate::report::figures::marks;
use crate::report::findings::list;
use crate::report::text::Table;
use crate::report::view::{self, View};
use crate::results::case::{Kind, Question};
use crate::results::flags::Flags;
use crate::results::measure::Measure;
use crate::results::{RowGroup, RowKey, labels};

const ROUND_TRIP: &str = "round_trip_ms";
const BEST: &str = "Each figure is the best of a few settings; a table has them all.";

pub(super) fn cost(view: &View<'_>, cases: &[&RowKey]) -> Evidence {
    let mut evidence = Evidence { about: format!("{BEST}\n"), ..Evidence::default() };
    for points in by_round_trip(cases) {
        let farthest = points[points.len() - 1];
        evidence.clauses.extend(clause(view, farthest));
        if points.len() > 1 {
            evidence.curves.extend(curves(view, &points));
        } else {
            let about = format!("{}: {}\n", farthest.case.title, farthest.case.about);
            if !evidence.about.contains(&about) {
                evidence.about += &about;
            }
            evidence.sections.push(bars(view, farthest));
        }
    }
    evidence
}

/// Groups the cases that differ only in their round trip, and sorts each group by it.
fn by_round_trip<'k>(cases: &[&'k RowKey]) -> Vec<Vec<&'k RowKey>> {
    let name = |key: &RowKey| (key.workload.clone(), labels::name_without(&key.case, ROUND_TRIP));
    let mut groups: Vec<Vec<&RowKey>> = Vec::new();
    for case in cases {
        match groups.iter_mut().find(|group| name(group[0]) == name(case)) {
            Some(group) => group.push(case),
            None => groups.push(vec![case]),
        }
    }
    for group in &mut groups {
        group.sort_by(|a, b| round_trip_ms(a).total_cmp(&round_trip_ms(b)));
    }
    groups
}

fn round_trip_ms(key: &RowKey) -> f64 {
    key.case.parameters()[ROUND_TRIP].as_f64().unwrap_or(0.0)
}

/// Returns the measure of a case. A p99 would hide whether the usual write takes one round trip or two, unless the
/// zones are unequal and the far one is the point.
fn measure(key: &RowKey) -> Measure {
    match key.case.kind {
        Kind::Tail if key.case.round_trips.is_none() => Measure::AckP50Us,
        Kind::Timed => Measure::UncompressedMbPerS,
        _ => Measure::of_case(key),
    }
}

/// Returns the replicas that a row's acknowledgement waits for.
fn waits_for(key: &RowKey) -> String {
    let replicas = key.case.replicas;
    match labels::system_name(&key.system) {
        "Walrus" if key.has("all") => format!("all {replicas} replicas"),
        "Walrus" => format!("{} of {replicas} replicas", replicas / 2 + 1),
        _ => "all replicas in sync".to_owned(),
    }
}

/// Names a system with its guarantee. The trials that compete with each other have the same name.
fn contender(key: &RowKey) -> String {
    format!("{} ({})", labels::column_name(key), waits_for(key))
}

/// Returns each contender's best trial.
fn best<'v>(view: &'v View<'_>, case: &RowKey) -> Vec<&'v RowGroup<'v>> {
    let trials = view.systems(case);
    let is_best = |group: &&RowGroup<'_>| {
        let rivals = trials.iter().copied().filter(|other| contender(&other.key) == contender(&group.key));
        view::representative(rivals, measure(case)).is_some_and(|best| best.key == group.key)
    };
    let mut best: Vec<_> = trials.iter().copied().filter(is_best).collect();
    best.sort_by_key(|group| (labels::rank(&group.key.system).0, group.key.has("all")));
    best
}

fn title(key: &RowKey) -> String {
    labels::case_title(key) + view::measure_name(key.case.kind, measure(key))
}

fn clause(view: &View<'_>, case: &RowKey) -> Option<String> {
    let result = |group: &RowGroup<'_>| {
        let reading = view::read(group, measure(case)).filter(|reading| !reading.is_failed())?;
        Some(format!("{} for {}", reading.text, contender(&group.key)))
    };
    let results: Vec<String> = best(view, case).into_iter().filter_map(result).collect();
    (!results.is_empty()).then(|| format!("“{}” is {}", title(case), list(&results)))
}

fn bars(view: &View<'_>, case: &RowKey) -> Section {
    let bar = |group: &RowGroup<'_>| {
        Some(Bar {
            name: labels::column_name(&group.key).to_owned(),
            variant: waits_for(&group.key),
            tone: view.row_tone(&group.key),
            reading: view::read(group, measure(case))?,
        })
    };
    Section { title: title(case), bars: best(view, case).into_iter().filter_map(bar).collect(), ratio: None }
}

/// Draws a measure over the round trips of `points`. Returns `None` if every row failed.
fn curves(view: &View<'_>, points: &[&RowKey]) -> Option<Figure> {
    let case = &points[0].case;
    let measure = measure(points[0]);
    // The axis is logarithmic and cannot show 0, so the points are evenly spaced.
    let placed = || (0..).map(|place| f64::from(place).exp2()).zip(points.iter().copied());

    let mut curves: Vec<Curve> = Vec::new();
    for (x, point) in placed() {
        for group in best(view, point) {
            let Some(reading) = view::read(group, measure).filter(|reading| !reading.is_failed()) else { continue };
            let name = contender(&group.key);
            let index = curves.iter().position(|curve| curve.series.name == name).unwrap_or_else(|| {
                let series = Series { name, tone: view.row_tone(&group.key), points: Vec::new() };
                curves.push(Curve { series, band: Vec::new() });
                curves.len() - 1
            });
            curves[index].series.points.push((x, reading.spread.median));
            curves[index].band.push((reading.spread.min, reading.spread.max));
        }
    }
    if curves.is_empty() {
        return None;
    }

    if measure == Measure::AckP50Us {
        let floor = placed().map(|(x, point)| (x, round_trip_ms(point) * 1e3)).filter(|(_, us)| *us > 0.0);
        let series = Series { name: "One round trip".to_owned(), tone: Tone::LIMIT, points: floor.collect() };
        curves.insert(0, Curve { band: series.points.iter().map(|(_, us)| (*us, *us)).collect(), series });
    }

    let what = match measure {
        Measure::UncompressedMbPerS => ": MB per second",
        _ => view::measure_name(case.kind, measure),
    };
    let groups: Vec<_> = points.iter().flat_map(|point| view.systems(point)).collect();
    let ticks = placed().map(|(x, point)| (x, format!("{} ms", round_trip_ms(point)))).collect();
    Some(Figure {
        title: format!("{}{what} by round trip", labels::name_without(case, ROUND_TRIP)),
        subtitle: format!(
            "{}\n{}. {} The legend says which replicas a write waits for.\n{BEST}",
            case.about,
            labels::load(case, ""),
            marks(&groups)
        ),
        sections: Vec::new(),
        tick: None,
        plot: Some(Plot::Curves(Curves { ticks, curves, format: measure.tick(), limit: None })),
    })
}

/// Returns the table of every setting that was tried.
pub fn trials(view: &View<'_>) -> Table {
    let mut rows = Vec::new();
    for case in view.cases.iter().filter(|key| key.case.question == Some(Question::Distance)) {
        let measure = measure(case);
        let best = best(view, case);
        for group in view.systems(case) {
            let Some(reading) = view::read(group, measure) else { continue };
            let has_ratio = measure == Measure::AckP50Us && round_trip_ms(case) > 0.0 && !reading.is_failed();
            let ratio = has_ratio.then(|| format!("{:.2}", reading.spread.median / 1e3 / round_trip_ms(case)));
            let is_best = !reading.is_failed() && best.iter().any(|best| best.key == group.key);
            let flags: Flags = group.rows.iter().flat_map(|row| row.flags.iter()).collect();
            rows.push(vec![
                title(case),
                labels::row_name(&group.key),
                waits_for(&group.key),
                reading.text,
                ratio.unwrap_or_default(),
                if is_best { "yes" } else { "" }.to_owned(),
                flags.to_string(),
            ]);
        }
    }

    Table {
        title: "Every setting tried across zones",
        about: "A producer has one request in flight, or five in a row with “pipelined”. With “wide”, Kafka's followers \
            fetch 64 MiB at a time instead of 8 MiB, with two threads instead of one.",
        heads: &["Case", "Row", "Waits for", "#Result", "#÷ round trip", "Best", "Flags"],
        rows,
    }
}
