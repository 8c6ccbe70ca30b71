//! A case: one load, described by independent parameters.
//!
//! The fields of [`Case`] are columns of `summary.csv`, and [`super::parameters`] makes them the keys of a workload file.
//! A parameter never switches another one on; the plan refuses those that contradict each other.

use std::hash::{Hash, Hasher};

use serde::{Deserialize, Serialize};
use walrus_drivers::{Assignor, Codec, DEFAULT_SEGMENT_BYTES, Durability, KEY_BYTES, KeySkew, Queue, Usage};
use walrus_worker::record::{Body, RecordBytes};

use super::events::Events;
pub use super::kind::Kind;
use super::zones::{RoundTrips, Zone};

/// Disk space for segments that are due for deletion. Kafka takes two seconds to delete one, or longer under load.
const DELETION_DELAY_BYTES: u64 = 8_000_000_000;
/// The number of segments that the compacted records must fill.
const COMPACTED_SEGMENTS: u64 = 16;
/// With this many partitions, opening them takes longer than reading them.
const MANY_PARTITIONS: u64 = 100;
/// Beyond this share of zeros, a record's header and the framing decide how far a batch shrinks.
pub const COMPRESSIBLE_PCT_MAX: u32 = 90;

/// The keys of the records. A key has [`KEY_BYTES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Keys {
    /// The record's header is its key, and counts towards its size.
    Unique,
    /// Each key is written about ten times. It precedes the record, and does not count towards its size.
    Repeated,
    /// Like `Unique`, but the partitions get the shares that hashing this many keys gives them.
    #[serde(untagged)]
    Count(u32),
}

/// What the records contain after their header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Content {
    Random,
    Json,
}

/// A question about the design of Walrus, which the report answers from the cases that name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Question {
    Balance,
    Cost,
    Raft,
    Leases,
    IoUring,
    Distance,
}

/// A number with a fraction that can be part of a key.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Decimal(pub f64);

impl PartialEq for Decimal {
    fn eq(&self, other: &Decimal) -> bool {
        self.0.to_bits() == other.0.to_bits()
    }
}

impl Eq for Decimal {}

impl Hash for Decimal {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.to_bits().hash(state);
    }
}

/// One combination of a workload's parameters. A client's parameter that is `None` keeps its value from the settings.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent parameters")]
pub struct Case {
    /// The name in the report, and a sentence that explains the case.
    pub title: String,
    pub about: String,
    /// The keys that tell the case from others with its title, with spaces between them.
    pub varies: String,
    pub kind: Kind,
    /// The measured seconds of a round, instead of the profile's. For a burst, it is the time limit.
    pub round_s: Option<Decimal>,

    /// Record sizes are distributed uniformly between both ends.
    pub record_bytes_min: usize,
    pub record_bytes_max: usize,
    pub body: Content,
    /// The percentage of a random body that consists of zeros.
    pub compressible_pct: u32,
    pub keys: Option<Keys>,
    /// The exponent of Zipf's law for the popularity of a number of keys.
    pub key_skew: Decimal,
    /// Each partition passes its share of the skew to the next one after this many records of its topic.
    pub skew_shift_records: Option<u64>,
    /// A producer stays with a partition for this many bytes after compression.
    #[serde(default)]
    pub sticky_bytes: Option<u32>,

    pub topics: u32,
    /// Partitions per topic.
    pub partitions: u32,
    pub durability: Durability,
    pub replicas: u32,
    pub segment_bytes: Option<u64>,
    /// Bytes to keep per partition. If a round fills it, the plan shrinks it and the segments to what the profile allows.
    pub retention_bytes: Option<u64>,
    /// Whether the producers fill the retention before an open loop.
    pub fill_retention: bool,
    /// Whether the plan enlarges the retention and the segments until the kernel cannot keep all retained data dirty.
    pub outgrow_cache: bool,

    pub producers: u32,
    /// Offered records per second over all producers.
    pub rate_per_s: Option<u64>,
    /// Whether the rate is a step of a search for the highest one that each row holds.
    #[serde(default)]
    pub search_rate: bool,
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
    /// Members of each group.
    pub members: u32,
    pub assignor: Option<Assignor>,
    /// Whether the members commit after each poll that returned records, instead of every second.
    #[serde(default)]
    pub commit_each_poll: bool,
    /// The payload bytes by which each group falls behind before it catches up.
    #[serde(default)]
    pub lag_bytes: Option<u64>,
    /// Members of the share group.
    pub workers: Option<u32>,
    /// Records that each of them asks for at a time.
    pub poll_records: Option<u32>,

