//! The small nouns that every layer shares: identifiers, the durability tier, how many copies an
//! acknowledgement waits for.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// What an acknowledgement promises (design: durability tier).
///
/// There is a third tier, `memory`, that some compared systems have; Walrus never acknowledges
/// from process memory, so it is not a value here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Durability {
    /// The kernel has the bytes: they survive a crash of the process, not of the machine.
    #[default]
    PageCache,
    /// The bytes were flushed to the device: they survive a crash of the machine.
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
            other => Err(format!("tier is `page-cache` or `synced`, not `{other}`")),
        }
    }
}

/// How many copies of a record an acknowledgement waits for.
///
/// It never waits for fewer than the write quorum, and recovery counts on no more than that: `All`
/// only holds acknowledgements back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AckPolicy {
    /// The write quorum: the fastest of the set decide.
    #[default]
    Quorum,
    /// Every copy of the segment's set: the slowest decides, and one that is lost holds writes up
    /// until the next segment is opened without it.
    All,
}

impl AckPolicy {
    /// Copies that must have stored a record of a set of `copies` with this write quorum.
    pub fn needed(self, write_quorum: usize, copies: usize) -> usize {
        match self {
            AckPolicy::Quorum => write_quorum,
            AckPolicy::All => write_quorum.max(copies),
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
            other => Err(format!("acks is `quorum` or `all`, not `{other}`")),
        }
    }
}

/// Who leads the next segment of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rotation {
    /// The next node, always.
    #[default]
    Always,
    /// The same node, unless another one leads at least two partitions fewer.
    Balance,
}

impl fmt::Display for Rotation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Rotation::Always => "always",
            Rotation::Balance => "balance",
        })
    }
}

impl FromStr for Rotation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "always" => Ok(Rotation::Always),
            "balance" => Ok(Rotation::Balance),
            other => Err(format!("rotate is `always` or `balance`, not `{other}`")),
        }
    }
}

/// Partitions that a topic may have.
pub const PARTITIONS_MAX: u32 = 10_000;
/// Copies of a topic that does not say how many it wants.
pub const REPLICAS_DEFAULT: u32 = 3;

/// The name of a partition: that of its topic, and for all but the first one its number behind a slash.
pub fn partition_name(topic: &str, number: u32) -> String {
    if number == 0 { topic.to_owned() } else { format!("{topic}/{number}") }
}

/// Topic and number of a partition.
pub fn split_partition(name: &str) -> (&str, u32) {
    let numbered = name.split_once('/').and_then(|(topic, number)| Some((topic, number.parse().ok()?)));
    numbered.unwrap_or((name, 0))
}

/// Settings of a topic that is to be made; what is `None` is left to the broker's defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TopicSettings {
    /// Partitions.
    pub partitions: Option<u32>,
    /// Who leads the next segment of each.
    pub rotation: Option<Rotation>,
    /// Keep the last record of each key (so far it is only noted).
    pub compact: Option<bool>,
    /// Copies of each segment that are asked for.
    pub replicas: Option<u32>,
    /// Durability tier of acknowledgements.
    pub durability: Option<Durability>,
    /// Copies that an acknowledgement waits for.
    pub acks: Option<AckPolicy>,
    /// A segment is full once it holds this many records.
    pub segment_entries: Option<u64>,
    /// A segment is full once it holds this many bytes.
    pub segment_bytes: Option<u64>,
    /// The oldest sealed segments go once the topic holds more than this.
    pub retention_bytes: Option<u64>,
    /// Segments go once they were sealed longer ago than this.
    pub retention_ms: Option<u64>,
}

/// Where a `SEEK` goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SeekTo {
    /// To the first retained record.
    First,
    /// Behind the last record: the next one to come is read.
    Last,
    /// To this offset.
    Offset(u64),
    /// To the first record of this time or later, in milliseconds since 1970; behind the last one if there is none.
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

/// The mark that every file of a data directory bears. Each run draws a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DirectoryStamp {
    /// What they bear from this run on.
    pub now: u64,
    /// What the last run left; 0: nobody knows, and anything is taken.
    pub before: u64,
}

impl DirectoryStamp {
    /// Was a file that bears `found` left by the last run?
    pub fn takes(self, found: Option<u64>) -> bool {
        self.before == 0 || found == Some(self.before) || found == Some(self.now)
    }
}

/// As whom a data directory was last a member of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The cluster, 32 hex digits.
    pub cluster_id: String,
    /// How often the node id had come with empty metadata before.
    pub generation: u64,
}

/// Position of a record in its topic. Within its segment a record has an *index*, which is a plain number: the two
/// differ by the offset of the segment's first record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Offset(pub u64);

impl Offset {
    /// Records from `earlier` to this one; 0 if it is not earlier.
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

    /// Records between the two.
    fn sub(self, earlier: Offset) -> u64 {
        self.0 - earlier.0
    }
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identity of a segment: the same on every replica, and stamped into every batch, so that
/// stale bytes of another file are never taken for this segment's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SegmentUid {
    /// Number of the metadata command that created the topic; never reused.
    #[serde(rename = "topic_id")]
    pub partition_id: u64,
    /// Position of the segment in its topic's chain, from 1.
    pub number: u64,
}

impl SegmentUid {
    /// The one that follows it in its topic.
    #[must_use]
    pub fn next(self) -> Self {
        SegmentUid { number: self.number + 1, ..self }
    }
}

impl fmt::Display for SegmentUid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}/{}", self.partition_id, self.number)
    }
}
