//! Refuses a case whose parameters are out of range, contradict each other, or would have no effect.
//!
//! Each message has the keys that it concerns in backticks, by which [`super::Places`] finds their lines.

use std::ops::RangeInclusive;

use serde_json::{Map, Value};
use walrus_drivers::{Assignor, Durability, KEY_BYTES};

use super::check_cluster::{self, NODES_MAX, ROUND_TRIP_MAX, SPEED_MIN};
use crate::results::case::{COMPRESSIBLE_PCT_MAX, Case, Content, Keys, Kind};
use crate::results::units::exact;

/// The largest record that every system accepts.
const RECORD_BYTES_MAX: usize = 1 << 20;
/// A closed loop keeps the send times of at most this many records.
const WINDOW_RECORDS_MAX: u64 = 500_000;
const PARTITIONS_MAX: u64 = 1_000_000;

/// Both of librdkafka's names for that setting.
const ACKS: [&str; 2] = ["producer.acks", "producer.request.required.acks"];

/// The ranges of the numbers whose type allows more.
const RANGES: [(&str, RangeInclusive<u64>); 34] = [
    ("topics", 1..=PARTITIONS_MAX),
    ("partitions", 1..=PARTITIONS_MAX),
    // A delivery report has 16 bits for the producer.
    ("producers", 1..=65_000),
    ("groups", 0..=10_000),
    ("members", 1..=10_000),
    ("nodes", 1..=NODES_MAX as u64),
    ("disk_bytes_per_s", SPEED_MIN..=10_000_000_000),
    ("link_bytes_per_s", SPEED_MIN..=10_000_000_000),
    ("zones", 2..=26),
    ("round_trip_ms", 0..=ROUND_TRIP_MAX.as_millis() as u64),
    ("zone_bytes_per_s", SPEED_MIN..=10_000_000_000),
    ("zone_loss_pct", 0..=20),
    ("price_per_gb", 0..=1_000_000),
    ("disk_bytes", 100_000_000..=1_000_000_000_000),
    ("memory_bytes", 16 << 20..=1 << 40),
    ("skew_shift_records", 1000..=10_000_000),
    ("sticky_bytes", 1..=1 << 30),
    ("lag_bytes", 1 << 20..=1 << 50),
    ("replicas", 1..=100),
    ("keys", 1..=10_000_000),
    ("key_skew", 0..=10),
    ("compressible_pct", 0..=COMPRESSIBLE_PCT_MAX as u64),
    ("rate_per_s", 1..=1_000_000_000),
    ("linger_ms", 0..=10_000),
    ("batch_bytes", 1..=4 << 20),
    ("requests_in_flight", 1..=1_000_000),
    // Kafka's limits.
    ("segment_bytes", 1 << 20..=i32::MAX as u64),
    ("retention_bytes", 1 << 20..=1 << 50),
    ("transactional_ids", 1..=100),
    ("workers", 1..=1000),
    ("poll_records", 1..=10_000),
    ("backlog_records", 1..=1 << 40),
    ("volume_pct", 1..=100),
    ("p99_max_ms", 1..=3_600_000),
];

/// Settings that the harness has to know about, with the parameter that replaces each.
const REPLACED: [(&str, &str); 19] = [
    ("producer.linger.ms", "linger_ms"),
    ("producer.queue.buffering.max.ms", "linger_ms"),
    ("producer.batch.size", "batch_bytes"),
    ("producer.compression.type", "codec"),
    ("producer.compression.codec", "codec"),
    ("producer.enable.idempotence", "idempotent"),
    ("producer.max.in.flight", "requests_in_flight"),
    ("producer.max.in.flight.requests.per.connection", "requests_in_flight"),
    ("producer.socket.nagle.disable", "no_delay"),
    ("producer.transactional.id", "transactional_ids"),
    ("producer.partitioner", "keys"),
    ("consumer.group.id", "groups"),
    ("consumer.partition.assignment.strategy", "assignor"),
    ("consumer.client.rack", "client_zone"),
    ("kafka.broker.rack", "zones"),
    ("walrus.rack", "zones"),
    ("kafka.log.flush.interval.messages", "durability"),
    ("kafka.log.retention.bytes", "retention_bytes"),
    ("walrus.default_durability", "durability"),
];

