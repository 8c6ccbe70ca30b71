//! A case: one load, described by independent parameters.
//!
//! The fields of [`Case`] are both the keys of a [workload file](crate::plan::workload) and columns of `summary.csv`. A
//! parameter never switches another one on; [`Case::check`] refuses those that contradict each other.

use serde::{Deserialize, Serialize};
use walrus_drivers::{Assignor, Codec, Durability, KEY_BYTES, Queue, Usage};
use walrus_worker::record::{Body, RecordBytes};

/// Disk space for segments that are due for deletion. Kafka takes two seconds to delete one, or longer under load.
const DELETION_DELAY_BYTES: u64 = 8_000_000_000;
/// The number of segments that the compacted records must fill.
const COMPACTED_SEGMENTS: u64 = 16;
/// With this many partitions per topic, opening them takes longer than reading them.
const MANY_PARTITIONS: u32 = 100;

/// What a case measures and when it ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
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
    /// Returns true if the records are offered at a fixed rate.
    pub fn has_rate(self) -> bool {
        self == Kind::Failover || self.is_end_to_end()
    }

    /// Returns true if latency is measured at consumers, and not at the acknowledgement.
    pub fn is_end_to_end(self) -> bool {
        matches!(self, Kind::Tail | Kind::Backlog)
    }

    /// Returns true if only the reading of the records is measured.
    pub fn is_read(self) -> bool {
        matches!(self, Kind::ReadCold | Kind::ReadWarm)
    }
}

/// The keys of the records. A key has [`KEY_BYTES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Keys {
    /// The record's header is its key, and counts towards its size.
    Unique,
    /// Each key is written about ten times. It precedes the record, and does not count towards its size.
    Repeated,
}

/// One combination of a workload's parameters. A client's parameter that is `None` keeps its value from the settings.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent parameters")]
pub struct Case {
    pub kind: Kind,

    /// Record sizes are distributed uniformly between both ends.
    pub record_bytes_min: usize,
    pub record_bytes_max: usize,
    pub body: Body,
    pub keys: Option<Keys>,

    pub topics: u32,
    /// Partitions per topic.
    pub partitions: u32,
    pub durability: Durability,
    pub replicas: u32,
    pub segment_bytes: Option<u64>,
    /// Bytes to keep per partition. The plan shrinks it and the segments alike if the profile allows less.
    pub retention_bytes: Option<u64>,
    /// Whether the plan enlarges the retention and the segments until the kernel cannot keep all retained data dirty.
    pub outgrow_cache: bool,

    pub producers: u32,
    /// Offered records per second over all producers.
    pub rate_per_s: Option<u64>,
    /// Maximum unacknowledged bytes per producer in a closed loop. With 0, a producer waits for each record.
    pub window_bytes: u64,
    /// Whether producers start from the system's `producer.*` settings, and not from the client's defaults.
    pub system_producer: bool,
    /// Whether systems use their `[latency]` settings.
    pub latency_settings: bool,
    pub codec: Option<Codec>,
    pub idempotent: Option<bool>,
    pub linger_ms: Option<u32>,
    /// The size limit of a batch, before compression.
    pub batch_bytes: Option<u32>,
    /// Produce requests that may be in flight on a connection.
    pub requests_in_flight: Option<u32>,
    /// Whether the producers' sockets have `TCP_NODELAY`.
    pub no_delay: Option<bool>,
    /// The transactional ids that each producer uses in turn.
    pub transactional_ids: Option<u32>,
    /// Whether each producer commits an offset after each record.
    pub offset_commits: bool,

    /// Consumer groups that follow the writes.
    pub groups: u32,
    pub assignor: Option<Assignor>,
    /// Members of the share group.
    pub workers: Option<u32>,
    /// Records that each of them asks for at a time.
    pub poll_records: Option<u32>,

    /// Number of server processes.
    pub nodes: u32,
    /// Whether clients use TLS and log in.
    pub tls: bool,
    /// Whether the broker has tiered storage, and the backlog is read from its bucket.
    pub tiered: bool,
    /// Whether every fsync of the broker is delayed.
    pub slow_fsync: bool,

    /// The volume that is written or read, as a percentage of the profile's burst.
    pub volume_pct: u32,
    /// Records that are written first, and then drained or compacted. The plan shrinks them and the segments alike if
    /// they exceed a burst.
    pub backlog_records: Option<u64>,
    /// Whether each producer writes to every partition once before the clock starts.
    pub prime_partitions: bool,
    /// Seconds at the start of an open loop that are not measured, in addition to the profile's.
    pub extra_warmup_s: u32,

    /// Whether the report charts the broker's CPU time, even if it is not a loss.
    pub chart_cpu: bool,
    /// The same for peak memory.
    pub chart_memory: bool,
}

