//! Small types that all layers share: identifiers, offsets and topic settings.

use std::fmt;
use std::num::ParseIntError;
use std::ops::{Add, AddAssign, Sub};
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// When a replica counts a record as stored.
///
/// Some systems in the benchmarks also offer `memory`. Walrus never acknowledges from process memory, so that is not a
/// variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Durability {
    /// The record is in the kernel's page cache. It survives a process crash but not a power failure.
    #[default]
    PageCache,
    /// The record has been fsynced. It survives a power failure.
    Synced,
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Durability::PageCache => "page-cache",
            Durability::Synced => "synced",
        })
    }
}

impl FromStr for Durability {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "page-cache" => Ok(Durability::PageCache),
            "synced" => Ok(Durability::Synced),
            other => Err(format!("expected `page-cache` or `synced`, not `{other}`")),
        }
    }
}

/// How many replicas must store a record before it is acknowledged.
///
/// Recovery relies only on the write quorum. `All` delays acknowledgements further but does not change recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AckPolicy {
    /// The write quorum, so the fastest replicas determine the latency.
    #[default]
    Quorum,
    /// Every replica of the segment. A failed replica blocks writes until the next segment is opened without it.
    All,
}

impl AckPolicy {
    /// Returns the number of replicas that must store a record, given the write quorum and the replica set's size.
    pub fn needed(self, write_quorum: usize, replicas: usize) -> usize {
        match self {
            AckPolicy::Quorum => write_quorum,
            AckPolicy::All => write_quorum.max(replicas),
        }
    }
}

impl fmt::Display for AckPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            AckPolicy::Quorum => "quorum",
            AckPolicy::All => "all",
        })
    }
}

impl FromStr for AckPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "quorum" => Ok(AckPolicy::Quorum),
            "all" => Ok(AckPolicy::All),
            other => Err(format!("expected `quorum` or `all`, not `{other}`")),
        }
    }
}

/// When a partition moves to other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rotation {
    /// Leadership moves to the next node at every rollover.
    #[default]
    Always,
    /// The partition moves when one of its nodes is under [`Pressure`], and to even out the leaders.
    Load,
    /// The partition moves only when one of its nodes fails or leaves.
    Never,
}

impl fmt::Display for Rotation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Rotation::Always => "always",
            Rotation::Load => "load",
            Rotation::Never => "never",
        })
    }
}

impl FromStr for Rotation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "always" => Ok(Rotation::Always),
            // Stored backups and settings can hold either name.
            "load" | "balance" => Ok(Rotation::Load),
            "never" => Ok(Rotation::Never),
            other => Err(format!("expected `load`, `always` or `never`, not `{other}`")),
        }
    }
}

/// Maximum number of partitions in a topic.
pub const PARTITIONS_MAX: u32 = 10_000;
/// Default replication factor.
pub const REPLICAS_DEFAULT: u32 = 3;

/// Returns a partition's name: the topic's name for partition 0, and `topic/number` for the others.
pub fn partition_name(topic: &str, number: u32) -> String {
    if number == 0 { topic.to_owned() } else { format!("{topic}/{number}") }
}

/// Splits a partition's name into its topic and number. The inverse of [`partition_name`].
pub fn split_partition(name: &str) -> (&str, u32) {
    let numbered = name.split_once('/').and_then(|(topic, number)| Some((topic, number.parse().ok()?)));
    numbered.unwrap_or((name, 0))
}

/// The settings of a new topic. `None` selects the broker's default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TopicSettings {
    /// Number of partitions.
    pub partitions: Option<u32>,
    pub rotation: Option<Rotation>,
    /// The requested replication factor.
    pub replicas: Option<u32>,
    pub durability: Option<Durability>,
    pub acks: Option<AckPolicy>,
    /// Number of records at which a segment rolls over.
    pub segment_entries: Option<u64>,
    /// Size in bytes at which a segment rolls over.
    pub segment_bytes: Option<u64>,
    /// The oldest sealed segments are deleted once a partition holds more bytes than this.
    pub retention_bytes: Option<u64>,
    /// Segments are deleted once all their records are this many milliseconds old.
    pub retention_ms: Option<u64>,
}

/// The target of a `SEEK` request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SeekTo {
    /// The first retained record.
    First,
    /// The end of the partition, so that only new records are read.
    Last,
    Offset(u64),
    /// The first record at or after this Unix time in milliseconds, or the end of the partition if there is none.
    Time(u64),
}

