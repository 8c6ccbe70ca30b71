//! Line charts: throughput over time, and by producer count, topic count and record size.

use walrus_drivers::{Deployment, Durability};

use super::canvas::Marker;
use super::figure::{Axis, Figure, Panel, Plot, Series};
use super::scale::{number_label, plain_label};
use super::theme;
use crate::plan::KILL_AT_S;
use crate::results::csv::{SummaryRow, ThroughputRow};
use crate::results::units::human_bytes;
use crate::results::{Results, RowGroup, RowKey, labels};

/// A failover chart is clipped at this multiple of the offered rate.
const CATCH_UP_SHOWN: f64 = 3.0;
/// The markers assigned, in order, to the variants of one system.
const MARKERS: [Marker; 4] = [Marker::Circle, Marker::Square, Marker::Triangle, Marker::Diamond];
/// Minimum sample interval. A shorter one is the partial interval at the end of a run.
const INTERVAL_MS_MIN: u64 = 250;
/// Minimum sample interval in a failover run, which samples every 100 ms.
const FAILOVER_INTERVAL_MS_MIN: u64 = 80;

/// Returns the figure of sustained write throughput over time, with one line per system.
pub(crate) fn over_time(results: &Results, groups: &[RowGroup<'_>]) -> Option<Figure> {
    let rows: Vec<&RowGroup<'_>> = groups.iter().filter(|g| g.key.workload == "writes").collect();
    let spec = LineSpec {
        slug: "throughput-over-time",
        title: "Sustained writes over time",
        load: &labels::load(&rows.first()?.key),
        note: "",
        subtitle_hint: "bold line: median repeat, faint lines: other repeats · higher is better",
        x: Axis::linear("seconds since the first send", plain_label),
        y: Axis::linear("acknowledged records per second (500 ms samples)", number_label),
        caption: "The first seconds of writes go into free page cache. Then the kernel throttles writers to the speed \
            of the device. Dips are caused by flushes, compactions and pauses.",
    };
    spec.draw(&rows, Durability::PageCache, |all, deployment| {
        let mut series: Vec<Series> = labels::representatives(&all)
            .into_iter()
            .filter_map(|g| time_series(results, g, INTERVAL_MS_MIN))
            .collect();
        set_markers(&mut series);
        let raw = rows.iter().filter(|g| g.key.system == "raw" && g.key.deployment == deployment);
        let raw = raw.max_by(|a, b| a.median_per_s().total_cmp(&b.median_per_s()));
        // The hardware also has a burst phase and a steady state, so a horizontal ceiling would be misleading.
        series.extend(raw.and_then(|g| time_series(results, g, INTERVAL_MS_MIN)).map(|raw| Series {
            label: labels::RAW.to_owned(),
            marker: Marker::Square,
            shadows: Vec::new(),
            ..raw
        }));
        series
    })
}

/// Returns the figure of throughput during a failover, with one line per system.
pub(crate) fn failover(results: &Results, groups: &[RowGroup<'_>]) -> Option<Figure> {
    let rows: Vec<&RowGroup<'_>> = groups.iter().filter(|g| g.key.workload == "failover").collect();
    let key = &rows.first()?.key;
    let spec = LineSpec {
        slug: "failover",
        title: &format!("Leader failover, {} nodes on one machine", key.nodes),
        load: &labels::full_load(key),
        note: &format!("{} Peaks are clipped: after a pause, the backlog is written at once.", labels::FAILOVER_NAMES),
        subtitle_hint: "bold line: median repeat, faint lines: other repeats",
        x: Axis::linear("seconds since the first send", plain_label),
        y: Axis::linear("acknowledged records per second (100 ms samples)", number_label),
        caption: "Records are offered at a fixed rate. A line drops while writes are not acknowledged, and rises \
            above the rate while the backlog is written.",
    };
    spec.draw(&rows, Durability::PageCache, |all, _| {
        let mut series: Vec<Series> =
            all.into_iter().filter_map(|g| time_series(results, g, FAILOVER_INTERVAL_MS_MIN)).collect();
        set_markers(&mut series);
        // Clip the catch-up peak, which would otherwise dwarf the pause.
        let top = CATCH_UP_SHOWN * key.offered_per_s as f64;
        for line in series.iter_mut().flat_map(|s| s.shadows.iter_mut().chain([&mut s.points])) {
            *line = cut_at(line, top);
        }
        // Add the kill marker only to panels that have data.
        series.extend((!series.is_empty()).then(|| Series {
            label: "leader killed".into(),
            tone: theme::INK,
            marker: Marker::Triangle,
            points: vec![(KILL_AT_S, 0.0), (KILL_AT_S, top)],
            dots: Vec::new(),
            shadows: Vec::new(),
            has_markers: false,
        }));
        series
    })
}

/// Clips a line at `top`.
fn cut_at(points: &[(f64, f64)], top: f64) -> Vec<(f64, f64)> {
    let mut cut: Vec<(f64, f64)> = Vec::new();
    let mut before: Option<(f64, f64)> = None;
    for &(x, y) in points {
        if let Some((x0, y0)) = before.filter(|(_, y0)| (y0 - top) * (y - top) < 0.0) {
            cut.push((x0 + (x - x0) * (top - y0) / (y - y0), top));
        }
        cut.push((x, y.min(top)));
        before = Some((x, y));
    }
    cut
}

/// Returns the figure of throughput by number of producers.
pub(crate) fn over_producers(groups: &[RowGroup<'_>]) -> Option<Figure> {
    let rows: Vec<&RowGroup<'_>> = groups.iter().filter(|g| g.key.workload == "scaling").collect();
    let topics = most_spread(&rows, |key| key.topics, |key| key.producers)?;
    let rows: Vec<&RowGroup<'_>> = rows.into_iter().filter(|g| g.key.topics == topics).collect();
    let spec = LineSpec {
        slug: "scaling-producers",
        title: "Throughput by number of producers",
        load: &format!("{topics} topics, {}", labels::records(&rows.first()?.key)),
        note: "",
        subtitle_hint: "marker: median, small dot: one repeat · higher is better",
        x: Axis::log("producers (logarithmic)", number_label, &counts(&rows, |key| key.producers)),
        y: Axis::linear("acknowledged records per second", number_label),
        caption: "A line that rises and stays high scales well. A line that falls shows contention between producers.",
    };
    lines_over(&spec, &rows, |key| f64::from(key.producers), |row| Some(row.records_per_s))
}

/// Returns the figure of throughput by number of topics.
pub(crate) fn over_topics(groups: &[RowGroup<'_>]) -> Option<Figure> {
    let rows: Vec<&RowGroup<'_>> = groups.iter().filter(|g| g.key.workload == "scaling").collect();
    let producers = most_spread(&rows, |key| key.producers, |key| key.topics)?;
    let rows: Vec<&RowGroup<'_>> = rows.into_iter().filter(|g| g.key.producers == producers).collect();
    let spec = LineSpec {
        slug: "scaling-topics",
        title: "Throughput by number of topics",
        load: &format!("{producers} producers, {}", labels::records(&rows.first()?.key)),
        note: "",
        subtitle_hint: "marker: median, small dot: one repeat · higher is better",
        x: Axis::log("topics (logarithmic)", number_label, &counts(&rows, |key| key.topics)),
        y: Axis::linear("acknowledged records per second", number_label),
        caption: "The same producers spread the same records over more topics. Each topic has its own file or \
            partition, so writes get smaller.",
    };
    lines_over(&spec, &rows, |key| f64::from(key.topics), |row| Some(row.records_per_s))
}

/// Returns the figure of payload throughput by record size.
pub(crate) fn over_sizes(groups: &[RowGroup<'_>]) -> Option<Figure> {
    let rows: Vec<&RowGroup<'_>> = groups.iter().filter(|g| g.key.workload == "sizes").collect();
    let first = &rows.first()?.key;
    let mut sizes: Vec<f64> = rows.iter().map(|g| g.key.record_bytes as f64).collect();
    sizes.sort_by(f64::total_cmp);
    sizes.dedup();
    let spec = LineSpec {
        slug: "sizes",
        title: "Payload throughput by record size",
        load: &format!("{} producers, {} topics", first.producers, first.topics),
        note: "",
        subtitle_hint: "marker: median, small dot: one repeat · higher is better",
        x: Axis::log("record size (logarithmic)", human_bytes, &sizes),
        y: Axis::linear("acknowledged payload, MB per second", plain_label),
        caption: "Small records show the cost per record, and large ones the cost per byte. The same payload volume \
            is written at every size.",
    };
    lines_over(&spec, &rows, |key| key.record_bytes as f64, |row| Some(row.payload_mb_per_s))
}

/// The definition of a line chart.
struct LineSpec<'s> {
    slug: &'s str,
    title: &'s str,
    /// Describes the load, for the subtitle.
    load: &'s str,
    /// Shown below the panels.
    note: &'s str,
    subtitle_hint: &'s str,
    x: Axis,
    y: Axis,
    caption: &'s str,
}

impl LineSpec<'_> {
    /// Builds the figure, with one panel for each deployment that has data.
    fn draw<'g, 'a: 'g>(
        self,
        groups: &[&'g RowGroup<'a>],
        durability: Durability,
        series: impl Fn(Vec<&'g RowGroup<'a>>, Deployment) -> Vec<Series>,
    ) -> Option<Figure> {
        let mut panels = Vec::new();
        let mut deployments = Vec::new();
        for deployment in labels::DEPLOYMENTS {
            let all = labels::panel_groups(groups.iter().copied(), durability, deployment);
            let series = series(all, deployment);
            if series.iter().all(|s| s.points.len() < 2) {
                continue;
            }
            let title = labels::deployment_title(deployment).to_owned();
            panels.push(Panel { title, plot: Plot::Lines(series), ceiling: None });
            deployments.push(deployment);
        }
        if panels.is_empty() {
            return None;
        }
        if let [only] = panels.as_mut_slice() {
            only.title.clear();
        }
        let apart = if panels.len() > 1 { labels::PANELS_APART } else { "" };
        Some(Figure {
            stem: labels::stem(self.slug, durability, &deployments),
            workload: groups.first()?.key.workload.clone(),
            title: labels::title(self.title, durability, &deployments),
            subtitle: format!("{} · {}\n{}", labels::durability_meaning(durability), self.load, self.subtitle_hint),
            x: self.x,
            y: self.y,
            note: [self.note, apart].join(" ").trim().to_owned(),
            panels,
            caption: self.caption.to_owned(),
        })
    }
}

/// Builds a figure with one line per system and variant, plus one for the ceiling.
fn lines_over(
    spec: &LineSpec<'_>,
    groups: &[&RowGroup<'_>],
    x: impl Fn(&RowKey) -> f64,
    y: fn(&SummaryRow) -> Option<f64>,
) -> Option<Figure> {
    let durability = groups.first()?.key.durability;
    let spec = LineSpec { x: spec.x.clone(), y: spec.y.clone(), ..*spec };
    spec.draw(groups, durability, |all, deployment| {
        let raw: Vec<&RowGroup<'_>> =
            groups.iter().copied().filter(|g| g.key.system == "raw" && g.key.deployment == deployment).collect();
        let mut series = series_over(&all, &x, y);
        set_markers(&mut series);
        series.extend(series_over(&raw, &x, y).into_iter().take(1).map(|raw| Series {
            label: labels::CEILING.to_owned(),
            marker: Marker::Square,
            has_markers: false,
            dots: Vec::new(),
            ..raw
        }));
        series
    })
}

/// Builds one series per system and variant.
pub(crate) fn series_over(
    groups: &[&RowGroup<'_>],
    x: impl Fn(&RowKey) -> f64,
    y: fn(&SummaryRow) -> Option<f64>,
) -> Vec<Series> {
    let mut all: Vec<((String, String), Series)> = Vec::new();
    for group in groups {
        let Some(spread) = group.spread(y) else { continue };
        let key = (group.key.system.clone(), group.key.variant.clone());
        let place = all.iter().position(|(k, _)| *k == key).unwrap_or_else(|| {
            all.push((key, empty_series(group)));
            all.len() - 1
        });
        let series = &mut all[place].1;
        let at = x(&group.key);
        series.points.push((at, spread.median));
        series.dots.extend(group.repeats(y).into_iter().map(|(_, value)| (at, value)));
    }
    all.into_iter()
        .map(|(_, mut series)| {
            series.points.sort_by(|a, b| a.0.total_cmp(&b.0));
            series
        })
        .collect()
}

fn empty_series(group: &RowGroup<'_>) -> Series {
    Series {
        label: labels::full_name(&group.key),
        tone: theme::of_system(&group.key.system),
        marker: Marker::Circle,
        points: Vec::new(),
        dots: Vec::new(),
        shadows: Vec::new(),
        has_markers: true,
    }
}

/// Assigns different markers and dash patterns to the variants of one system.
pub(crate) fn set_markers(series: &mut [Series]) {
    for i in 0..series.len() {
        let before = series[..i].iter().filter(|s| s.tone == series[i].tone).count();
        series[i].marker = MARKERS[before % MARKERS.len()];
    }
}

fn time_series(results: &Results, group: &RowGroup<'_>, interval_ms_min: u64) -> Option<Series> {
    let typical = group.typical();
    let rates = |row: &SummaryRow| results.throughput.get(&row.run_id).map(|rows| rates(rows, interval_ms_min));
    let others = group.rows.iter().filter(|row| row.run_id != typical.run_id);
    Some(Series {
        points: rates(typical)?,
        shadows: others.filter_map(|row| rates(row)).collect(),
        has_markers: false,
        ..empty_series(group)
    })
}

/// Converts cumulative samples to `(end of the interval in seconds, records per second)`.
fn rates(rows: &[ThroughputRow], interval_ms_min: u64) -> Vec<(f64, f64)> {
    let start = ThroughputRow { run_id: String::new(), t_ms: 0, records_acked: 0, bytes_acked: 0, dirty_bytes: 0 };
    let mut before = &start;
    let mut points = Vec::new();
    for row in rows {
        let interval_ms = row.t_ms.saturating_sub(before.t_ms);
        if interval_ms >= interval_ms_min {
            let records = row.records_acked.saturating_sub(before.records_acked);
            points.push((row.t_ms as f64 / 1e3, records as f64 * 1e3 / interval_ms as f64));
            before = row;
        }
    }
    points
}

/// Returns the value of `fixed` for which `varied` has the most distinct values, or `None` if it never varies.
fn most_spread(groups: &[&RowGroup<'_>], fixed: fn(&RowKey) -> u32, varied: fn(&RowKey) -> u32) -> Option<u32> {
    let spread = |value: u32| {
        let rows: Vec<&RowGroup<'_>> = groups.iter().copied().filter(|g| fixed(&g.key) == value).collect();
        counts(&rows, varied).len()
    };
    let best = groups.iter().map(|g| fixed(&g.key)).max_by_key(|value| spread(*value))?;
    (spread(best) > 1).then_some(best)
}

/// Returns the distinct values in ascending order.
fn counts(groups: &[&RowGroup<'_>], of: fn(&RowKey) -> u32) -> Vec<f64> {
    let mut all: Vec<u32> = groups.iter().map(|g| of(&g.key)).collect();
    all.sort_unstable();
    all.dedup();
    all.into_iter().map(f64::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tick(t_ms: u64, records_acked: u64) -> ThroughputRow {
        ThroughputRow { run_id: "r".into(), t_ms, records_acked, bytes_acked: 0, dirty_bytes: 0 }
    }

    #[test]
    fn rates_are_per_interval_and_the_partial_last_interval_is_dropped() {
        let rates = rates(&[tick(500, 1000), tick(1000, 3000), tick(1010, 3500)], INTERVAL_MS_MIN);
        assert_eq!(rates, vec![(0.5, 2000.0), (1.0, 4000.0)]);
    }

    #[test]
    fn a_peak_is_cut_where_it_crosses_the_top() {
        let line = cut_at(&[(0.0, 1.0), (1.0, 5.0), (2.0, 1.0)], 3.0);
        assert_eq!(line, [(0.0, 1.0), (0.5, 3.0), (1.0, 3.0), (1.5, 3.0), (2.0, 1.0)]);
    }
}