impl Default for Case {
    fn default() -> Case {
        Case {
            kind: Kind::Burst,

            record_bytes_min: 500,
            record_bytes_max: 1024,
            body: Body::Random,
            keys: None,

            topics: 1,
            partitions: 1,
            durability: Durability::PageCache,
            replicas: 1,
            segment_bytes: None,
            retention_bytes: None,
            outgrow_cache: false,

            producers: 1,
            rate_per_s: None,
            window_bytes: 4 << 20,
            system_producer: true,
            latency_settings: false,
            codec: None,
            idempotent: None,
            linger_ms: None,
            batch_bytes: None,
            requests_in_flight: None,
            no_delay: None,
            transactional_ids: None,
            offset_commits: false,

            groups: 0,
            assignor: None,
            workers: None,
            poll_records: None,

            nodes: 1,
            tls: false,
            tiered: false,
            slow_fsync: false,

            volume_pct: 100,
            backlog_records: None,
            prime_partitions: false,
            extra_warmup_s: 0,

            chart_cpu: false,
            chart_memory: false,
        }
    }
}

impl Case {
    /// Fails if a parameter is missing, contradicts another, or would have no effect.
    pub fn check(&self) -> Result<(), String> {
        let kind = self.kind;
        let is_queue = kind == Kind::Queue;
        let is_compaction = kind == Kind::Compaction;
        let of_kind = [
            ("rate_per_s", self.rate_per_s.is_some(), kind.has_rate()),
            ("transactional_ids", self.transactional_ids.is_some(), kind == Kind::Transactions),
            ("workers", self.workers.is_some(), is_queue),
            ("poll_records", self.poll_records.is_some(), is_queue),
            ("backlog_records", self.backlog_records.is_some(), is_queue || is_compaction),
            ("keys = \"repeated\"", self.keys == Some(Keys::Repeated), is_compaction),
        ];
        if let Some((key, is_set, _)) = of_kind.into_iter().find(|(_, is_set, is_needed)| is_set != is_needed) {
            return Err(format!("this kind of case {} `{key}`", if is_set { "cannot have" } else { "needs" }));
        }

        let has_volume = kind == Kind::Burst || kind.is_read();
        let needs_segments = is_compaction || self.retention_bytes.is_some();
        let lingers = self.linger_ms.is_some_and(|ms| ms > 0);
        let counts = [self.producers, self.topics, self.partitions];
        let contradictions = [
            (counts.contains(&0), "`producers`, `topics` and `partitions` must be at least 1"),
            (is_compaction && counts != [1; 3], "compaction needs one producer, one topic and one partition"),
            (
                self.latency_settings && self.durability == Durability::Synced,
                "`latency_settings` replaces the settings that make a system `synced`",
            ),
            (!(1..=self.nodes).contains(&self.replicas), "`replicas` must be between 1 and `nodes`"),
            (
                !(KEY_BYTES..=self.record_bytes_max).contains(&self.record_bytes_min),
                "`record_bytes_min` must be between 16 and `record_bytes_max`",
            ),
            (needs_segments && self.segment_bytes.is_none(), "retention and compaction need `segment_bytes`"),
            (self.outgrow_cache && self.retention_bytes.is_none(), "`outgrow_cache` needs `retention_bytes`"),
            (lingers && self.is_one_in_flight(), "`linger_ms` needs `window_bytes` above 0"),
            (self.offset_commits && !self.is_one_in_flight(), "`offset_commits` needs `window_bytes = 0`"),
            (self.offset_commits && kind != Kind::Timed, "`offset_commits` needs the kind `timed`"),
            (self.assignor.is_some() && self.groups == 0, "`assignor` needs `groups`"),
            (self.tiered && kind != Kind::Backlog, "`tiered` needs the kind `backlog`"),
            (self.volume_pct != 100 && !has_volume, "`volume_pct` needs a burst or a read"),
            (self.extra_warmup_s > 0 && !kind.has_rate(), "`extra_warmup_s` needs `rate_per_s`"),
        ];
        contradictions.into_iter().find(|(applies, _)| *applies).map_or(Ok(()), |(_, why)| Err(why.to_owned()))
    }

    pub fn record_bytes(&self) -> RecordBytes {
        RecordBytes { min: self.record_bytes_min, max: self.record_bytes_max }
    }

    /// Returns the size of the largest record with its key.
    pub fn keyed_record_bytes(&self) -> u64 {
        let key_bytes = if self.keys == Some(Keys::Repeated) { KEY_BYTES } else { 0 };
        (key_bytes + self.record_bytes_max) as u64
    }