impl fmt::Display for SeekTo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SeekTo::First => f.write_str("first"),
            SeekTo::Last => f.write_str("last"),
            SeekTo::Offset(offset) => write!(f, "{offset}"),
            SeekTo::Time(ms) => write!(f, "time={ms}"),
        }
    }
}

/// A random number that is stored in the files of a data directory, to detect files that do not belong together. Each
/// incarnation draws a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DirectoryStamp {
    /// The stamp of this incarnation.
    pub now: u64,
    /// The stamp of the previous incarnation. 0 means unknown and disables the check.
    pub before: u64,
}

impl DirectoryStamp {
    /// Returns true if a file with the stamp `found` belongs to this directory.
    pub fn accepts(self, found: Option<u64>) -> bool {
        self.before == 0 || found == Some(self.before) || found == Some(self.now)
    }
}

/// The cluster membership that is recorded in a data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The cluster's id, as 32 hex digits.
    pub cluster_id: String,
    /// Number of times that this node id had previously rejoined with empty metadata.
    pub generation: u64,
}

/// Defines an identifier that is a plain number in JSON, in logs and in debug output.
macro_rules! identifier {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }
    };
}

identifier! {
    /// A node's `--node-id`, from 1 to 65535. Unlike its Raft id, it stays the same when the node's disk is replaced.
    NodeId
}

impl NodeId {
    /// Stands for no node, or for one that has not been chosen yet.
    pub const NONE: NodeId = NodeId(0);
}

impl FromStr for NodeId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(NodeId)
    }
}

identifier! {
    /// Orders the writers of a partition: a replica that is fenced at an epoch rejects records from older ones. It
    /// increases with each new segment and each recovery, and is unrelated to the epoch of a Kafka producer.
    Epoch
}

impl Epoch {
    /// Precedes all real epochs. It is the fence epoch of a replica that was never fenced.
    pub const NONE: Epoch = Epoch(0);
    /// The epoch in which a partition's first segment is opened.
    pub const FIRST: Epoch = Epoch(1);
    /// Follows all real epochs.
    pub const MAX: Epoch = Epoch(u64::MAX);

    #[must_use]
    pub fn next(self) -> Epoch {
        Epoch(self.0 + 1)
    }
}

identifier! {
    /// The cluster-wide identity of a partition: the number of the metadata command that created it. It is never
    /// reused, and differs from the partition's number within its topic.
    PartitionId
}

impl PartitionId {
    /// Returns an index below `choices` (0 if there are none), such that partitions spread evenly over the choices.
    pub fn spread_over(self, choices: usize) -> usize {
        self.0 as usize % choices.max(1)
    }
}

impl fmt::LowerHex for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::LowerHex::fmt(&self.0, f)
    }
}

/// The position of a record in its partition. Within a segment, a record is addressed by its *index*: a plain `u64`
/// that is relative to the offset of the segment's first record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Offset(pub u64);

impl Offset {
    /// Returns the number of records from `earlier` to this offset, or 0 if `earlier` is later.
    pub fn since(self, earlier: Offset) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<u64> for Offset {
    type Output = Offset;

    fn add(self, records: u64) -> Offset {
        Offset(self.0 + records)
    }
}

impl AddAssign<u64> for Offset {
    fn add_assign(&mut self, records: u64) {
        self.0 += records;
    }
}

impl Sub<u64> for Offset {
    type Output = Offset;

    fn sub(self, records: u64) -> Offset {
        Offset(self.0 - records)
    }
}

impl Sub for Offset {
    type Output = u64;

    /// Returns the number of records between the two offsets.
    fn sub(self, earlier: Offset) -> u64 {
        self.0 - earlier.0
    }
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The cluster-wide identity of a segment's file. Every batch contains it, so that stale bytes from another file are
/// never mistaken for this segment's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SegmentUid {
    pub partition_id: PartitionId,
    /// Position of the segment in its partition's chain, starting at 1. In a file that compaction has written, the high
    /// bits hold [`SegmentUid::rewrite`], so use [`SegmentUid::position`] unless the segment is the last one.
    pub number: u64,
}

impl SegmentUid {
    /// Returns a number that is the same on every node, and unrelated to the segment's age and partition.
    pub fn scattered(self) -> u32 {
        const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
        ((self.partition_id.0.wrapping_mul(GOLDEN_RATIO) ^ self.number).wrapping_mul(GOLDEN_RATIO) >> 32) as u32
    }

