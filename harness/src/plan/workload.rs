//! Workloads describe the load that is applied to every system. They are defined in `harness/workloads/*.toml`.
//!
//! ```toml
//! about = "…"
//! [[case]]                  # expands to one case per combination of the lists
//! kind = "burst"            # see `Kind`
//! producers = [10]
//! topics = [10]
//! record_bytes = [{ min = 500, max = 1024 }]
//! tier = "page-cache"       # the default
//! in_flight = ["4MiB"]      # the default; or "1": one record
//! rates_per_s = [10000]     # tail, backlog and failover only
//! systems = ["walrus"]      # only these (default: all)
//! nodes = 3                 # a cluster, three replicas (default: 1)
//! partitions = 16           # with keys, lz4, idempotence and retention (default: 1)
//! groups = 1                # consumer groups that follow the writes (default: none)
//! tls = true                # with TLS and a login (default: false)
//! tiered = true             # the backlog is in a bucket; backlog only (default: false)
//! slow_fsync = true         # every fsync of the broker takes 4 ms longer (default: false)
//! batch_bytes = 4096        # the producers' largest batch; read-cold only (default: that of the system's settings)
//! transactional_ids = 2     # that each producer uses in turn; transactions only (default: 1)
//! zstd = true               # compressed values that resemble JSON; compaction only (default: false)
//! codecs = ["gzip"]         # compressed batches of values that resemble JSON (default: none)
//! queues = [{ workers = 1, poll_records = 500, records = 1000 }]  # queue only
//! offset_commits = true     # a commit after each record; needs in_flight = ["1"] (default: false)
//! sparse = true             # partitions without lz4, linger or retention (default: false)
//! ```

use serde::Deserialize;
use walrus_drivers::{Codec, Durability, KEY_BYTES, Queue, Usage};

use crate::results::csv::LoadMode;
use crate::results::{ALTERNATING, ZSTD};
use walrus_worker::load::OPEN_LOOP_BYTES_MAX;
use walrus_worker::record::{COMPRESSION_RATIO, JSON_COMPRESSION_RATIO_MAX, RecordBytes};

/// The built-in workloads.
const TEXTS: [(&str, &str); 24] = [
    ("writes-burst", include_str!("../../workloads/writes-burst.toml")),
    ("sustained", include_str!("../../workloads/sustained.toml")),
    ("writes-synced", include_str!("../../workloads/writes-synced.toml")),
    ("typical", include_str!("../../workloads/typical.toml")),
    ("typical-fanout", include_str!("../../workloads/typical-fanout.toml")),
    ("typical-backlog", include_str!("../../workloads/typical-backlog.toml")),
    ("typical-replicated", include_str!("../../workloads/typical-replicated.toml")),
    ("typical-tls", include_str!("../../workloads/typical-tls.toml")),
    ("typical-tiered", include_str!("../../workloads/typical-tiered.toml")),
    ("latency", include_str!("../../workloads/latency.toml")),
    ("read", include_str!("../../workloads/read.toml")),
    ("read-backlog", include_str!("../../workloads/read-backlog.toml")),
    ("scaling", include_str!("../../workloads/scaling.toml")),
    ("cluster", include_str!("../../workloads/cluster.toml")),
    ("failover", include_str!("../../workloads/failover.toml")),
    ("transactions", include_str!("../../workloads/transactions.toml")),
    ("transactions-slow-fsync", include_str!("../../workloads/transactions-slow-fsync.toml")),
    ("compaction", include_str!("../../workloads/compaction.toml")),
    ("quiet-partitions", include_str!("../../workloads/quiet-partitions.toml")),
    ("codecs", include_str!("../../workloads/codecs.toml")),
    ("queue", include_str!("../../workloads/queue.toml")),
    ("queue-slow-fsync", include_str!("../../workloads/queue-slow-fsync.toml")),
    ("offsets-slow-fsync", include_str!("../../workloads/offsets-slow-fsync.toml")),
    ("trickle-slow-fsync", include_str!("../../workloads/trickle-slow-fsync.toml")),
];

