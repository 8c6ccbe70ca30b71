//! Latency charts: by offered rate, and by percentile at a fixed rate.

use std::collections::BTreeMap;

use walrus_drivers::Durability;

use super::curves::{series_over, set_markers};
use super::figure::{Axis, Figure, Panel, Plot, Series};
use super::scale::{Kind, number_label, percentile_label};
use crate::results::csv::SummaryRow;
use crate::results::stats::Spread;
use crate::results::units::{human, human_us};
use crate::results::{Results, RowGroup, labels};

/// Extracts a column from a row.
type Value = fn(&SummaryRow) -> Option<f64>;

/// Percentiles below the median are not shown.
const PERCENTILE_MIN: f64 = 50.0;
/// Minimum number of records above a percentile for it to be shown. With fewer, it only reflects a few outliers.
const BEYOND_MIN: f64 = 10.0;

/// Returns the figure of p50 and p99 latency by offered rate.
pub(crate) fn against_rate(groups: &[RowGroup<'_>]) -> Option<Figure> {
    let rows = open_rows(groups);
    let mut rates: Vec<f64> = rows.iter().map(|g| g.key.offered_per_s as f64).collect();
    rates.sort_by(f64::total_cmp);
    rates.dedup();
    let shown: Vec<&RowGroup<'_>> = rows.iter().copied().filter(|g| is_up_to_knee(g, &rows)).collect();
    let quantiles: [(&str, Value); 2] =
        [("Median (p50)", |row| row.p50_us), ("99th percentile (p99)", |row| row.p99_us)];
    let panels: Vec<Panel> = quantiles
        .into_iter()
        .filter_map(|(title, value)| {
            let mut series = series_over(&shown, |key| key.offered_per_s as f64, value);
            set_markers(&mut series);
            let title = title.to_owned();
            (!series.is_empty()).then_some(Panel { title, plot: Plot::Lines(series), ceiling: None })
        })
        .collect();
    frame(
        &shown,
        panels,
        "latency-against-rate",
        "Latency by offered rate",
        "marker: median, small dot: one repeat · lower is better",
        Axis::log("offered records per second (logarithmic)", number_label, &rates),
        "A line ends at the first rate that its system could not sustain, or at the highest rate tested.",
        "Records are sent on a fixed schedule and latency is measured from the scheduled send time, so a blocked \
         sender cannot hide a stall. Each system uses its low-latency settings. Kafka's client lingers for up to 5 \
         ms, as it does by default, which accounts for most of its median at low rates.",
    )
}

/// Returns true for rates up to the first one that the system could not sustain. Beyond that, latency only reflects the
/// length of the run.
fn is_up_to_knee(group: &RowGroup<'_>, all: &[&RowGroup<'_>]) -> bool {
    let first_lost = all
        .iter()
        .filter(|g| g.key.system == group.key.system && g.key.variant == group.key.variant)
        .filter(|g| !labels::keeps_up(g))
        .map(|g| g.key.offered_per_s)
        .min();
    first_lost.is_none_or(|rate| group.key.offered_per_s <= rate)
}

