//! Feature levels, which let two releases share a cluster during a rolling upgrade.
//!
//! A level fixes every message and file format, and the meaning of every metadata command. The cluster has one level,
//! which is part of the replicated metadata and only rises. A release supports a range of levels. A node *sends and
//! writes* only what the cluster's level allows. It *accepts* everything that its release understands, because the
//! nodes learn of a new level at different times.
//!
//! | Level | Release |
//! |---|---|
//! | 6 | 0.6.0 |
//! | 7 | 0.7.0 |
//! | 8 | Unreleased: the constants of [`Level`] with that number |
//!
//! *Invariant:* stored data of every level from [`Level::FIRST`] on opens. A node never sends or writes less than its
//! lowest supported level, and talks to no node that lacks that level. It therefore raises a cluster that it finds at a
//! lower one, as soon as every registered node allows it.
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
    /// The level of empty metadata. The founder's registration raises it, which also causes the first snapshot.
    pub const EMPTY: Level = Level(1);
    /// The lowest level whose stored data opens.
    pub const FIRST: Level = Level(6);
    /// A cursor delivers unread records again without repeating those between them.
    pub const REDELIVERY: Level = Level(8);
    /// A node verifies its replica at another's request, and reports the job `scrub` by that name.
    pub const VERIFIED_COPIES: Level = Level(8);
    /// Synced segments reuse expired files, which needs store format 7.
    pub const SYNCED_REUSE: Level = Level(8);
    /// A partition with transactions has synced segments, whatever its topic's durability.
    pub const SYNCED_TRANSACTIONS: Level = Level(8);
}

impl Default for Level {
    fn default() -> Self {
        Level::EMPTY
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An inclusive range of levels, written as `6` or `6-7`. The default is [`Level::EMPTY`] alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Levels {
    pub min: Level,
    pub max: Level,
}

impl Levels {
    /// The levels that this release supports. They must include the highest level of the previous release.
    pub const SUPPORTED: Levels = Levels { min: Level(7), max: Level(8) };

    /// Returns the range that a node with these levels registers. It includes the levels that the node can only raise,
    /// because a cluster rejects a registration that lacks its current level.
    #[must_use]
    pub fn registered(self) -> Levels {
        Levels { min: self.min.min(Level::FIRST), max: self.max }
    }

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
            (Ok(min), Ok(max)) if Level::EMPTY <= min && min <= max => Ok(Levels { min, max }),
            _ => Err("expected a feature level or a range of them, such as 6-7"),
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
#[error(
    "the cluster is at feature level {level}, but this release supports only level {supported}; a level cannot be \
     lowered, so start a release that supports it"
)]
pub struct UnsupportedLevel {
    pub level: Level,
    pub supported: Levels,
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
        LevelTracker { supported, applied: AtomicU32::new(Level::EMPTY.0), refused: SetOnce::new() }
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
        for text in ["6", "6-7", "8-12"] {
            assert_eq!(text.parse::<Levels>().expect("is valid").to_string(), text);
        }
        for text in ["", "0", "0-6", "7-6", "6-", "6-7-8", "x"] {
            assert!(text.parse::<Levels>().is_err(), "{text}");
        }
    }

    #[test]
    fn only_a_level_above_the_range_is_conclusive() {
        let tracker = LevelTracker::new("7-8".parse().expect("is valid"));
        assert_eq!([6, 8].map(|level| tracker.check_reached(Level(level))), [Ok(()); 2]);
        assert_eq!(tracker.refusal(), None);
        let error = tracker.check_reached(Level(9)).expect_err("is too high");
        assert_eq!(tracker.refusal(), Some(error));
        assert!(error.to_string().contains("level 9, but this release supports only level 7-8"), "{error}");
    }
}