/// Disk space for segments that are due for deletion. Kafka takes two seconds to delete one, or longer under load.
const DELETION_DELAY_BYTES: u64 = 8_000_000_000;
/// The most keys and values that a compaction case compacts, in bytes, and the number of segments that they fill.
const COMPACTED_BYTES_MAX: u64 = 1 << 30;
const COMPACTED_SEGMENTS: u64 = 16;

/// What a case measures and when it ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Closed loop that writes a fixed volume below the kernel's throttling point.
    Burst,
    /// Closed loop at the speed of the disk, beside a quiet topic, and measured after a ramp.
    Sustained,
    /// Closed loop at the speed at which consumer groups keep up, measured after a ramp.
    Saturation,
    /// Closed loop over the profile's `timed_s`.
    Timed,
    /// Open loop over 30 s, in which the leader of the first topic is killed after 10 s.
    Failover,
    /// Open loop over the profile's `open_s`, with latency measured at consumers that follow the end of the log.
    Tail,
    /// Like `Tail` over `sustained_s`, while another topic is read from its start and from the device.
    Backlog,
    /// Reads the records back after evicting their files from the page cache.
    ReadCold,
    /// Reads the records back from the page cache.
    ReadWarm,
    /// Closed loop of transactions, over twice the profile's `timed_s`.
    Transactions,
    /// Compacts the records after they have been written.
    Compaction,
    /// Drains a backlog through a share group, for at most the profile's `timed_s`.
    Queue,
}

impl Kind {
    /// Returns the value of the CSV column `load_mode`.
    pub fn load_mode(self) -> LoadMode {
        match self {
            Kind::Burst
            | Kind::Sustained
            | Kind::Saturation
            | Kind::Timed
            | Kind::Transactions
            | Kind::Compaction
            | Kind::Queue => LoadMode::Closed,
            Kind::Failover => LoadMode::Open,
            Kind::Tail | Kind::Backlog => LoadMode::Tail,
            Kind::ReadCold | Kind::ReadWarm => LoadMode::Read,
        }
    }

    /// Returns true if the records are offered at a fixed rate.
    pub fn has_rate(self) -> bool {
        matches!(self.load_mode(), LoadMode::Open | LoadMode::Tail)
    }
}

/// One combination of a workload's parameters.
#[derive(Debug, Clone, PartialEq)]
pub struct Case {
    pub kind: Kind,
    /// Number of concurrent producers.
    pub producers: u32,
    pub topics: u32,
    pub record_bytes: RecordBytes,
    pub durability: Durability,
    /// Maximum unacknowledged bytes per producer. `None` means one record.
    pub window_bytes: Option<u64>,
    /// Offered rate over all producers.
    pub rate_per_s: Option<f64>,
    /// Restricts the case to these systems. Empty means all.
    pub systems: Vec<String>,
    /// Number of server processes.
    pub nodes: u32,
    /// Partitions per topic.
    pub partitions: u32,
    /// Number of consumer groups.
    pub groups: u32,
    /// Whether clients use TLS and log in.
    pub has_tls: bool,
    /// Whether the broker has tiered storage, and the backlog is read from its bucket.
    pub has_bucket: bool,
    /// Whether every fsync of the broker is delayed.
    pub has_slow_fsync: bool,
    /// Overrides the size limit of the producers' batches.
    pub batch_bytes: Option<u32>,
    /// Bytes to keep per partition. Set by the plan, because it depends on the machine.
    pub retention_bytes: Option<u64>,
    /// Volume of the backlog, if there is one. Set by the plan.
    pub backlog_bytes: u64,
    /// For a compaction case, [`Case::fit_compaction`] sets the number of records.
    pub usage: Usage,
}

impl Case {
    /// Returns the number of partition replicas.
    pub fn replicas(&self) -> u64 {
        u64::from(self.topics * self.partitions * self.nodes.min(3))
    }

    /// Returns true for `typical` and its relatives, whose keyed topic has lz4 and retention.
    pub fn is_typical(&self) -> bool {
        self.partitions > 1 && self.usage == Usage::Plain
    }

