//! Selects rows for figures, and defines the labels that charts, tables and the terminal share.

use walrus_drivers::walrus::BASELINE;
use walrus_drivers::{Deployment, Durability};

use crate::results::csv::{P99_MAX_US, SHARE_MIN, SummaryRow};
use crate::results::units::human;
use crate::results::{RowGroup, RowKey};

/// Walrus driven by Kafka's client. It differs from the system `kafka` only in the broker.
const WITH_KAFKAS_CLIENT: &str = "walrus-kafka";

/// Returns the display name of a system.
pub(crate) fn system_name(system: &str) -> &str {
    match system {
        "walrus" | "walrus-embedded" | WITH_KAFKAS_CLIENT => "Walrus",
        "kafka" | "kafka-java" => "Kafka",
        "rocksdb" => "RocksDB",
        "upstream" => "Original Walrus",
        "redis" => "Redis",
        "valkey" => "Valkey",
        "nats" => "NATS",
        "nisshi" => "Nisshi",
        BASELINE => "Baseline",
        "raw" => "Raw hardware",
        "null" => "Generator only",
        other => other,
    }
}

/// Converts a display name for use in URLs, such as `original-walrus`.
pub(crate) fn slug(name: &str) -> String {
    name.to_lowercase().replace(' ', "-")
}

/// Returns the display name of a workload.
pub(crate) fn workload_name(workload: &str) -> &str {
    match workload {
        "writes-burst" => "Burst writes",
        "writes" => "Sustained writes",
        "writes-synced" => "Synced writes",
        "latency" => "Latency at a fixed rate",
        "everyday" => "Everyday load",
        "read" => "Reads",
        "scaling" => "More producers and topics",
        "sizes" => "Record sizes",
        "cluster" => "Three nodes",
        "failover" => "Leader failover",
        "failover-1000" => "Leader failover with 1,000 topics",
        other => other,
    }
}

/// Returns the display name of a variant: `PUT tuned`, `tuned, Java client`, `WriteBatch tuned, 1 in flight`.
pub(crate) fn variant_name(key: &RowKey) -> String {
    let extras = [
        key.is_one_in_flight().then_some("1 in flight"),
        (!key.phase.is_empty() && !key.has(key.phase)).then_some(key.phase),
    ];
    let parts = [settings_name(key)].into_iter().chain(extras.into_iter().flatten().map(str::to_owned));
    parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ")
}

/// Like [`variant_name`], but without the parts that all rows of a figure share.
pub(crate) fn settings_name(key: &RowKey) -> String {
    let mut name: Vec<&str> = Vec::new();
    let mut extras: Vec<&str> = Vec::new();
    let system = if key.system == BASELINE { "walrus" } else { key.system.as_str() };
    for word in key.variant.split('-').filter(|word| !word.is_empty()) {
        match (word, system) {
            ("put", "rocksdb") => name.push("Put"),
            ("put", _) => name.push("PUT"),
            ("append", "walrus") => name.push("APPEND"),
            ("batch", "rocksdb") => name.push("WriteBatch"),
            ("direct", "walrus") => extras.push("to the leader"),
            ("all", "walrus") => extras.push("all replicas"),
            ("raft", "walrus") => extras.push("Raft leader"),
            ("session", "kafka") => extras.push("1 s session"),
            (word, _) => name.push(word),
        }
    }
    extras.extend((key.system == "kafka-java").then_some("Java client"));
    if key.durability == Durability::Synced && !key.is_one_in_flight() {
        extras.extend((key.system == "rocksdb" && key.has("put")).then_some("one in flight per thread"));
        extras.extend((key.system == "nats").then_some("fsync per message"));
    }
    extras.extend(has_kafkas_client(key).then_some("Kafka's client"));
    let parts = [name.join(" "), extras.join(", ")];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ")
}

/// Returns the system and variant as one label.
pub(crate) fn full_name(key: &RowKey) -> String {
    format!("{} {}", system_name(&key.system), variant_name(key)).trim_end().to_owned()
}