/// The starts of the names of a client's settings for TLS and SASL.
const OF_SECURITY: [&str; 3] = ["security.", "ssl.", "sasl."];

/// Settings on which the harness or its verification depends.
const FIXED: [&str; 19] = [
    "producer.bootstrap.servers",
    "producer.delivery.report.only.error",
    "consumer.bootstrap.servers",
    "consumer.auto.offset.reset",
    "consumer.check.crcs",
    "consumer.isolation.level",
    "kafka.advertised.listeners",
    "kafka.controller.quorum.voters",
    "kafka.listeners",
    "kafka.log.dirs",
    "kafka.node.id",
    "kafka.process.roles",
    "walrus.client_port",
    "walrus.data_dir",
    "walrus.dev",
    "walrus.join",
    "walrus.node_id",
    "walrus.raft_port",
    "walrus.seeds",
];
/// The beginnings of settings that librdkafka accepts from the other kind of client, and ignores.
const MISPLACED: [&str; 11] = [
    "producer.auto.",
    "producer.fetch.",
    "producer.group.",
    "producer.max.p",
    "producer.queued.",
    "producer.session.",
    "consumer.acks",
    "consumer.batch.",
    "consumer.compression.",
    "consumer.linger.",
    "consumer.queue.",
];
/// The options that RocksDB's driver sets for a retention.
const OF_RETENTION: [&str; 4] = [
    "rocksdb.compaction_style",
    "rocksdb.enable_blob_files",
    "rocksdb.max_total_wal_size",
    "rocksdb.max_write_buffer_number",
];

pub(super) fn check(case: &Case) -> Result<(), String> {
    let parameters = case.parameters();
    numbers(case, &parameters)?;
    needs_of_kind(case, &parameters)?;
    settings(case)?;
    check_cluster::zones(case, &parameters)?;

    let mut problems =
        [of_records, of_topics, of_clients, of_kind, check_cluster::of_hosts].into_iter().flat_map(|of| of(case));
    match problems.find(|(applies, _)| *applies) {
        Some((_, why)) => Err(why.to_owned()),
        None => check_cluster::events(case),
    }
}

fn numbers(case: &Case, parameters: &Map<String, Value>) -> Result<(), String> {
    for (key, range) in RANGES {
        let allowed = *range.start() as f64..=*range.end() as f64;
        if parameters[key].as_f64().is_some_and(|number| !allowed.contains(&number)) {
            return Err(format!(
                "`{key}` must be at least {} and at most {}",
                exact(*range.start()),
                exact(*range.end())
            ));
        }
    }
    if case.round_s.is_some_and(|seconds| !(0.1..=86_400.0).contains(&seconds.0)) {
        return Err("`round_s` must be at least 0.1 s and at most a day".into());
    }
    Ok(())
}

fn needs_of_kind(case: &Case, parameters: &Map<String, Value>) -> Result<(), String> {
    let kind = &parameters["kind"];
    for (key, value) in parameters {
        match (case.kind.needs(key), value.is_null()) {
            (Some(true), true) => return Err(format!("`kind` {kind} needs `{key}`; add it")),
            (Some(false), false) => {
                return Err(format!("`{key}` has no effect with `kind` {kind}; remove it, or change the kind"));
            }
            _ => {}
        }
    }
    Ok(())
}

fn settings(case: &Case) -> Result<(), String> {
    let has_consumers = case.consumers() > 0 || case.kind.is_read() || case.read_back;
    for (key, value) in case.settings() {
        if let Some((_, parameter)) = REPLACED.iter().find(|(setting, _)| *setting == key.replace('-', "_")) {
            return Err(format!("`{key}` has a parameter of its own; use {parameter}"));
        }
        if FIXED.contains(&key.replace('-', "_").as_str()) {
            return Err(format!("`{key}` is set by the harness, which depends on it; remove it"));
        }
        // A setting is saved with the results, and can become a part of the case's name.
        let of_client = key.strip_prefix("producer.").or_else(|| key.strip_prefix("consumer."));
        if of_client.is_some_and(|name| OF_SECURITY.iter().any(|start| name.starts_with(start))) {
            return Err(format!("`{key}` would be saved with the results; use BOOTSTRAP=HOST:PORT@client.properties"));
        }
        if MISPLACED.iter().any(|start| key.starts_with(start)) {
            return Err(format!("`{key}` is a setting of the other kind of client; change its prefix"));
        }
        let is_replaced = key == "rocksdb.write_buffer_size" && case.segment_bytes.is_some();
        if is_replaced || OF_RETENTION.contains(&key.as_str()) && case.retention_bytes.is_some() {
            return Err(format!("`{key}` follows from `segment_bytes` and `retention_bytes`; remove it"));
        }
        if ACKS.contains(&key.as_str()) && (value == 0 || value == "0") {
            return Err(format!("`{key}` cannot be 0, because only acknowledged records count; use 1 or \"all\""));
        }
        if key.starts_with("consumer.") && !has_consumers {
            return Err(format!("`{key}` has no effect without consumers; add `groups`"));
        }
    }
    Ok(())
}

