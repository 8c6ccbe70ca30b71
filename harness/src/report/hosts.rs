//! Presents the cases whose nodes have disks or links of their own: their traffic, and whether it fits the results.

use super::text::Table;
use super::view::{self, View};
use crate::chart::Bar;
use crate::chart::traffic::{Lanes, Panel};
use crate::results::case::{Case, Kind};
use crate::results::csv::{NodeRow, SummaryRow};
use crate::results::events::Happened;
use crate::results::flags::Flag;
use crate::results::measure::{Measure, Reading};
use crate::results::units::{exact, seconds, speed, thousands};
use crate::results::{Results, RowGroup, RowKey, labels};

/// The caveat of every run with such a case.
pub const MODEL: &str = "The nodes' own disks and links are throttled to a model's scale, so that they are the limit and \
    not this machine's CPU. Read the ratios, and not the speeds. A link adds no delay, and a disk limits only writes.";
/// Explains a [`Panel`].
pub const LEGEND: &str = "Each lane shows how busy one node's disk was over time, or else its link. The pale part is not \
    measured, and a vertical line is an event.";
/// The time that a cluster gets to use its new nodes, before that is judged.
const SETTLING_S: f64 = 20.0;

/// Returns the chart of a case, or `None` if it has no hardware of its own.
pub fn panel(view: &View<'_>, key: &RowKey) -> Option<Panel> {
    let groups = view.systems(key);
    let case = groups.first().map(|group| &group.key.case).filter(|case| case.has_hosts())?;
    let measure = Measure::of_case(key);
    let limit = match case.kind {
        Kind::Capacity => limit_mb_per_s(case).map(|limit| ("the limit", limit)),
        Kind::Fill => case.disk_bytes.map(|bytes| ("one disk", bytes as f64 / 1e6)),
        _ => None,
    };

    let run = |group: &&RowGroup<'_>| {
        let row = group.typical(measure);
        let reading = Reading { detail: remarks(view.results, row), ..view::read(group, measure)? };
        let events = view.results.events.get(&row.run_id).into_iter().flatten();
        Some(Lanes {
            result: bar(view, &group.key, reading),
            nodes: view.results.nodes.get(&row.run_id).map_or_default(|samples| lanes(case, samples)),
            events_s: events.map(|event| event.t_ms as f64 / 1e3).collect(),
        })
    };

    let mark = limit.map(|(name, value)| format!(" The mark is {name}, {}.", measure.format(value)));
    let rows = || groups.iter().flat_map(|group| &group.rows);
    Some(Panel {
        title: labels::case_title(key),
        about: format!("{}\n{}.{}", case.about, hardware(case), mark.unwrap_or_default()),
        limit: limit.map(|(_, value)| value),
        ramp_s: case.extra_warmup_s.into(),
        end_s: rows().map(|row| row.ramp_s.unwrap_or(0.0) + row.duration_s).fold(1.0, f64::max),
        runs: groups.iter().filter_map(run).collect(),
    })
}

/// Returns a row's bar, named by what distinguishes it from a tuned row.
pub fn bar(view: &View<'_>, key: &RowKey, reading: Reading) -> Bar {
    let variant = labels::variant_name(key);
    let variant = variant.split(", ").filter(|word| *word != "tuned").collect::<Vec<_>>().join(", ");
    Bar { name: labels::column_name(key).to_owned(), variant, tone: view.row_tone(key), reading }
}

/// Returns the payload that perfect balancing would reach.
pub fn limit_mb_per_s(case: &Case) -> Option<f64> {
    Some(case.write_limit()? * case.body().compression_ratio(case.codec) / 1e6)
}

/// Describes the cluster: `3 replicas on 6 nodes, disks of 20 MB/s`.
pub fn hardware(case: &Case) -> String {
    let cluster = format!("{} on {}", labels::count(case.replicas, "replica"), labels::count(case.all_nodes(), "node"));
    let devices = [("disks", case.disk_bytes_per_s), ("links", case.link_bytes_per_s)];
    let devices = devices.into_iter().filter_map(|(name, rate)| Some(format!(", {name} of {}", speed(rate?))));
    cluster + &devices.collect::<String>()
}