/// Returns the name of a durability level as used in file names and tables.
pub(crate) fn durability_name(durability: Durability) -> &'static str {
    match durability {
        Durability::Memory => "memory",
        Durability::PageCache => "page-cache",
        Durability::Synced => "synced",
    }
}

/// Describes what an acknowledgement guarantees, for subtitles.
pub(crate) fn durability_meaning(durability: Durability) -> &'static str {
    match durability {
        Durability::Memory => "acknowledged from process memory",
        Durability::PageCache => "acknowledged from the page cache",
        Durability::Synced => "acknowledged after fsync",
    }
}

/// Returns a figure title that names the durability and the deployments.
pub(crate) fn title(what: &str, durability: Durability, deployments: &[Deployment]) -> String {
    format!("{what}, {} durability, {}", durability_name(durability), deployments_label(deployments))
}

pub(crate) fn deployment_name(deployment: Deployment) -> &'static str {
    match deployment {
        Deployment::Embedded => "embedded",
        Deployment::Networked => "networked",
    }
}

/// Returns the title of a deployment's panel.
pub(crate) fn deployment_title(deployment: Deployment) -> &'static str {
    match deployment {
        Deployment::Embedded => "Embedded: in the client's process",
        Deployment::Networked => "Networked: through a socket",
    }
}

/// Both deployments in the order of the panels.
pub(crate) const DEPLOYMENTS: [Deployment; 2] = [Deployment::Networked, Deployment::Embedded];

/// The note under every figure that shows both deployments.
pub(crate) const PANELS_APART: &str =
    "The two panels are not comparable: networked records cross a socket and embedded ones do not.";

/// Explains the variant labels in cluster figures.
pub(crate) const CLUSTER_NAMES: &str = "“to the leader”: the client sends directly to the leader, like Kafka's, \
    instead of to any node. “all replicas”: acknowledged by all three replicas instead of two.";

/// Explains the variant labels in failover figures.
pub(crate) const FAILOVER_NAMES: &str = "“Raft leader”: the killed node is also the Raft leader. “1 s session”: Kafka \
    detects a failed broker after 1 s, the length of a Walrus lease, instead of its default 9 s.";

/// Label of the ceiling line.
pub(crate) const CEILING: &str = "raw hardware ceiling";

/// Label of the bare hardware in a time series.
pub(crate) const RAW: &str = "raw hardware";

/// Returns true for a system under test, as opposed to a ceiling or the baseline build.
pub(crate) fn is_system(group: &RowGroup<'_>) -> bool {
    !matches!(group.key.system.as_str(), "raw" | "null" | BASELINE)
}

/// Returns the sort key within a panel: by system with Walrus first, then by variant.
pub(crate) fn rank(key: &RowKey) -> (u8, u8) {
    let system = match key.system.as_str() {
        "walrus" | "walrus-embedded" | WITH_KAFKAS_CLIENT => 0,
        "kafka" => 1,
        "kafka-java" => 2,
        "rocksdb" => 3,
        "upstream" => 4,
        _ => 5,
    };
    let order = ["put", "append", "batch", "windowed", "vanilla", "original", "tuned", "idempotent"];
    let word = order.iter().rposition(|word| key.has(word)).unwrap_or(order.len());
    (system, word as u8)
}

/// Returns the systems with the given durability and deployment, in display order.
pub(crate) fn panel_groups<'g, 'a>(
    groups: impl Iterator<Item = &'g RowGroup<'a>>,
    durability: Durability,
    deployment: Deployment,
) -> Vec<&'g RowGroup<'a>>
where
    'a: 'g,
{
    let mut chosen: Vec<&RowGroup<'_>> =
        groups.filter(|g| is_system(g) && g.key.durability == durability && g.key.deployment == deployment).collect();
    chosen.sort_by_key(|g| rank(&g.key));
    chosen
}

