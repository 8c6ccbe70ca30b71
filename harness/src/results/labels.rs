//! The names of systems, cases and settings that the page, the charts and the terminal share.

use walrus_drivers::walrus::BASELINE;
use walrus_drivers::{Client, Deployment};

use crate::results::case::Case;
use crate::results::csv::Twin;
use crate::results::units::{exact, exact_bytes};
use crate::results::{RowKey, parameters};

/// Returns the display name of a system.
pub(crate) fn system_name(system: &str) -> &str {
    match system {
        "walrus" | "walrus-embedded" | "walrus-kafka" => "Walrus",
        "kafka" | "kafka-java" => "Kafka",
        "rocksdb" => "RocksDB",
        "upstream" => "Original Walrus",
        "redis" => "Redis",
        "valkey" => "Valkey",
        "nats" => "NATS",
        "nisshi" => "Nisshi",
        "raw" => "Raw hardware",
        "null" => "Generator only",
        BASELINE => "Baseline",
        other => other,
    }
}

/// Returns the name under which a row is compared: that of its system, unless it is the system's control.
pub(crate) fn column_name(key: &RowKey) -> &str {
    if key.twin == Some(Twin::Control) { "Control" } else { system_name(&key.system) }
}

pub(crate) fn client_name(client: Client) -> &'static str {
    match client {
        Client::Own => "own protocol",
        Client::Light => "light client",
        Client::Librdkafka => "librdkafka",
        Client::Java => "Java client",
        Client::Embedded => "embedded",
    }
}

/// Returns the position of a system in tables and charts.
pub(crate) fn rank(system: &str) -> (usize, &str) {
    let name = system_name(system);
    (["Walrus", "Kafka", "RocksDB"].iter().take_while(|known| **known != name).count(), name)
}

/// Names a case by its title, by what distinguishes it from the others with that title, and by its [`conditions`].
pub(crate) fn case_name(key: &RowKey) -> String {
    name_without(&key.case, "")
}

/// Like [`case_name`], but leaves out the parameter `omitted`.
pub(crate) fn name_without(case: &Case, omitted: &str) -> String {
    let conditions = conditions(case).filter(|(key, _)| *key != omitted).map(|(_, words)| words);
    [title_without(case, omitted)].into_iter().chain(conditions).collect::<Vec<_>>().join(", ")
}

/// Returns the replication factor, the zones and the fixed rate of a case where it has them, each with its key.
pub(crate) fn conditions(case: &Case) -> impl Iterator<Item = (&'static str, String)> + use<> {
    let has_replicas = case.replicas > 1 || case.varied().any(|key| key == "replicas");
    let replicas = has_replicas.then(|| ("replicas", count(case.replicas, "replica")));
    let has_one_distance =
        case.round_trips.is_none() && !case.varied().any(|key| ["zones", "round_trip_ms"].contains(&key));
    let zones = case.zones.zip(case.round_trip_ms).filter(|_| has_one_distance);
    let zones = zones.map(|(zones, ms)| ("zones", format!("{zones} zones {} ms apart", ms.0)));
    replicas
        .into_iter()
        .chain(zones)
        .chain(case.rate_per_s.map(|rate| ("rate_per_s", count(exact(rate).as_str(), "record") + "/s")))
}

/// Names a case without its [`conditions`].
pub(crate) fn case_title(key: &RowKey) -> String {
    title_without(&key.case, "")
}

fn title_without(case: &Case, omitted: &str) -> String {
    let values = case.parameters();
    let keys = case.varied().filter(|key| ![omitted, "replicas", "rate_per_s"].contains(key));
    let parts = keys.map(|key| parameters::describe(key, values.get(key).unwrap_or_default()));
    parts.fold(case.title.clone(), |name, part| format!("{name}, {part}"))
}

/// Describes the load, except for the parameter `omitted`: `10 producers, 10 topics, 762 B records`.
pub(crate) fn load(case: &Case, omitted: &str) -> String {
    let parts = [
        ("producers", Some(count(case.producers, "producer"))),
        ("topics", Some(count(case.topics, "topic"))),
        (
            "partitions",
            (case.partitions > 1).then(|| format!("{} partitions per topic", exact(case.partitions.into()))),
        ),
        ("record_bytes", Some(format!("{} records", exact_bytes(case.record_bytes().mean() as u64)))),
    ];
    let parts = parts.into_iter().filter(|(key, _)| *key != omitted).filter_map(|(_, words)| words);
    parts.collect::<Vec<_>>().join(", ")
}

/// Formats a count with its noun: `1 topic`, `10 topics`.
pub(crate) fn count(count: impl ToString + Copy, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

/// Describes a variant: `PUT, tuned`.
pub(crate) fn variant_name(key: &RowKey) -> String {
    let word = |word| match (word, key.system.as_str()) {
        ("" | "light", _) | ("session" | "c1", "walrus-kafka" | BASELINE) => None,
        ("put", "rocksdb") => Some("Put"),
        ("batch", "rocksdb") => Some("WriteBatch"),
        ("put", _) => Some("PUT"),
        ("append", "walrus" | BASELINE) => Some("APPEND"),
        ("vanilla", _) => Some("default settings"),
        ("direct", _) => Some("to the leader"),
        ("all", _) => Some("all replicas"),
        ("rotating", _) => Some("rotate=always"),
        ("pwrite", _) => Some("without io_uring"),
        ("pipelined", _) => Some("5 requests in flight"),
        ("wide", _) => Some("large replica fetches"),
        ("session", _) => Some("1 s session"),
        ("c1", _) => Some("first compiler"),
        (word, _) => Some(word),
    };
    key.variant.split('-').filter_map(word).collect::<Vec<_>>().join(", ")
}

/// Returns a row's name as in profiles: `kafka/tuned`.
pub(crate) fn row_name(key: &RowKey) -> String {
    let control = if key.twin == Some(Twin::Control) { " (control)" } else { "" };
    format!("{}/{}", key.system, key.variant).trim_end_matches('/').to_owned() + control
}

pub(crate) fn deployment_name(deployment: Deployment) -> &'static str {
    match deployment {
        Deployment::Embedded => "embedded",
        Deployment::Networked => "networked",
    }
}