    /// Number of server processes.
    pub nodes: u32,
    /// Gives each node a disk of its own with this write speed.
    pub disk_bytes_per_s: Option<u64>,
    /// The size of each such disk.
    pub disk_bytes: Option<u64>,
    /// Gives each node a link of its own with this speed in each direction.
    pub link_bytes_per_s: Option<u64>,
    /// Limits the memory of each node, including its page cache.
    pub memory_bytes: Option<u64>,
    /// The number of zones, which the nodes take in turn.
    pub zones: Option<u32>,
    /// The round trip between any two zones that `round_trips` does not name.
    pub round_trip_ms: Option<Decimal>,
    pub round_trips: Option<RoundTrips>,
    /// The speed from each zone to each other one, and the percentage of packets that are lost on the way.
    pub zone_bytes_per_s: Option<u64>,
    pub zone_loss_pct: Option<Decimal>,
    /// The zone of all clients, if it is not the first.
    pub client_zone: Option<Zone>,
    /// The zone in which leaders are preferred.
    pub leader_zone: Option<Zone>,
    /// The price of 10^9 bytes between zones, in any currency.
    pub price_per_gb: Option<Decimal>,
    pub events: Option<Events>,
    /// Whether the controller has no replica of the only partition.
    #[serde(default)]
    pub dedicated_controller: bool,
    /// Whether clients use TLS and log in.
    pub tls: bool,
    /// Whether the broker has tiered storage, and the backlog is read from its bucket.
    pub tiered: bool,
    /// Whether every fsync of the broker is delayed.
    pub slow_fsync: bool,
    /// Further settings of clients and servers as a JSON object, or nothing. See [`Case::settings`].
    pub settings: String,

    /// The volume that is written or read, as a percentage of the profile's burst.
    pub volume_pct: u32,
    /// Records that are written first, and then drained or compacted. The plan shrinks them and the segments alike if
    /// they exceed a burst.
    pub backlog_records: Option<u64>,
    /// Whether each producer writes to every partition once before the clock starts.
    pub prime_partitions: bool,
    /// Seconds at the start of a `timed`, `capacity` or `idle` case that are not measured. An open loop adds them to the profile's.
    pub extra_warmup_s: u32,
    /// Whether all records are then read over the nodes' own links, and that is timed.
    #[serde(default)]
    pub read_back: bool,

    /// The p99 up to which a system holds a rate of a sweep.
    pub p99_max_ms: u32,
    /// Whether the report charts the broker's CPU time, even if it is not a loss.
    pub chart_cpu: bool,
    /// The same for peak memory.
    pub chart_memory: bool,
    pub question: Option<Question>,
}

impl Default for Case {
    fn default() -> Case {
        Case {
            title: String::new(),
            about: String::new(),
            varies: String::new(),
            kind: Kind::Burst,
            round_s: None,

            record_bytes_min: 500,
            record_bytes_max: 1024,
            body: Content::Random,
            compressible_pct: 0,
            keys: None,
            key_skew: Decimal(0.0),
            skew_shift_records: None,
            sticky_bytes: None,

            topics: 1,
            partitions: 1,
            durability: Durability::PageCache,
            replicas: 1,
            segment_bytes: None,
            retention_bytes: None,
            fill_retention: false,
            outgrow_cache: false,

            producers: 1,
            rate_per_s: None,
            search_rate: false,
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
            members: 1,
            assignor: None,
            commit_each_poll: false,
            lag_bytes: None,
            workers: None,
            poll_records: None,

            nodes: 1,
            disk_bytes_per_s: None,
            disk_bytes: None,
            link_bytes_per_s: None,
            memory_bytes: None,
            zones: None,
            round_trip_ms: None,
            round_trips: None,
            zone_bytes_per_s: None,
            zone_loss_pct: None,
            client_zone: None,
            leader_zone: None,
            price_per_gb: None,
            events: None,
            dedicated_controller: false,
            tls: false,
            tiered: false,
            slow_fsync: false,
            settings: String::new(),

            volume_pct: 100,
            backlog_records: None,
            prime_partitions: false,
            extra_warmup_s: 0,
            read_back: false,

            p99_max_ms: 50,
            chart_cpu: false,
            chart_memory: false,
            question: None,
        }
    }
}

impl Case {
    pub fn record_bytes(&self) -> RecordBytes {
        RecordBytes { min: self.record_bytes_min, max: self.record_bytes_max }
    }

    pub fn body(&self) -> Body {
        match self.body {
            Content::Json => Body::Json,
            Content::Random if self.compressible_pct == 0 && self.codec.is_none() => Body::Random,
            Content::Random => Body::Padded { zeros_pct: self.compressible_pct },
        }
    }

    pub fn key_skew(&self) -> Option<KeySkew> {
        let Some(Keys::Count(keys)) = self.keys else { return None };
        let sharing = u64::from(self.producers.div_ceil(self.topics));
        let shift_records = self.skew_shift_records.map(|records| records.div_ceil(sharing));
        Some(KeySkew { keys, exponent: self.key_skew.0, shift_records })
    }

    /// Returns the number of records for which a producer stays with a partition, if it does.
    pub fn sticky_records(&self) -> Option<u64> {
        Some((f64::from(self.sticky_bytes?) / self.stored_record_bytes()).ceil() as u64)
    }

    /// Returns the seconds in which the offered rate builds up the lag, if the case has one.
    pub fn lag_s(&self) -> Option<f64> {
        Some(self.lag_bytes? as f64 / self.record_bytes().mean() / self.rate_per_s? as f64)
    }