    /// Returns the number of segments that retention keeps: eight, which is Walrus's default. A short round at a fixed
    /// rate keeps two, because filling eight would take longer than the round.
    pub fn retained_segments(&self) -> u64 {
        if self.kind == Kind::Tail { 2 } else { 8 }
    }

    /// Returns a part of the retention, or of the volume that is compacted. All brokers must roll over alike.
    pub fn segment_bytes(&self) -> Option<u64> {
        let compacted = self.compacted_stored_bytes().map(|bytes| bytes / COMPACTED_SEGMENTS);
        self.retention_bytes.map(|bytes| bytes / self.retained_segments()).or(compacted)
    }

    /// Makes a compaction case compact at most `bytes_max`. Other cases do not change.
    pub fn fit_compaction(&mut self, bytes_max: u64) {
        let record_bytes = self.keyed_record_bytes();
        if let Usage::Compaction { records, .. } = &mut self.usage {
            *records = bytes_max.min(COMPACTED_BYTES_MAX) / record_bytes;
        }
    }

    /// Limits the backlog of a queue case to `bytes_max`. Other cases do not change.
    pub fn fit_queue(&mut self, bytes_max: u64) {
        if let Usage::Queue(queue) = &mut self.usage {
            queue.records = queue.records.min(bytes_max / self.record_bytes.max as u64);
        }
    }

    pub fn queue(&self) -> Option<Queue> {
        if let Usage::Queue(queue) = self.usage { Some(queue) } else { None }
    }

    /// Returns the number of records that are compacted, and the bytes of their keys and values.
    pub fn compacted(&self) -> Option<(u64, u64)> {
        let Usage::Compaction { records, .. } = self.usage else { return None };
        Some((records, records * self.keyed_record_bytes()))
    }

    /// Returns the least space that the records that are compacted take on the disk, in bytes.
    pub fn compacted_stored_bytes(&self) -> Option<u64> {
        let (_, bytes) = self.compacted()?;
        Some(if self.has_zstd() { bytes / JSON_COMPRESSION_RATIO_MAX } else { bytes })
    }

    fn has_zstd(&self) -> bool {
        matches!(self.usage, Usage::Compaction { has_zstd: true, .. })
    }

    /// Returns the bytes of the values that a compaction case writes. No broker compacts its open segment, so the
    /// records that are compacted are followed by more than a segment of others.
    pub fn compaction_payload_bytes(&self) -> Option<u64> {
        let (records, _) = self.compacted()?;
        Some((records + records / COMPACTED_SEGMENTS * 5 / 4) * self.record_bytes.max as u64)
    }

    fn keyed_record_bytes(&self) -> u64 {
        (KEY_BYTES + self.record_bytes.max) as u64
    }

    /// Returns the disk space that a run with retention is planned to use.
    pub fn disk_bytes_max(&self) -> Option<u64> {
        Some((self.retention_bytes? + self.segment_bytes()?) * self.replicas() + DELETION_DELAY_BYTES)
    }

    /// Returns the mean size of a record after compression, without any framing.
    pub fn stored_record_bytes(&self) -> f64 {
        self.record_bytes.mean() / if self.is_typical() { COMPRESSION_RATIO as f64 } else { 1.0 }
    }

    /// Returns the number of records that retention must keep in a partition. Brokers count their framing as retained
    /// bytes, and it weighs more at a fixed rate, where a batch may hold a single record.
    pub fn kept_min(&self) -> Option<u64> {
        let framing_bytes = if self.kind.has_rate() { 160.0 } else { 48.0 };
        Some((self.retention_bytes? as f64 / (self.stored_record_bytes() + framing_bytes)) as u64)
    }

    /// Returns the seconds in which a trickle reaches every partition once, or 0 for any other case. That time is not
    /// measured, because a partition is quiet only after its first record.
    pub fn first_lap_s(&self) -> f64 {
        let rate = self.rate_per_s.filter(|_| self.usage == Usage::Sparse && self.producers == 1);
        rate.map_or(0.0, |rate| f64::from(self.topics * self.partitions) / rate)
    }