/// Returns the number of repeats that a row needs to be compared with `groups`: half of the maximum. This tolerates a
/// failed repeat but excludes rows that ran only once.
pub(crate) fn min_repeats(groups: &[&RowGroup<'_>]) -> usize {
    groups.iter().map(|g| g.rows.len()).max().unwrap_or(0).div_ceil(2)
}

/// Keeps only the fastest backend of the original Walrus, separately for windowed and one-in-flight rows.
pub(crate) fn keep_best_original<'g, 'a>(groups: &[&'g RowGroup<'a>]) -> Vec<&'g RowGroup<'a>> {
    let is_original = |g: &RowGroup<'_>| g.key.system == "upstream";
    let originals: Vec<&RowGroup<'_>> = groups.iter().copied().filter(|g| is_original(g)).collect();
    let min_repeats = min_repeats(&originals);
    let beaten = |group: &RowGroup<'_>| {
        is_original(group)
            && originals.iter().any(|other| {
                other.rows.len() >= min_repeats
                    && other.key.is_one_in_flight() == group.key.is_one_in_flight()
                    && (other.median_per_s() > group.median_per_s() || group.rows.len() < min_repeats)
            })
    };
    groups.iter().copied().filter(|g| !beaten(g)).collect()
}

/// Returns the best row of each system and of each Walrus write mode, preferring tuned settings.
pub(crate) fn representatives<'g, 'a>(groups: &[&'g RowGroup<'a>]) -> Vec<&'g RowGroup<'a>> {
    let family =
        |g: &RowGroup<'_>| (system_name(&g.key.system).to_owned(), g.key.has("append"), has_kafkas_client(&g.key));
    let beaten = |group: &RowGroup<'_>| {
        let rank = |g: &RowGroup<'_>| (!g.key.has("vanilla"), g.median_per_s());
        let others = groups.iter().filter(|other| {
            family(other) == family(group) || (!is_walrus(&group.key) && other.key.system == group.key.system)
        });
        others.into_iter().any(|other| rank(other) > rank(group))
    };
    groups.iter().copied().filter(|g| !beaten(g)).collect()
}

/// Returns true for any Walrus row except the baseline.
pub(crate) fn is_walrus(key: &RowKey) -> bool {
    matches!(key.system.as_str(), "walrus" | "walrus-embedded" | WITH_KAFKAS_CLIENT)
}

/// Returns true for Walrus driven by Kafka's client.
pub(crate) fn has_kafkas_client(key: &RowKey) -> bool {
    key.system == WITH_KAFKAS_CLIENT
}

/// Returns true if the system sustained the rate: in the median, it acknowledged at least 99% of the offered records
/// with a p99 latency of at most 100 ms.
pub(crate) fn keeps_up(group: &RowGroup<'_>) -> bool {
    let share = group.spread(SummaryRow::share_in_time).map_or(0.0, |s| s.median);
    let p99_us = group.spread(|row| row.p99_us).map_or(f64::MAX, |s| s.median);
    share >= SHARE_MIN && p99_us <= P99_MAX_US
}

/// Returns true if the system acknowledged the offered records, regardless of latency.
pub(crate) fn takes_all(group: &RowGroup<'_>) -> bool {
    group.spread(SummaryRow::share_in_time).is_some_and(|share| share.median >= SHARE_MIN)
}