pub(super) type Problems = Vec<(bool, &'static str)>;

fn of_records(case: &Case) -> Problems {
    let has_sizes = KEY_BYTES <= case.record_bytes_min && case.record_bytes_min <= case.record_bytes_max;
    vec![
        (
            !has_sizes || case.record_bytes_max > RECORD_BYTES_MAX,
            "`record_bytes` must be from 16 bytes, which verification needs, to 1 MiB, with the smaller end first",
        ),
        (
            case.body == Content::Json && case.compressible_pct > 0,
            "`compressible_pct` applies to random records, and `body` is JSON; remove one of them",
        ),
        (case.key_skew.0 > 0.0 && case.key_skew().is_none(), "`key_skew` needs a number of `keys`, such as 10000"),
        (
            case.key_skew.0 > 0.0 && case.partitions == 1,
            "`key_skew` has no effect on one partition; raise `partitions`",
        ),
        (case.sticky_bytes.is_some() && case.keys.is_some(), "`keys` decide the partition; remove `sticky_bytes`"),
        (
            // The others time the gaps between a partition's acknowledgements, or write to each in a transaction.
            case.sticky_bytes.is_some()
                && (case.events.is_some() || !case.kind.has_rate() && !matches!(case.kind, Kind::Burst | Kind::Timed)),
            "`sticky_bytes` needs `rate_per_s` or the `kind` \"burst\" or \"timed\", and no `events`",
        ),
    ]
}

fn of_topics(case: &Case) -> Problems {
    let has_retention = case.retention_bytes.is_some();
    vec![
        (case.all_partitions() > PARTITIONS_MAX, "`topics` × `partitions` must be at most 1,000,000"),
        (case.replicas > case.nodes, "`replicas` exceeds the number of nodes; raise `nodes`"),
        (
            case.kind.has_ramp() && !has_retention,
            "this `kind` needs `retention_bytes`; add it, or use the kind \"timed\"",
        ),
        (
            case.outgrow_cache && !case.kind.has_ramp(),
            "`outgrow_cache` needs the `kind` \"sustained\" or \"saturation\"",
        ),
        (
            case.fill_retention && !(has_retention && case.kind.has_rate()),
            "`fill_retention` needs `retention_bytes` and `rate_per_s`",
        ),
        (
            case.segment_bytes.is_some_and(|bytes| bytes <= case.largest_batch_bytes()),
            "`segment_bytes` must exceed `record_bytes` and `batch_bytes`, because Kafka rejects a larger batch",
        ),
        (
            case.latency_settings && case.durability == Durability::Synced,
            "`latency_settings` replaces the settings that give a system this `durability`; use `linger_ms` instead",
        ),
    ]
}

fn of_clients(case: &Case) -> Problems {
    let default = Case::default();
    let is_round_robin = case.assignor == Some(Assignor::RoundRobin);
    let shared_partitions = if is_round_robin { case.all_partitions() } else { case.partitions.into() };
    let acks = case.settings().into_iter().find(|(key, _)| ACKS.contains(&key.as_str())).map(|(_, acks)| acks);
    let waits_for_all = acks.is_none_or(|acks| acks == "all" || acks == -1 || acks == "-1");
    let is_idempotent = case.idempotent == Some(true) || case.kind == Kind::Transactions;
    vec![
        (case.groups == 0 && case.members > 1, "`members` needs `groups`; add groups = 1"),
        (case.groups == 0 && case.commit_each_poll, "`commit_each_poll` needs `groups`; add groups = 1"),
        (case.groups == 0 && case.lag_bytes.is_some(), "`lag_bytes` needs `groups`; add groups = 1"),
        (case.groups == 0 && case.assignor.is_some(), "`assignor` needs `groups`; add groups = 1"),
        (
            u64::from(case.members) > shared_partitions,
            "some `members` would get no partition; raise `partitions`, or spread several topics with `assignor` = \
             \"round-robin\"",
        ),
        (
            case.kind.has_rate() && case.window_bytes != default.window_bytes,
            "`window_bytes` has no effect at a fixed `rate_per_s`; remove one of them",
        ),
        (
            case.window_bytes / case.record_bytes_min.max(1) as u64 > WINDOW_RECORDS_MAX,
            "`window_bytes` holds more than 500,000 records of these `record_bytes`; lower it",
        ),
        (
            case.is_one_in_flight() && case.linger_ms.is_some_and(|ms| ms > 0),
            "`linger_ms` has no effect on one record in flight; raise `window_bytes`",
        ),
        (
            is_idempotent && (!waits_for_all || case.requests_in_flight.is_some_and(|requests| requests > 5)),
            "an `idempotent` producer needs `producer.acks` = \"all\" and at most 5 `requests_in_flight`",
        ),
        (
            case.offset_commits && !(case.is_one_in_flight() && case.kind == Kind::Timed && case.partitions == 1),
            "`offset_commits` needs the `kind` \"timed\", `window_bytes` = 0 and `partitions` = 1",
        ),
    ]
}

fn of_kind(case: &Case) -> Problems {
    let kind = case.kind;
    let is_single = [case.producers, case.topics, case.partitions] == [1; 3];
    let has_followers = !kind.is_read()
        && !matches!(
            kind,
            Kind::Ack | Kind::Failover | Kind::Fill | Kind::Transactions | Kind::Compaction | Kind::Queue | Kind::Idle
        );
    let can_lose_records =
        !kind.is_read() && !matches!(kind, Kind::CatchUp | Kind::Fill | Kind::Compaction | Kind::Queue);
    vec![
        (case.groups > 0 && !has_followers, "this `kind` has no consumer groups; remove `groups`"),
        (
            case.retention_bytes.is_some() && !can_lose_records,
            "this `kind` reads all records; remove `retention_bytes`",
        ),
        (
            (kind == Kind::Compaction) != (case.keys == Some(Keys::Repeated)),
            "the `kind` \"compaction\" and `keys` = \"repeated\" need each other",
        ),
        (kind == Kind::Compaction && case.segment_bytes.is_none(), "this `kind` needs `segment_bytes`; add it"),
        (
            matches!(kind, Kind::Compaction | Kind::Queue) && !(is_single && case.nodes == 1),
            "this `kind` needs `producers`, `topics`, `partitions` and `nodes` to be 1",
        ),
        (
            kind == Kind::Transactions
                && (case.topics > 1 || case.key_skew().is_some() || case.idempotent == Some(false)),
            "this `kind` writes to each partition of one topic, and is idempotent; remove `topics`, `keys` or `idempotent`",
        ),
        (
            kind == Kind::Sustained && case.producers != case.topics,
            "this `kind` needs as many `producers` as `topics`; the kind \"saturation\" does not",
        ),
        (
            case.tiered && (kind != Kind::Backlog || case.nodes > 1),
            "`tiered` needs the `kind` \"backlog\" and `nodes` = 1",
        ),
        (case.tls && case.nodes > 1, "`tls` needs `nodes` = 1"),
        (
            case.volume_pct != 100 && kind != Kind::Burst && !kind.is_read(),
            "`volume_pct` needs a burst or a read as `kind`",
        ),
        (
            case.extra_warmup_s > 0 && !kind.has_rate() && !matches!(kind, Kind::Timed | Kind::Capacity | Kind::Idle),
            "`extra_warmup_s` needs `rate_per_s`, or the `kind` \"timed\", \"capacity\" or \"idle\"",
        ),
        (case.p99_max_ms != Case::default().p99_max_ms && !kind.is_steady(), "`p99_max_ms` needs `rate_per_s`"),
        (
            case.search_rate && !matches!(kind, Kind::Tail | Kind::Ack),
            "`search_rate` needs the `kind` \"tail\" or \"ack\", and a `rate_per_s` to start from",
        ),
    ]
}
