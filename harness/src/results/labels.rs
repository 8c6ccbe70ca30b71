//! The names of systems, workloads and settings that the page, the charts and the terminal share.

use walrus_drivers::walrus::BASELINE;
use walrus_drivers::{Client, Deployment, Durability};

use crate::results::RowKey;
use crate::results::case::{Case, Kind};
use crate::results::csv::Twin;
use crate::results::units::thousands;

const SLOW_FSYNC: &str = "Every fsync of either broker takes 4 ms longer, as on a network disk.";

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

/// Returns the title of a workload and a sentence that explains it. `{topics}` stands for the case's topics.
pub(crate) fn workload(workload: &str) -> (&str, &'static str) {
    match workload {
        "writes-burst" => ("Burst writes", "A fixed volume that fits in the page cache, so the disk is not the limit."),
        "sustained" => ("Sustained writes", "Full speed with retention, measured after the page cache has filled."),
        "writes-synced" => ("Writes with fsync", "Every acknowledgement waits for an fsync."),
        "typical" => ("Typical workload", "Keys, lz4, idempotence, retention and a consumer group."),
        "typical-fanout" => ("Typical with fan-out", "Ten consumer groups read every record."),
        "typical-backlog" => ("Typical with a backlog", "A consumer group drains a backlog beside the writes."),
        "typical-tiered" => ("Typical with a bucket", "Consumers catch up from tiered storage beside the writes."),
        "typical-replicated" => ("Typical workload", "The typical workload with replicated partitions."),
        "typical-tls" => ("Typical workload over TLS", "The typical workload with TLS 1.3, AES-256-GCM and SCRAM."),
        "latency" => ("Fixed rate", "Records are sent on a fixed schedule."),
        "read" => ("Reads", "Consumers read records that were written before."),
        "read-backlog" => ("Backlog", "Each consumer reads one topic that is not in the page cache."),
        "scaling" => (
            "Burst writes, {topics} topics",
            "The same records, spread over a different number of topics or producers.",
        ),
        "cluster" => ("Burst writes", "Every replica stores every record, which shows the cost of replication."),
        "failover" => ("Failover", "The leader of a topic is killed while records arrive at a fixed rate."),
        "transactions" => {
            ("Transactions", "A transaction writes a record to each of 4 partitions. Every tenth aborts.")
        }
        "transactions-slow-fsync" => ("Transactions with a slow fsync", SLOW_FSYNC),
        "queue-slow-fsync" => ("Queue with a slow fsync", SLOW_FSYNC),
        "offsets-slow-fsync" => ("Offset commits with a slow fsync", SLOW_FSYNC),
        "trickle-slow-fsync" => ("Trickle with a slow fsync", SLOW_FSYNC),
        "compaction" => ("Compaction", "One partition, in which each key of 16 bytes was written about ten times."),
        "quiet-partitions" => ("Quiet partitions", "Two consumers follow 1,000 partitions that rarely get a record."),
        "codecs" => ("Compressed writes", "JSON events in batches of 64 KiB. MB are counted before compression."),
        "queue" => ("Queue", "A share group drains one partition. Each fetch accepts the records of the previous one."),
        other => (other, ""),
    }
}

/// Names a case by its workload and by what distinguishes it from the workload's other cases.
pub(crate) fn case_name(key: &RowKey) -> String {
    [case_title(key)].into_iter().chain(conditions(key)).collect::<Vec<_>>().join(", ")
}

/// Returns the replication factor and the fixed rate of a case, where it has them.
pub(crate) fn conditions(key: &RowKey) -> impl Iterator<Item = String> + use<> {
    let Case { replicas, rate_per_s, .. } = key.case;
    let replicas = (replicas > 1).then(|| format!("{replicas} replicas"));
    replicas.into_iter().chain(rate_per_s.map(|rate| format!("{} records/s", thousands(rate as f64))))
}

/// Names a case without its [`conditions`].
pub(crate) fn case_title(key: &RowKey) -> String {
    let case = &key.case;
    let name = workload(&key.workload).0.replace("{topics}", &thousands(case.topics.into()));
    let suffix = match (case.kind, case.codec) {
        (Kind::ReadWarm, _) => " from the page cache".to_owned(),
        (Kind::ReadCold, _) => " from the disk".to_owned(),
        (Kind::Compaction, Some(codec)) => format!(" with {}", codec.name()),
        (Kind::Burst, Some(codec)) => format!(", {}", codec.name()),
        _ => String::new(),
    };

    let read_batch_bytes = case.batch_bytes.filter(|_| case.kind.is_read());
    let queue = case.workers.zip(case.poll_records);
    let extras = [
        match case.transactional_ids {
            Some(2) => Some("two ids each".to_owned()),
            Some(ids @ 3..) => Some(format!("{ids} ids each")),
            _ => None,
        },
        read_batch_bytes.map(|bytes| format!("{}, batches of {} KiB", count(case.topics, "consumer"), bytes >> 10)),
        queue.map(|(workers, records)| format!("{}, polls of {records}", count(workers, "worker"))),
        case.is_one_in_flight().then(|| "one record in flight".to_owned()),
    ];
    extras.into_iter().flatten().fold(name + &suffix, |name, extra| format!("{name}, {extra}"))
}

/// Describes the load: `10 producers, 10 topics, 762-byte records`.
pub(crate) fn load(case: &Case) -> String {
    let bytes = thousands(case.record_bytes().mean());
    format!("{}, {}, {bytes}-byte records", count(case.producers, "producer"), count(case.topics, "topic"))
}

/// Formats a count with its noun: `1 topic`, `10 topics`.
pub(crate) fn count(count: impl ToString + Copy, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

/// Describes a variant: `PUT, tuned`.
pub(crate) fn variant_name(key: &RowKey) -> String {
    let word = |word| match (word, key.system.as_str()) {
        ("" | "light", _) | ("session", "walrus-kafka") => None,
        ("put", "rocksdb") => Some("Put"),
        ("batch", "rocksdb") => Some("WriteBatch"),
        ("put", _) => Some("PUT"),
        ("append", "walrus" | BASELINE) => Some("APPEND"),
        ("vanilla", _) => Some("default settings"),
        ("direct", _) => Some("to the leader"),
        ("all", _) => Some("all replicas"),
        ("raft", _) => Some("Raft leader killed"),
        ("session", _) => Some("1 s session"),
        (word, _) => Some(word),
    };
    key.variant.split('-').filter_map(word).collect::<Vec<_>>().join(", ")
}

/// Returns a row's name as in profiles: `kafka/tuned`.
pub(crate) fn row_name(key: &RowKey) -> String {
    let control = if key.twin == Some(Twin::Control) { " (control)" } else { "" };
    format!("{}/{}", key.system, key.variant).trim_end_matches('/').to_owned() + control
}

pub(crate) fn durability_name(durability: Durability) -> &'static str {
    match durability {
        Durability::Memory => "memory",
        Durability::PageCache => "page-cache",
        Durability::Synced => "synced",
    }
}

pub(crate) fn deployment_name(deployment: Deployment) -> &'static str {
    match deployment {
        Deployment::Embedded => "embedded",
        Deployment::Networked => "networked",
    }
}