    /// Returns a short key that is unique within the workload. It is part of the run id.
    pub fn key(&self) -> String {
        let kind = match (self.kind, self.usage) {
            (Kind::ReadCold, _) => "cold",
            (Kind::ReadWarm, _) => "warm",
            (Kind::Tail, _) => "tail",
            (_, Usage::Transactions { ids: 2.. }) => ALTERNATING,
            (_, Usage::Compaction { has_zstd: true, .. }) => ZSTD,
            (_, Usage::Compressed(codec)) => codec.name(),
            (_, Usage::Queue(queue)) => &format!("w{}-poll{}", queue.workers, queue.poll_records),
            _ => "",
        };
        let one = if self.window_bytes.is_none() { "one" } else { "" };
        let load = self.rate_per_s.map_or_else(|| one.to_owned(), |rate| format!("{rate}ps"));
        let size = format!("p{}-t{}-b{}", self.producers, self.topics, self.record_bytes.max);
        let nodes = if self.nodes > 1 { format!("n{}", self.nodes) } else { String::new() };
        [size, nodes, kind.to_owned(), load].into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("-")
    }

    /// Returns the durability and whether only one record is in flight. Cases with equal keys share their `raw`
    /// settings.
    pub fn ceiling_key(&self) -> (Durability, bool) {
        (self.durability, self.window_bytes.is_none())
    }

    /// Returns the value of the CSV column `in_flight`.
    pub fn in_flight(&self) -> String {
        // An open loop has no window, only a memory limit.
        let bound = self.rate_per_s.map(|_| OPEN_LOOP_BYTES_MAX).or(self.window_bytes);
        bound.map_or_else(|| "1".to_owned(), format_in_flight)
    }
}

/// A named list of cases.
#[derive(Debug, Clone, PartialEq)]
pub struct Workload {
    /// Name as in the CSV.
    pub name: String,
    /// A one-line description.
    pub about: String,
    pub cases: Vec<Case>,
}

/// An error while loading a workload.
#[derive(Debug, thiserror::Error)]
pub enum WorkloadError {
    #[error("unknown workload `{0}`; choose one of {1}")]
    Unknown(String, String),
    /// The workload's definition is invalid.
    #[error("workload {0}: {1}")]
    Bad(String, String),
}

/// Returns the names of all workloads.
pub fn names() -> impl Iterator<Item = &'static str> {
    TEXTS.iter().map(|(name, _)| *name)
}

/// Loads the workload `name`. A non-empty `rates_per_s` overrides its rates.
pub fn find(name: &str, rates_per_s: &[f64]) -> Result<Workload, WorkloadError> {
    let (_, text) = TEXTS
        .iter()
        .find(|(known, _)| *known == name)
        .ok_or_else(|| WorkloadError::Unknown(name.to_owned(), names().collect::<Vec<_>>().join(", ")))?;
    parse(name, text, rates_per_s).map_err(|why| WorkloadError::Bad(name.to_owned(), why))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    about: String,
    case: Vec<Cases>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(clippy::struct_excessive_bools)] // They are the keys of the file.
struct Cases {
    kind: Kind,
    producers: Vec<u32>,
    topics: Vec<u32>,
    record_bytes: Vec<RecordBytes>,
    #[serde(rename = "tier", default = "page_cache")]
    durability: Durability,
    #[serde(default = "window")]
    in_flight: Vec<String>,
    #[serde(default)]
    rates_per_s: Vec<f64>,
    #[serde(default)]
    systems: Vec<String>,
    #[serde(default = "one")]
    nodes: u32,
    #[serde(default = "one")]
    partitions: u32,
    #[serde(default)]
    groups: u32,
    #[serde(default)]
    tls: bool,
    #[serde(default)]
    tiered: bool,
    #[serde(default)]
    slow_fsync: bool,
    batch_bytes: Option<u32>,
    #[serde(default = "one")]
    transactional_ids: u32,
    #[serde(default)]
    zstd: bool,
    #[serde(default)]
    codecs: Vec<Codec>,
    #[serde(default)]
    sparse: bool,
    #[serde(default)]
    offset_commits: bool,
    #[serde(default)]
    queues: Vec<Queue>,
}