fn lanes(case: &Case, samples: &[NodeRow]) -> Vec<Vec<(f64, f64)>> {
    let bytes_per_s = case.disk_bytes_per_s.or(case.link_bytes_per_s).unwrap_or(1) as f64;
    let point = |pair: &[&NodeRow]| {
        let grown = |counter: fn(&NodeRow) -> Option<u64>| counter(pair[1])?.checked_sub(counter(pair[0])?);
        let of_link = grown(|row| row.link_sent_bytes).max(grown(|row| row.link_received_bytes));
        let bytes = grown(|row| row.disk_written_bytes).or(of_link)?;
        let interval_s = pair[1].t_ms.checked_sub(pair[0].t_ms)? as f64 / 1e3;
        Some((pair[1].t_ms as f64 / 1e3, bytes as f64 / interval_s / bytes_per_s))
    };
    let lane = |node| {
        let own: Vec<&NodeRow> = samples.iter().filter(|row| row.node == node).collect();
        own.windows(2).filter_map(point).collect()
    };
    (1..=case.all_nodes()).map(lane).collect()
}

/// Returns what a run's result does not show.
fn remarks(results: &Results, row: &SummaryRow) -> String {
    let joined_s = results.time_of(row, Happened::Joined);
    let settled = joined_s.and_then(|joined_s| mb_per_s_from(results, row, joined_s + SETTLING_S));
    let reassigned_s = results.time_of(row, Happened::Reassigned).zip(joined_s).map(|(end_s, start_s)| end_s - start_s);
    let has_stopped = row.case.kind == Kind::Fill && row.rejected_records > 0;

    let remarks = [
        has_stopped.then(|| "took no more".to_owned()),
        row.gap_ms.map(|ms| format!("longest gap {}", seconds(ms / 1e3))),
        settled.map(|rate| format!("{} MB/s from {SETTLING_S} s after the join", thousands(rate))),
        reassigned_s.map(|length_s| format!("reassigned in {length_s:.0} s")),
        row.flags.has(Flag::Reassigning).then(|| "still reassigning".to_owned()),
        row.flags.has(Flag::CpuBound).then(|| "limited by the CPU".to_owned()),
    ];
    remarks.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

/// Returns the throughput from `start_s` to the end of the measured part.
fn mb_per_s_from(results: &Results, row: &SummaryRow, start_s: f64) -> Option<f64> {
    let end_s = row.ramp_s.unwrap_or(0.0) + row.duration_s;
    Some(results.rates_between(row, start_s..=end_s)?.1 / 1e6)
}

/// Returns the table that sets each closed loop's result against the kernel's counters.
pub fn checks(view: &View<'_>) -> Table {
    let cells = |group: &RowGroup<'_>| {
        let row = group.typical(Measure::UncompressedMbPerS);
        let case = &row.case;
        let stored_mb = row.payload_mb_per_s * f64::from(case.replicas) / case.body().compression_ratio(case.codec);
        let ratio = |value: Option<f64>| value.map_or(String::new(), |value| format!("{value:.2}"));
        let percent = |value: Option<f64>| value.map_or(String::new(), |value| format!("{value:.0}%"));
        vec![
            labels::case_title(&group.key),
            labels::row_name(&group.key),
            thousands(row.payload_mb_per_s),
            ratio(limit_mb_per_s(case).map(|limit| row.payload_mb_per_s / limit)),
            ratio(row.disks_mb_per_s.or(row.links_mb_per_s).map(|counted_mb| stored_mb / counted_mb)),
            percent(row.busiest_device_pct),
            percent(row.machine_cpu_pct),
            exact(row.reordered_records),
        ]
    };

    let groups = view.cases.iter().filter(|key| key.case.kind == Kind::Capacity).flat_map(|key| view.systems(key));
    Table {
        title: "Results against the kernel's counters",
        about: "“Stored” is the acknowledged bytes times the replicas, and “counted” is what the disks wrote, or else what \
            the links received. Above 1, the page cache was still filling; below 1, the devices carried other bytes too. A \
            producer without idempotence can reorder its records at a change of leader.",
        heads: &["Case", "Row", "#MB/s", "#÷ limit", "#Stored ÷ counted", "#Busiest device", "#CPU", "#Reordered"],
        rows: groups.filter(|group| group.rows[0].is_valid()).map(cells).collect(),
    }
}