/// Returns the figure of the latency distribution at the lowest rate and at half of Kafka's knee.
pub(crate) fn percentiles(results: &Results, groups: &[RowGroup<'_>]) -> Option<Figure> {
    let rows = open_rows(groups);
    let mut rates: Vec<u64> =
        [rows.iter().map(|g| g.key.offered_per_s).min(), comparison_rate(&rows)].into_iter().flatten().collect();
    rates.dedup();
    let shown: Vec<&RowGroup<'_>> =
        rows.into_iter().filter(|g| rates.contains(&g.key.offered_per_s) && labels::keeps_up(g)).collect();
    let panels: Vec<Panel> = rates
        .iter()
        .filter_map(|rate| {
            let at_rate = shown.iter().filter(|g| g.key.offered_per_s == *rate);
            let mut series: Vec<Series> = at_rate.filter_map(|g| distribution(results, g)).collect();
            set_markers(&mut series);
            let title = format!("At {} records per second", human(*rate as f64));
            (!series.is_empty()).then_some(Panel { title, plot: Plot::Lines(series), ceiling: None })
        })
        .collect();
    let x = Axis {
        label: "percentile (logarithmic tail)".to_owned(),
        kind: Kind::Percentile,
        format: percentile_label,
        fixed: vec![],
    };
    frame(
        &shown,
        panels,
        "latency-percentiles",
        "Latency by percentile",
        "marker: median of the repeats, small dot: one repeat · lower is better",
        x,
        "",
        "At 99.9, one record in a thousand takes longer than the line shows. A flat line means that the slowest \
         records are not much slower than the median.",
    )
}

/// Returns half of Kafka's knee or, without Kafka, the highest rate that every system sustained.
fn comparison_rate(rows: &[&RowGroup<'_>]) -> Option<u64> {
    labels::half_knee(rows).or_else(|| {
        let lost = rows.iter().filter(|g| !labels::keeps_up(g)).map(|g| g.key.offered_per_s).min();
        rows.iter().map(|g| g.key.offered_per_s).filter(|rate| lost.is_none_or(|l| *rate < l)).max()
    })
}

fn open_rows<'g, 'a>(groups: &'g [RowGroup<'a>]) -> Vec<&'g RowGroup<'a>> {
    let mut rows: Vec<&RowGroup<'_>> =
        groups.iter().filter(|g| g.key.workload == "latency" && labels::is_system(g)).collect();
    rows.sort_by_key(|g| labels::rank(&g.key));
    rows
}

fn distribution(results: &Results, group: &RowGroup<'_>) -> Option<Series> {
    let mut by_percentile: BTreeMap<Thousandths, Vec<f64>> = BTreeMap::new();
    for run in &group.rows {
        let is_shown = |percentile: f64| {
            let beyond = run.records_acked as f64 * (100.0 - percentile) / 100.0;
            percentile >= PERCENTILE_MIN && beyond >= BEYOND_MIN
        };
        for row in results.latency.get(&run.run_id).into_iter().flatten().filter(|row| is_shown(row.percentile)) {
            by_percentile.entry(thousandths(row.percentile)).or_default().push(row.latency_us);
        }
    }
    let mut series = series_over(&[group], |_| 0.0, |row| row.p50_us).pop()?;
    series.points.clear();
    series.dots.clear();
    for (key, values) in by_percentile {
        let percentile = f64::from(key) / 1e3;
        series.points.push((percentile, Spread::of(&values)?.median));
        series.dots.extend(values.into_iter().map(|us| (percentile, us)));
    }
    (series.points.len() > 1).then_some(series)
}

/// A percentile scaled to an integer, for use as a map key.
type Thousandths = u32;

#[allow(clippy::cast_sign_loss)] // Percentiles are not negative.
fn thousandths(percentile: f64) -> Thousandths {
    (percentile * 1e3).round() as Thousandths
}

#[allow(clippy::too_many_arguments)] // Each argument is a distinct part of the figure.
fn frame(
    shown: &[&RowGroup<'_>],
    panels: Vec<Panel>,
    slug: &str,
    title: &str,
    subtitle_hint: &str,
    x: Axis,
    note: &str,
    caption: &str,
) -> Option<Figure> {
    let first = shown.first().filter(|_| !panels.is_empty())?;
    let (durability, deployment): (Durability, _) = (first.key.durability, first.key.deployment);
    Some(Figure {
        stem: labels::stem(slug, durability, &[deployment]),
        workload: first.key.workload.clone(),
        title: labels::title(title, durability, &[deployment]),
        subtitle: format!("{} · {}\n{subtitle_hint}", labels::durability_meaning(durability), labels::load(&first.key)),
        x,
        y: Axis::log("latency (logarithmic)", human_us, &[]),
        panels,
        note: note.to_owned(),
        caption: caption.to_owned(),
    })
}
