//! Decides in the handshake whether the feature levels of two nodes allow them to talk.

use walrus_common::level::{Level, LevelTracker, Levels};

/// The feature levels that a node presents in a handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PeerLevels {
    pub(crate) supported: Levels,
    /// The level of its metadata. The cluster's level is at least this.
    pub(crate) applied: Level,
}

impl PeerLevels {
    /// Stands for a release from before feature levels.
    pub(crate) const NONE: PeerLevels =
        PeerLevels { supported: Levels { min: Level(0), max: Level(0) }, applied: Level(0) };

    pub(crate) fn of(node: &LevelTracker) -> Self {
        PeerLevels { supported: node.supported(), applied: node.applied() }
    }

    /// Returns true if both nodes support a level that the cluster has not passed.
    pub(crate) fn is_compatible_with(self, other: PeerLevels) -> bool {
        let lowest = |node: PeerLevels| node.supported.min.max(node.applied);
        lowest(self).max(lowest(other)) <= self.supported.max.min(other.supported.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_nodes_need_a_common_level_that_the_cluster_has_not_passed() {
        let node = |range: &str, applied| PeerLevels { supported: range.parse().unwrap(), applied: Level(applied) };
        for (one, other, expected) in [
            (node("1", 1), node("1-2", 1), true),
            (node("1", 1), node("1-2", 2), false),
            (node("1", 1), node("2-3", 1), false),
            // A node that has just joined has applied nothing yet.
            (node("1-2", 2), node("2-3", 1), true),
            (node("1", 1), PeerLevels::NONE, false),
        ] {
            assert_eq!(
                [one.is_compatible_with(other), other.is_compatible_with(one)],
                [expected; 2],
                "{one:?} {other:?}"
            );
        }
    }
}