fn page_cache() -> Durability {
    Durability::PageCache
}

fn window() -> Vec<String> {
    vec!["4MiB".into()]
}

fn one() -> u32 {
    1
}

fn parse(name: &str, text: &str, rates_per_s: &[f64]) -> Result<Workload, String> {
    let file: File = toml::from_str(text).map_err(|error| error.to_string())?;
    let mut cases = Vec::new();
    for list in &file.case {
        for usage in list.usages() {
            list.expand(usage, rates_per_s, &mut cases)?;
        }
    }
    Ok(Workload { name: name.to_owned(), about: file.about, cases })
}

impl Cases {
    fn usages(&self) -> Vec<Usage> {
        match self.kind {
            Kind::Transactions => vec![Usage::Transactions { ids: self.transactional_ids }],
            Kind::Compaction => vec![Usage::Compaction { records: 0, has_zstd: self.zstd }],
            Kind::Queue => self.queues.iter().copied().map(Usage::Queue).collect(),
            _ if self.offset_commits => vec![Usage::OffsetCommits],
            _ if self.sparse => vec![Usage::Sparse],
            _ if self.codecs.is_empty() => vec![Usage::Plain],
            _ => self.codecs.iter().copied().map(Usage::Compressed).collect(),
        }
    }

    fn expand(&self, usage: Usage, rates_per_s: &[f64], cases: &mut Vec<Case>) -> Result<(), String> {
        let own = if rates_per_s.is_empty() { &self.rates_per_s[..] } else { rates_per_s };
        let rates: Vec<Option<f64>> =
            if self.kind.has_rate() { own.iter().copied().map(Some).collect() } else { vec![None] };
        for &producers in &self.producers {
            for &topics in &self.topics {
                for &record_bytes in &self.record_bytes {
                    for in_flight in &self.in_flight {
                        for &rate_per_s in &rates {
                            cases.push(Case {
                                kind: self.kind,
                                producers,
                                topics,
                                record_bytes,
                                durability: self.durability,
                                window_bytes: parse_in_flight(in_flight)?,
                                rate_per_s,
                                systems: self.systems.clone(),
                                nodes: self.nodes,
                                partitions: self.partitions,
                                groups: self.groups,
                                has_tls: self.tls,
                                has_bucket: self.tiered,
                                has_slow_fsync: self.slow_fsync,
                                batch_bytes: self.batch_bytes,
                                retention_bytes: None,
                                backlog_bytes: 0,
                                usage,
                            });
                        }
                    }
                }
            }
        }
        Ok(())
    }
}

const UNITS: [(&str, u64); 2] = [("MiB", 1 << 20), ("KiB", 1 << 10)];

/// Parses an `in_flight` value: a size such as `4MiB`, or `1` (one record), which yields `None`.
fn parse_in_flight(text: &str) -> Result<Option<u64>, String> {
    if text == "1" {
        return Ok(None);
    }
    UNITS
        .iter()
        .find_map(|(unit, bytes)| text.strip_suffix(unit)?.parse::<u64>().ok().map(|n| Some(n * bytes)))
        .ok_or_else(|| format!("invalid in_flight `{text}`; use `1`, `<n>KiB` or `<n>MiB`"))
}

fn format_in_flight(bytes: u64) -> String {
    UNITS
        .iter()
        .find(|(_, unit)| bytes.is_multiple_of(*unit))
        .map_or_else(|| format!("{bytes}B"), |(name, unit)| format!("{}{name}", bytes / unit))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn every_workload_parses_and_its_cases_have_different_keys() {
        for name in names() {
            let workload = find(name, &[]).unwrap();
            let keys: HashSet<String> = workload.cases.iter().map(Case::key).collect();
            assert_eq!(keys.len(), workload.cases.len(), "{name}");
            assert!(workload.cases.iter().all(|case| case.record_bytes.min >= 16));
        }
        assert!(find("wirtes", &[]).unwrap_err().to_string().contains("writes-burst"));
    }
}