    /// Returns the mean size of a record after compression, without any framing.
    pub fn stored_record_bytes(&self) -> f64 {
        self.record_bytes().mean() / self.body.compression_ratio(self.codec) as f64
    }

    /// Returns the number of replicas of all partitions together.
    pub fn partition_replicas(&self) -> u64 {
        u64::from(self.topics * self.partitions * self.replicas)
    }

    pub fn has_many_partitions(&self) -> bool {
        self.partitions >= MANY_PARTITIONS
    }

    pub fn is_one_in_flight(&self) -> bool {
        self.window_bytes == 0
    }

    /// Returns the producer's parameters as a Kafka client's settings.
    pub fn producer_settings(&self) -> toml::Table {
        let settings: [(&str, Option<toml::Value>); 5] = [
            ("enable.idempotence", self.idempotent.map(Into::into)),
            ("linger.ms", self.linger_ms.map(Into::into)),
            ("batch.size", self.batch_bytes.map(Into::into)),
            ("max.in.flight.requests.per.connection", self.requests_in_flight.map(Into::into)),
            ("socket.nagle.disable", self.no_delay.map(Into::into)),
        ];
        settings.into_iter().filter_map(|(name, value)| Some((format!("producer.{name}"), value?))).collect()
    }

    /// Returns true if only a system with Kafka's protocol can run the case.
    pub fn needs_kafka_protocol(&self) -> bool {
        self.partitions > 1
            || self.keys.is_some()
            || self.codec.is_some()
            || self.groups > 0
            || self.usage() != Usage::Plain
            || !self.producer_settings().is_empty()
    }

    /// Returns the feature of the Kafka protocol that the case measures.
    pub fn usage(&self) -> Usage {
        let records = self.backlog_records.unwrap_or(0);
        match self.kind {
            Kind::Transactions => Usage::Transactions { ids: self.transactional_ids.unwrap_or(1) },
            Kind::Compaction => Usage::Compaction { records },
            _ if self.offset_commits => Usage::OffsetCommits,
            _ => match self.workers.zip(self.poll_records) {
                Some((workers, poll_records)) => Usage::Queue(Queue { workers, poll_records, records }),
                None => Usage::Plain,
            },
        }
    }

    /// Returns the least space that the records that are compacted take on the disk, in bytes.
    pub fn compacted_stored_bytes(&self) -> Option<u64> {
        self.segment_bytes.filter(|_| self.kind == Kind::Compaction).map(|bytes| bytes * COMPACTED_SEGMENTS)
    }

    /// Returns the bytes of the values that a compaction case writes. No broker compacts its open segment, so the
    /// records that are compacted are followed by more than a segment of others.
    pub fn compaction_payload_bytes(&self) -> Option<u64> {
        let records = self.backlog_records?;
        Some((records + records / COMPACTED_SEGMENTS * 5 / 4) * self.record_bytes_max as u64)
    }

    /// Returns the disk space that a run with retention is planned to use.
    pub fn disk_bytes_max(&self) -> Option<u64> {
        Some((self.retention_bytes? + self.segment_bytes?) * self.partition_replicas() + DELETION_DELAY_BYTES)
    }

    /// Returns the number of records that retention must keep in a partition. Brokers count their framing as retained
    /// bytes, and it weighs more at a fixed rate, where a batch may hold a single record.
    pub fn kept_min(&self) -> Option<u64> {
        let framing_bytes = if self.kind.has_rate() { 160.0 } else { 48.0 };
        Some((self.retention_bytes? as f64 / (self.stored_record_bytes() + framing_bytes)) as u64)
    }

    /// Returns a short name that tells the cases of a workload apart. It is part of the run id.
    pub fn key(&self) -> String {
        let kind = match self.kind {
            Kind::ReadCold => Some("cold"),
            Kind::ReadWarm => Some("warm"),
            Kind::Tail => Some("tail"),
            _ => None,
        };
        let parts = [
            Some(format!("p{}-t{}-b{}", self.producers, self.topics, self.record_bytes_max)),
            (self.nodes > 1).then(|| format!("n{}", self.nodes)),
            kind.map(str::to_owned),
            self.codec.map(|codec| codec.name().to_owned()),
            self.transactional_ids.map(|ids| format!("ids{ids}")),
            self.workers.zip(self.poll_records).map(|(workers, records)| format!("w{workers}-poll{records}")),
            self.rate_per_s.map(|rate| format!("{rate}ps")),
            self.is_one_in_flight().then(|| "one".to_owned()),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join("-")
    }

    /// Returns the durability and whether only one record is in flight. Cases with equal keys share their `raw`
    /// settings.
    pub fn ceiling_key(&self) -> (Durability, bool) {
        (self.durability, self.is_one_in_flight())
    }
}
