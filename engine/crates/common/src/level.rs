//! Feature levels, which let two releases share a cluster during a rolling upgrade.
//!
//! A level fixes every message and file format, and the meaning of every metadata command. The cluster has one level,
//! which is part of the replicated metadata and only rises. A release supports a range of levels. A node *sends and
//! writes* only what the cluster's level allows. It *accepts* everything that its release understands, because the
//! nodes learn of a new level at different times.
//!
//! | Level | Adds |
//! |---|---|
//! | 1 | Everything up to and including the levels themselves |
//! | 2 | Release 0.2.0: users, ACLs, quotas; the console's requests to other nodes; hidden cluster id |
//! | | Partition limit; transactions; log compaction; the consumer groups of KIP-848 |
//! | 3 | Release 0.3.0: the order of a user's credentials |
//! | | Brief reports for the balancer |
//! | | Index limits, which keep the gap after a possible loss small |
//! | | The requests that find the pending offsets of lost transactions |
//! | | Five replicas of the internal topics, instead of one on every node |
//! | | Cluster-wide defaults for topic settings |
//! | | Unreachable nodes in lease grants; reports that list only lagging replicas |
//! | | The writeback journal |
//! | | The nodes' security modes |
//! | | At most five Raft voters; a forced recovery that keeps several nodes |
//! | | Forwarded Kafka batches |
//! | | Mirrors, which keep the offsets of another log |
//! | | Segment files that were another segment's before |
//! | | Owners of topics, groups and transactional ids; quotas on what a user holds |
//! | | Tiered storage: manifests, evicted segments and owner tokens |
//! | | Quotas for client ids, addresses, request time and metadata changes |
//! | | Transaction version 2 |
//! | | Leader epochs for Kafka clients, and in committed offsets |
//! | | Followers that serve consumers, and tell their leader so |
//! | | Share groups |
//!
//! CONTRIBUTING.md describes how to put a feature behind a level.

use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicU32, Ordering};

use serde::{Deserialize, Serialize};
use tokio::sync::SetOnce;

/// A feature level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(pub u32);

impl Level {
    /// The level of all data that names none.
    pub const FIRST: Level = Level(1);
    /// The console asks other nodes for their metrics and groups over the peer port.
    pub const CONSOLE: Level = Level(2);
    /// The metadata can hold users, ACLs and quotas.
    pub const ACCESS: Level = Level(2);
    /// No reply to a hello carries the whole cluster id unless the hello did.
    pub const HIDDEN_CLUSTER_ID: Level = Level(2);
    /// The Raft leader enforces `--max-partitions`.
    pub const PARTITION_LIMIT: Level = Level(2);
    /// Kafka's transactions: the coordinator's log, markers, and the requests between coordinators and leaders.
    pub const TRANSACTIONS: Level = Level(2);
    /// Log compaction: the commands and requests of a pass, and segments that lack some of their records.
    pub const COMPACTION: Level = Level(2);
    /// The consumer groups of KIP-848 and their records in `__consumer_offsets`.
    pub const CONSUMER_GROUPS: Level = Level(2);
    /// The metadata records which of a user's two credentials is the older one.
    pub const NEWEST_PASSWORD: Level = Level(3);
    /// The balancer asks for reports that leave out the idle partitions.
    pub const BRIEF_REPORTS: Level = Level(3);
    /// Index limits in fence entries, and in the fence responses and seals that are derived from them.
    pub const INDEX_LIMITS: Level = Level(3);
    /// Nodes ask each other for pending offsets and unfinished transactions when an operator accepts a loss.
    pub const ORPHANED_OFFSETS: Level = Level(3);
    /// The internal topics have five replicas. Earlier releases would raise that to the number of nodes again.
    pub const INTERNAL_REPLICAS: Level = Level(3);
    /// The metadata can hold defaults for topic settings.
    pub const TOPIC_DEFAULTS: Level = Level(3);
    /// Lease grants list the unreachable nodes, and nodes can ask each other for less than a full report.
    pub const LIVENESS: Level = Level(3);
    /// Page-cache records can be durable in the writeback journal only.
    pub const WRITEBACK_JOURNAL: Level = Level(3);
    /// The metadata records each node's security mode, and that the cluster has become secure.
    pub const SECURITY_MODES: Level = Level(3);
    /// At most five nodes vote. Earlier releases would promote the others again, and not report them as ready.
    pub const LIMITED_VOTERS: Level = Level(3);
    /// A forced recovery can keep several nodes, and marks the partitions that must skip ahead.
    pub const KEPT_NODES: Level = Level(3);
    /// A forwarded write can hold the Kafka batch of a producer with `acks=0`.
    pub const FORWARDED_BATCHES: Level = Level(3);
    /// A topic can be a mirror, whose segments have holes although compaction has not written them.
    pub const MIRRORS: Level = Level(3);
    /// Kafka clients get leader epochs and leader hints, and a committed offset can have a leader epoch.
    pub const LEADER_EPOCHS: Level = Level(3);
    /// Followers serve the Kafka consumers in their rack, and ask their leader not to delay the high watermark.
    pub const FOLLOWER_READS: Level = Level(3);
    /// A segment file can have a reuse mark, and the bytes of an expired segment after it.
    pub const FILE_REUSE: Level = Level(3);
    /// Quotas can name client ids and addresses, and limit request time, metadata changes and new connections.
    pub const KAFKA_QUOTAS: Level = Level(3);
    /// Segments can be offloaded and evicted, and the metadata holds the cluster's tokens for its bucket.
    pub const TIERED_STORAGE: Level = Level(3);
    /// Stored state names the user that it counts against, and quotas can limit what a user holds.
    pub const OWNERS: Level = Level(3);
    /// Transaction version 2: a verification can add participants, and a record names the last `EndTxn`.
    pub const TRANSACTION_VERSION_2: Level = Level(3);
    /// Share groups: their records in `__consumer_offsets`, and the requests between leaders and coordinators.
    pub const SHARE_GROUPS: Level = Level(3);
}