/// Returns the measured rate closest to half of Kafka's [`knee`], or `None` if Kafka sustained no rate.
pub(crate) fn half_knee(groups: &[&RowGroup<'_>]) -> Option<u64> {
    let knee = knee(groups)?;
    let kafka = groups.iter().filter(|g| g.key.system.starts_with("kafka"));
    kafka.map(|g| g.key.offered_per_s).filter(|rate| *rate <= knee).min_by_key(|rate| (rate * 2).abs_diff(knee))
}

/// Returns Kafka's knee: the highest rate that one of its rows sustained along with every lower rate. Success above a
/// failed rate, or at a rate that some repeats skipped, is treated as luck.
fn knee(groups: &[&RowGroup<'_>]) -> Option<u64> {
    let kafka: Vec<&RowGroup<'_>> = groups.iter().copied().filter(|g| g.key.system.starts_with("kafka")).collect();
    let repeats = kafka.iter().map(|g| g.rows.len()).max()?;
    let of_row = |row: &RowGroup<'_>| {
        let mut rates: Vec<&RowGroup<'_>> = kafka.clone();
        rates.retain(|g| (&g.key.system, &g.key.variant) == (&row.key.system, &row.key.variant));
        rates.sort_by_key(|g| g.key.offered_per_s);
        let kept = rates.into_iter().take_while(|g| g.rows.len() == repeats && keeps_up(g));
        kept.last().map(|g| g.key.offered_per_s)
    };
    kafka.iter().filter_map(|row| of_row(row)).max()
}

/// Describes the load: `10 producers, 10 topics, records of 760 bytes on average`.
pub(crate) fn load(key: &RowKey) -> String {
    let plural = |n: u32, word: &str| format!("{n} {word}{}", if n == 1 { "" } else { "s" });
    format!("{}, {}, {}", plural(key.producers, "producer"), plural(key.topics, "topic"), records(key))
}

/// Like [`load`], plus the offered rate and the replication factor where they apply.
pub(crate) fn full_load(key: &RowKey) -> String {
    let mut text = load(key);
    if key.offered_per_s > 0 {
        text.push_str(&format!(", {} offered per second", human(key.offered_per_s as f64)));
    }
    if key.replicas > 1 {
        text.push_str(&format!(", {} replicas", key.replicas));
    }
    text
}

/// Describes the record size.
pub(crate) fn records(key: &RowKey) -> String {
    format!("records of {} bytes on average", key.record_bytes)
}

/// Returns a figure's file name without its extension. It includes the durability and the deployments.
pub(crate) fn stem(slug: &str, durability: Durability, deployments: &[Deployment]) -> String {
    let places: Vec<&str> = deployments.iter().map(|d| deployment_name(*d)).collect();
    format!("{slug}-{}-{}", durability_name(durability), places.join("-"))
}

/// Joins deployments for a subtitle: `networked and embedded`.
pub(crate) fn deployments_label(deployments: &[Deployment]) -> String {
    deployments.iter().map(|d| deployment_name(*d)).collect::<Vec<_>>().join(" and ")
}

/// Explains a figure's marks: `bar: median of 5 repeats, dot: one repeat`.
pub(crate) fn repeats_label(groups: &[&RowGroup<'_>], mark: &str) -> String {
    let counts: Vec<usize> = groups.iter().map(|g| g.rows.len()).collect();
    let (min, max) = (counts.iter().min().unwrap_or(&0), counts.iter().max().unwrap_or(&0));
    let count = if min == max { format!("{max}") } else { format!("{min} to {max}") };
    let noun = if *max == 1 { "repeat" } else { "repeats" };
    format!("{mark}: median of {count} {noun}, dot: one repeat")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::fixture::plain_row;

    fn open_row(rate: f64, repeat: u32, p99_us: f64) -> SummaryRow {
        let mut row = plain_row("latency", "kafka", "tuned", rate);
        (row.offered_per_s, row.repeat, row.p99_us) = (Some(rate), repeat, Some(p99_us));
        row
    }

    #[test]
    fn a_rate_above_a_failed_rate_is_not_the_knee() {
        let mut rows: Vec<SummaryRow> = Vec::new();
        for (rate, p99_us) in [(5e3, 4e3), (10e3, 9e3), (50e3, 274e3)] {
            rows.extend((1..=3).map(|repeat| open_row(rate, repeat, p99_us)));
        }
        // Two repeats skipped this rate after failing lower ones. The third sustained it.
        rows.push(open_row(150e3, 1, 9e3));
        let mut groups: Vec<RowGroup<'_>> = Vec::new();
        for row in &rows {
            let key = RowKey::of(row);
            match groups.iter_mut().find(|g| g.key == key) {
                Some(group) => group.rows.push(row),
                None => groups.push(RowGroup { key, rows: vec![row] }),
            }
        }
        let groups: Vec<&RowGroup<'_>> = groups.iter().collect();
        assert_eq!(knee(&groups), Some(10_000));
        assert_eq!(half_knee(&groups), Some(5_000));
        assert_eq!(half_knee(&groups[2..]), None, "there is no comparison if Kafka sustained no rate");
    }
}