    const POSITION_BITS: u32 = 36;
    /// The largest value of [`SegmentUid::rewrite`].
    pub const REWRITE_MAX: u32 = (1 << (u64::BITS - Self::POSITION_BITS)) - 1;

    /// Returns the uid of one of the files that can occupy a position in a chain.
    pub fn rewritten(partition_id: PartitionId, position: u64, rewrite: u32) -> Self {
        SegmentUid { partition_id, number: position | u64::from(rewrite) << Self::POSITION_BITS }
    }

    /// Returns the number of the segment in its partition's chain.
    pub fn position(self) -> u64 {
        self.number & ((1 << Self::POSITION_BITS) - 1)
    }

    /// Tells apart the files that compaction writes for one position. It is 0 for the file that a leader has written.
    pub fn rewrite(self) -> u32 {
        (self.number >> Self::POSITION_BITS) as u32
    }

    /// Returns the uid of the partition's next segment.
    #[must_use]
    pub fn next(self) -> Self {
        SegmentUid { number: self.number + 1, ..self }
    }
}

impl fmt::Display for SegmentUid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}/{}", self.partition_id, self.position())?;
        if self.rewrite() == 0 { Ok(()) } else { write!(f, "-{}", self.rewrite()) }
    }
}

/// The sealed segments that one node stores, and those that it has yet to receive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskUsage {
    pub stored_bytes: u64,
    pub incoming_segments: u64,
    pub incoming_bytes: u64,
}

/// The segments that have a whole write quorum in one rack, and that the cluster cannot spread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exposure {
    /// No node that could take a replica is running and has room for it.
    pub blocked: u64,
    /// The cluster has too few racks for their number of replicas.
    pub lacking_racks: u64,
}

/// How close a node is to slowing its writers or to running out of disk space, from 0 to 100.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Pressure(u8);

impl Pressure {
    pub const MAX: Pressure = Pressure(100);

    /// Returns `used` as a share of `limit`, rounded up.
    pub fn of(used: u64, limit: u64) -> Self {
        Pressure(used.saturating_mul(100).div_ceil(limit.max(1)).min(100) as u8)
    }

    pub fn percent(self) -> u8 {
        self.0
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Pressure(self.0.saturating_add(other.0)).min(Self::MAX)
    }

    /// Returns true if the node should give up hot segments. Writeback runs at full speed from 75 on, so a backlog gets
    /// this far only if the disk is slower than the writers.
    pub fn is_high(self) -> bool {
        self.0 >= 90
    }

    /// Returns true if the node can take hot segments. The distance from [`Pressure::is_high`] keeps them from moving
    /// between nodes that are about equally busy.
    pub fn leaves_room(self) -> bool {
        self.0 <= 50
    }
}

/// Why a leader is asked to end a segment early.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HandoverCause {
    /// One of its nodes is under [`Pressure`].
    Pressure,
    /// The nodes lead or follow uneven numbers of partitions.
    Balance,
    /// An operator has asked for it.
    Reassignment,
    /// One of its replicas is damaged.
    Repair,
}

impl HandoverCause {
    pub const ALL: [Self; 4] = [Self::Pressure, Self::Balance, Self::Reassignment, Self::Repair];

    /// Returns the name that the JSON and the metrics have.
    pub fn name(self) -> &'static str {
        match self {
            Self::Pressure => "pressure",
            Self::Balance => "balance",
            Self::Reassignment => "reassignment",
            Self::Repair => "repair",
        }
    }
}

/// How slow a node is at the moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Delays {
    /// How long a write waits for the disk, in milliseconds.
    pub disk_ms: u32,
    /// How long a task has waited for a request thread, in milliseconds.
    pub threads_ms: u32,
    /// How fast the disk has just been writing, or zero if that is unknown. Only nodes tell each other.
    #[serde(default, skip_serializing_if = "crate::level::is_default")]
    pub disk_bytes_per_s: u64,
}

impl Delays {
    /// Returns the longer of the two.
    pub fn longest(self) -> Duration {
        Duration::from_millis(self.disk_ms.max(self.threads_ms).into())
    }
}
