//! Feature levels, which let two releases share a cluster during a rolling upgrade.
//!
//! A level fixes every message and file format, and the meaning of every metadata command. The cluster has one level,
//! which is part of the replicated metadata and only rises. A release supports a range of levels. A node *sends and
//! writes* only what the cluster's level allows. It *accepts* everything that its release understands, because the
//! nodes learn of a new level at different times.
//!
//! | Level | Release | Adds |
//! |---|---|---|
//! | 4 | 0.4.0 | Everything else. It is the lowest level at which this release runs |
//! | 5 | 0.5.0 | The constants from [`Level::REPLICATION_THROTTLES`] to [`Level::SEGMENT_PRODUCERS`] |
//!
//! Levels 1 to 3 remain only in stored data: a Raft log may begin at one of them, and is replayed as it was written.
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
    /// The metadata records which of a user's two credentials is the older one. Only the replay of an old Raft log
    /// runs below this level.
    pub const NEWEST_PASSWORD: Level = Level(3);
    /// Recording a loss keeps the manifest that may list the only copy of the lost records. Only the replay of an old
    /// Raft log runs below this level.
    pub const MANIFEST_BEFORE_LOSS: Level = Level(4);
    /// The metadata stores Kafka's replication throttles, and a node may refuse a read that exceeds its throttle.
    pub const REPLICATION_THROTTLES: Level = Level(5);
    /// Nodes tell each other how slow they are, and a lease grant names the links that fail.
    pub const DELAY_REPORTS: Level = Level(5);
    /// A node's report can name any background job that keeps failing.
    pub const JOB_REPORTS: Level = Level(5);
    /// A gap may end a segment without shortening it, and the metadata lists the transactions that a gap has aborted.
    pub const TRANSACTIONS_AT_GAPS: Level = Level(5);
    /// A follower may be told to defer a batch's fsync, and be asked for that fsync later.
    pub const DEFERRED_FSYNC: Level = Level(5);
    /// A seal lists the producers of a segment that has few replicas.
    pub const SEGMENT_PRODUCERS: Level = Level(5);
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

/// An inclusive range of levels, written as `4` or `4-5`. The default is the first level alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Levels {
    pub min: Level,
    pub max: Level,
}

impl Levels {
    /// The levels that this release supports. They must include the highest level of the previous release.
    pub const SUPPORTED: Levels = Levels { min: Level(4), max: Level(5) };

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
            _ => Err("expected a feature level or a range of them, such as 4-5"),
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
        } else if self.level < Level(3) {
            "run Walrus 0.3.0 on every node, raise the level with `walrus-cli cluster upgrade`, do the same with \
             0.4.0, and then start this release again"
        } else {
            "run Walrus 0.4.0 on every node, raise the level with `walrus-cli cluster upgrade`, and then start this \
             release again"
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