    /// Returns true if every batch is certain to shrink. librdkafka sends one that would not without its codec.
    pub fn has_compressible_batches(&self) -> bool {
        let has_full_batches = !self.kind.has_rate() && !self.is_one_in_flight() && self.linger_ms != Some(0);
        has_full_batches && (self.body == Content::Json || self.compressible_pct >= 10)
    }

    /// Returns the size of the largest record with its key.
    pub fn keyed_record_bytes(&self) -> u64 {
        let key_bytes = if self.keys == Some(Keys::Repeated) { KEY_BYTES } else { 0 };
        (key_bytes + self.record_bytes_max) as u64
    }

    /// Returns the size of the largest batch that the case itself asks for.
    pub fn largest_batch_bytes(&self) -> u64 {
        self.keyed_record_bytes().max(self.batch_bytes.unwrap_or(0).into())
    }

    /// Returns the mean size of a record after compression, without any framing.
    pub fn stored_record_bytes(&self) -> f64 {
        self.record_bytes().mean() / self.body().compression_ratio(self.codec)
    }

    /// Returns the number of partitions of all topics together.
    pub fn all_partitions(&self) -> u64 {
        u64::from(self.topics) * u64::from(self.partitions)
    }

    /// Returns the number of replicas of all partitions together.
    pub fn partition_replicas(&self) -> u64 {
        self.all_partitions() * u64::from(self.replicas)
    }

    pub fn has_many_partitions(&self) -> bool {
        self.all_partitions() >= MANY_PARTITIONS
    }

    /// Returns the number of consumers that follow the writes.
    pub fn consumers(&self) -> u64 {
        match self.groups {
            0 if self.kind.is_end_to_end() => self.all_partitions(),
            groups => u64::from(groups) * u64::from(self.members),
        }
    }

    /// Returns the retention of a partition, if every round fills it.
    pub fn filled_bytes(&self) -> Option<u64> {
        self.retention_bytes.filter(|_| self.kind.has_ramp() || self.fill_retention)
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

    /// Returns a key of the case that only a Kafka client supports, if it has one.
    pub fn kafka_key(&self) -> Option<String> {
        let keys = [
            ("partitions", self.partitions > 1),
            ("keys", self.keys.is_some()),
            ("codec", self.codec.is_some()),
            ("groups", self.groups > 0),
            ("kind", self.usage() != Usage::Plain || self.kind == Kind::Backlog),
            ("tls", self.tls),
            ("leader_zone", self.leader_zone.is_some()),
            ("idempotent", self.idempotent.is_some()),
            ("linger_ms", self.linger_ms.is_some()),
            ("batch_bytes", self.batch_bytes.is_some()),
            ("requests_in_flight", self.requests_in_flight.is_some()),
            ("no_delay", self.no_delay.is_some()),
        ];
        keys.into_iter().find(|(_, applies)| *applies).map(|(key, _)| key.to_owned()).or_else(|| self.client_setting())
    }

    /// Returns the key of a further setting of librdkafka, if the case has one.
    pub fn client_setting(&self) -> Option<String> {
        let mut keys = self.settings().into_iter().map(|(key, _)| key);
        keys.find(|key| key.starts_with("producer.") || key.starts_with("consumer."))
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

    /// Returns the disk space that a run which fills its retention is planned to use.
    pub fn disk_bytes_max(&self) -> Option<u64> {
        let partition_bytes = self.filled_bytes()? + self.segment_bytes.unwrap_or(DEFAULT_SEGMENT_BYTES);
        Some(partition_bytes.saturating_mul(self.partition_replicas()).saturating_add(DELETION_DELAY_BYTES))
    }

    /// Returns the number of records that retention must keep in a partition. Brokers count their framing as retained
    /// bytes, and it weighs more where a batch may hold a single record.
    pub fn kept_min(&self) -> Option<u64> {
        let framing_bytes =
            if self.kind.has_rate() || self.is_one_in_flight() || self.linger_ms == Some(0) { 160.0 } else { 48.0 };
        Some((self.retention_bytes? as f64 / (self.stored_record_bytes() + framing_bytes)) as u64)
    }

    /// Returns the case without the sizes that follow the machine's free memory, and so differ between two runs.
    #[must_use]
    pub fn on_any_machine(&self) -> Case {
        if self.outgrow_cache {
            Case { retention_bytes: None, segment_bytes: None, ..self.clone() }
        } else {
            self.clone()
        }
    }

    /// Returns a checksum of the parameters. It is part of the run id, so a resumed run never takes the rows of an
    /// edited case for those of the new one.
    pub fn id(&self) -> String {
        let text = serde_json::json!(self.on_any_machine()).to_string();
        format!("{:08x}", crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, text.as_bytes()))
    }

    /// Returns the durability and whether only one record is in flight. Cases with equal keys share their `raw`
    /// settings.
    pub fn ceiling_key(&self) -> (Durability, bool) {
        (self.durability, self.is_one_in_flight())
    }
}