impl Default for Level {
    fn default() -> Self {
        Level::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An inclusive range of levels, written as `1` or `1-3`. The default is the first level alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Levels {
    pub min: Level,
    pub max: Level,
}

impl Levels {
    /// The levels that this release supports. They must include the highest level of the previous release.
    pub const SUPPORTED: Levels = Levels { min: Level::FIRST, max: Level(3) };

    pub fn contains(self, level: Level) -> bool {
        (self.min..=self.max).contains(&level)
    }
}

impl fmt::Display for Levels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max { self.min.fmt(f) } else { write!(f, "{}-{}", self.min, self.max) }
    }
}

impl FromStr for Levels {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (min, max) = text.split_once('-').unwrap_or((text, text));
        match (min.parse().map(Level), max.parse().map(Level)) {
            (Ok(min), Ok(max)) if Level::FIRST <= min && min <= max => Ok(Levels { min, max }),
            _ => Err("expected a feature level or a range of them, such as 1-2"),
        }
    }
}

/// Returns true if a field has its default value. For `skip_serializing_if`: a release that does not know a field
/// rejects it, so a new field must stay unwritten until it is used.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The cluster is at a level that this node does not support, so the node must exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the cluster is at feature level {level}, but this release supports only level {supported}; {}", self.remedy())]
pub struct UnsupportedLevel {
    pub level: Level,
    pub supported: Levels,
}

impl UnsupportedLevel {
    fn remedy(self) -> &'static str {
        if self.level > self.supported.max {
            "a level cannot be lowered, so start a newer release"
        } else {
            "start an older release, and raise the level with `walrus-cli cluster upgrade` first"
        }
    }
}

/// What one node knows about its cluster's level. Shared by the state machine and the peer connections.
#[derive(Debug)]
pub struct LevelTracker {
    supported: Levels,
    applied: AtomicU32,
    refused: SetOnce<UnsupportedLevel>,
}

impl LevelTracker {
    pub fn new(supported: Levels) -> Self {
        LevelTracker { supported, applied: AtomicU32::new(Level::FIRST.0), refused: SetOnce::new() }
    }

    /// Returns the levels that this node supports.
    pub fn supported(&self) -> Levels {
        self.supported
    }

    /// Returns the level of the locally applied metadata. The cluster's level is at least this.
    pub fn applied(&self) -> Level {
        Level(self.applied.load(Ordering::Acquire))
    }

    /// Records the level of the locally applied metadata.
    pub fn set_applied(&self, level: Level) {
        let before = Level(self.applied.swap(level.0, Ordering::AcqRel));
        assert!(before <= level, "the feature level fell from {before} to {level}");
    }

    /// Stops this node if the cluster has reached `level` and that is too high for it. A level that is too low proves
    /// nothing, because the cluster may have passed it since.
    pub fn check_reached(&self, level: Level) -> Result<(), UnsupportedLevel> {
        if level > self.supported.max { Err(self.refuse(level)) } else { Ok(()) }
    }

    /// Stops this node because the cluster is at `level`. See [`LevelTracker::refused`].
    pub fn refuse(&self, level: Level) -> UnsupportedLevel {
        let error = UnsupportedLevel { level, supported: self.supported };
        // The first cause is the one to report.
        let _ = self.refused.set(error);
        error
    }

    /// Returns why this node must exit, if it must.
    pub fn refusal(&self) -> Option<UnsupportedLevel> {
        self.refused.get().copied()
    }

    /// Completes when this node must exit.
    pub async fn refused(&self) -> UnsupportedLevel {
        *self.refused.wait().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_parsed_as_it_is_written() {
        for text in ["1", "1-2", "3-7"] {
            assert_eq!(text.parse::<Levels>().expect("is valid").to_string(), text);
        }
        for text in ["", "0", "0-1", "2-1", "1-", "1-2-3", "x"] {
            assert!(text.parse::<Levels>().is_err(), "{text}");
        }
    }

    #[test]
    fn only_a_level_above_the_range_is_conclusive() {
        let tracker = LevelTracker::new("2-3".parse().expect("is valid"));
        assert_eq!([1, 3].map(|level| tracker.check_reached(Level(level))), [Ok(()); 2]);
        assert_eq!(tracker.refusal(), None);
        let error = tracker.check_reached(Level(4)).expect_err("is too high");
        assert_eq!(tracker.refusal(), Some(error));
        assert!(error.to_string().contains("level 4, but this release supports only level 2-3"), "{error}");
    }
}
