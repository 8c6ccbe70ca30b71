//! Bar charts, with one bar per row and one panel per deployment.

use walrus_drivers::{Deployment, Durability};

use super::figure::{Axis, Bar, Ceiling, Figure, Panel, Plot};
use super::scale::{Kind, number_label};
use crate::results::csv::SummaryRow;
use crate::results::units::{human_us, three_digits};
use crate::results::{RowGroup, RowKey, labels};

/// The definition of a bar chart.
struct BarSpec<'s> {
    slug: &'s str,
    title: &'s str,
    /// Quantity with its unit.
    y_label: &'s str,
    /// A hint such as `higher is better`.
    better: &'s str,
    format: fn(f64) -> String,
    value: fn(&SummaryRow) -> Option<f64>,
    /// The client's share of the value, for costs.
    lower_part: fn(&SummaryRow) -> Option<f64>,
    has_ceiling: bool,
    /// Shown below the panels.
    note: &'s str,
    caption: &'s str,
}

const THROUGHPUT: BarSpec<'static> = BarSpec {
    slug: "",
    title: "",
    y_label: "acknowledged records per second",
    better: "higher is better",
    format: number_label,
    value: |row| Some(row.records_per_s),
    lower_part: |_| None,
    has_ceiling: true,
    note: "",
    caption: "",
};

/// Returns the headline figures for burst and sustained writes, if those workloads ran.
pub(crate) fn headline(groups: &[RowGroup<'_>]) -> Vec<Figure> {
    let burst = BarSpec {
        slug: "headline-burst",
        title: "Burst writes",
        caption: "Each system writes a fixed volume that fits in the page cache before the kernel throttles writers. \
            This shows its speed when the device is not the bottleneck.",
        ..THROUGHPUT
    };
    let sustained = BarSpec {
        slug: "headline-sustained",
        title: "Sustained writes",
        caption: "Writing continues after the kernel throttles writers to the speed of the device. The device is then \
            the bottleneck, so the differences between systems shrink.",
        ..THROUGHPUT
    };
    [("writes-burst", burst), ("writes", sustained)]
        .iter()
        .filter_map(|(name, spec)| figure(&select(groups, |key| key.workload == *name), Durability::PageCache, spec))
        .collect()
}

/// Returns the figures for three nodes on one machine: latency and CPU cost at a fixed rate, then throughput.
pub(crate) fn cluster(groups: &[RowGroup<'_>]) -> Vec<Figure> {
    let latency = BarSpec {
        slug: "cluster-latency",
        title: "Write latency, three nodes on one machine",
        y_label: "p99 latency from the scheduled send",
        better: "lower is better",
        format: human_us,
        value: |row| row.p99_us,
        has_ceiling: false,
        note: labels::CLUSTER_NAMES,
        caption: "Records are offered at a low, fixed rate. Latency is measured from the scheduled send time to the \
            acknowledgement.",
        ..THROUGHPUT
    };
    let cost = BarSpec {
        slug: "cluster-cpu",
        title: "CPU per million records, three nodes on one machine",
        note: "Faded: client; solid: servers. At a low rate, most of the cost is wake-ups. “to the leader”: the \
            client sends directly to the leader, like Kafka's, instead of to any node. “all replicas”: acknowledged \
            by all three replicas instead of two.",
        ..CPU
    };
    let throughput = BarSpec {
        slug: "cluster",
        title: "Write throughput, three nodes on one machine",
        has_ceiling: false,
        note: labels::CLUSTER_NAMES,
        caption: "Three processes that share one machine's CPUs and device each store every record. It is \
            acknowledged once a majority has it (Kafka: all in-sync replicas, at least two). The results show the \
            cost of replication, not the performance of three machines.",
        ..THROUGHPUT
    };
    [(true, latency), (true, cost), (false, throughput)]
        .iter()
        .filter_map(|(is_open, spec)| {
            let rows = select(groups, |key| key.workload == "cluster" && (key.offered_per_s > 0) == *is_open);
            figure(&rows, Durability::PageCache, spec)
        })
        .collect()
}

/// Returns the figures for the pause in writes after a leader is killed.
pub(crate) fn failover(groups: &[RowGroup<'_>]) -> Vec<Figure> {
    let few = BarSpec {
        slug: "failover-gap",
        title: "Pause after a leader is killed, three nodes on one machine",
        y_label: "seconds without an acknowledged write",
        better: "lower is better",
        format: three_digits,
        value: |row| Some(row.flag_value("gap_ms")? / 1e3),
        has_ceiling: false,
        note: labels::FAILOVER_NAMES,
        caption: "The longest time that any topic went without an acknowledgement after the leader was killed.",
        ..THROUGHPUT
    };
    let many = BarSpec { slug: "failover-1000-gap", ..few };
    [("failover", few), ("failover-1000", many)]
        .iter()
        .filter_map(|(name, spec)| figure(&select(groups, |key| key.workload == *name), Durability::PageCache, spec))
        .collect()
}

/// Returns the figures for synced writes, with a window of records and with one record in flight.
pub(crate) fn synced(groups: &[RowGroup<'_>]) -> Vec<Figure> {
    let windowed = BarSpec {
        slug: "synced-windowed",
        title: "Synced writes, many in flight",
        caption: "Every acknowledgement waits for an fsync. With many records in flight, one fsync covers all of \
            them, so the bandwidth of the device is the bottleneck.",
        ..THROUGHPUT
    };
    let one = BarSpec {
        slug: "synced-one-in-flight",
        title: "Synced writes, one in flight",
        caption: "Each producer waits for the fsync of one record before it sends the next. Unless producers share \
            fsyncs, throughput is limited to the number of producers divided by the fsync latency.",
        ..THROUGHPUT
    };
    [(false, windowed), (true, one)]
        .iter()
        .filter_map(|(is_one, spec)| {
            let rows = select(groups, |key| key.workload == "writes-synced" && key.is_one_in_flight() == *is_one);
            figure(&rows, Durability::Synced, spec)
        })
        .collect()
}

/// Returns the figures for warm, cold and tailing reads.
pub(crate) fn read(groups: &[RowGroup<'_>]) -> Vec<Figure> {
    let read = BarSpec { y_label: "records read per second", has_ceiling: false, ..THROUGHPUT };
    let warm = BarSpec {
        slug: "read-warm",
        title: "Reads from the page cache",
        caption: "The records were just written and are still in memory. Checksums are verified by the client in \
            Kafka and by the broker in Walrus. Each system uses the fetch size from its settings.",
        ..read
    };
    let cold = BarSpec {
        slug: "read-cold",
        title: "Reads from the device",
        caption: "The files were evicted from the page cache first, so the device and the access pattern determine \
            the speed.",
        ..read
    };
    let tail = BarSpec {
        slug: "read-tail",
        title: "Tailing reads during writes",
        y_label: "p99 latency, scheduled send to consumer",
        better: "lower is better",
        format: human_us,
        value: |row| row.p99_us,
        caption: "Records are sent on a fixed schedule and consumed as soon as they are available. Latency is \
            measured from the scheduled send time.",
        ..read
    };
    [("warm", warm), ("cold", cold), ("tail", tail)]
        .iter()
        .filter_map(|(phase, spec)| {
            let rows = select(groups, |key| key.workload == "read" && key.phase == *phase);
            let durability = rows.first()?.key.durability;
            figure(&rows, durability, spec)
        })
        .collect()
}

/// Returns the figure for CPU time per million records.
pub(crate) fn cpu(groups: &[RowGroup<'_>]) -> Option<Figure> {
    ["writes", "writes-burst"]
        .into_iter()
        .find_map(|name| figure(&select(groups, |key| key.workload == name), Durability::PageCache, &CPU))
}

const CPU: BarSpec<'static> = BarSpec {
    slug: "cpu",
    title: "CPU time per million records",
    y_label: "CPU seconds per million records",
    better: "lower is better",
    format: three_digits,
    value: |row| {
        let server = row.cpu_s_per_million_server;
        Some(row.cpu_s_per_million_client? + server.unwrap_or(0.0))
    },
    lower_part: |row| row.cpu_s_per_million_server.and(row.cpu_s_per_million_client),
    has_ceiling: false,
    note: "Faded: client; solid: server. An embedded system runs in its client's process.",
    caption: "CPU time that the client and server processes used during the writes. The kernel's background writeback \
        is not included.",
};

fn select<'g, 'a>(groups: &'g [RowGroup<'a>], filter: impl Fn(&RowKey) -> bool) -> Vec<&'g RowGroup<'a>> {
    groups.iter().filter(|g| filter(&g.key)).collect()
}

fn figure(groups: &[&RowGroup<'_>], durability: Durability, spec: &BarSpec<'_>) -> Option<Figure> {
    let mut panels = Vec::new();
    let mut deployments = Vec::new();
    let mut shown: Vec<&RowGroup<'_>> = Vec::new();
    for deployment in labels::DEPLOYMENTS {
        let all = labels::panel_groups(groups.iter().copied(), durability, deployment);
        let chosen = labels::keep_best_original(&all);
        let bars: Vec<Bar> = chosen.iter().filter_map(|g| bar(g, spec)).collect();
        if bars.is_empty() {
            continue;
        }
        panels.push(Panel {
            title: labels::deployment_title(deployment).to_owned(),
            plot: Plot::Bars(bars),
            ceiling: spec.has_ceiling.then(|| ceiling(groups, durability, deployment)).flatten(),
        });
        deployments.push(deployment);
        shown.extend(chosen);
    }
    let key = &shown.first()?.key;
    if let [only] = panels.as_mut_slice() {
        only.title.clear();
    }
    let apart = if panels.len() > 1 { labels::PANELS_APART } else { "" };
    let bound = shown.iter().filter(|group| group.rows.iter().any(|row| row.has_flag("client-bound")));
    let bound: Vec<String> = bound.map(|group| labels::full_name(&group.key)).collect();
    let bound = match bound.join("; ") {
        none if none.is_empty() => none,
        names => format!("The client was the bottleneck in at least one repeat of: {names}."),
    };
    Some(Figure {
        stem: labels::stem(spec.slug, durability, &deployments),
        workload: key.workload.clone(),
        title: labels::title(spec.title, durability, &deployments),
        subtitle: format!(
            "{} · {}\n{} · {}",
            labels::durability_meaning(durability),
            labels::full_load(key),
            labels::repeats_label(&shown, "bar"),
            spec.better,
        ),
        x: Axis::linear("system and settings", number_label),
        y: Axis { label: spec.y_label.to_owned(), kind: Kind::Linear, format: spec.format, fixed: vec![] },
        note: [spec.note, apart, &bound].join(" ").trim().to_owned(),
        panels,
        caption: spec.caption.to_owned(),
    })
}

fn bar(group: &RowGroup<'_>, spec: &BarSpec<'_>) -> Option<Bar> {
    let median = group.spread(spec.value)?.median;
    let names = [labels::system_name(&group.key.system).to_owned(), labels::settings_name(&group.key)];
    Some(Bar {
        label: names.into_iter().filter(|line| !line.is_empty()).collect(),
        tone: super::theme::of_system(&group.key.system),
        median,
        repeats: group.repeats(spec.value).into_iter().map(|(_, v)| v).collect(),
        lower_part: group.spread(spec.lower_part).map(|s| s.median.min(median)),
    })
}

/// Returns the ceiling of a panel: the best `raw` row under the same load.
fn ceiling(groups: &[&RowGroup<'_>], durability: Durability, deployment: Deployment) -> Option<Ceiling> {
    groups
        .iter()
        .filter(|g| g.key.system == "raw" && g.key.durability == durability && g.key.deployment == deployment)
        .map(|g| g.median_per_s())
        .max_by(f64::total_cmp)
        .map(|value| Ceiling { value, label: labels::CEILING.to_owned() })
}
