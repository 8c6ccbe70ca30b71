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
            (node("6", 6), node("6-7", 6), true),
            (node("6", 6), node("6-7", 7), false),
            (node("6", 6), node("7-8", 6), false),
            (node("6", 6), node("7", 6), false),
            (node("6-7", 6), node("7", 6), true),
            // A node that has just joined has applied nothing yet.
            (node("6-7", 7), node("7-8", 6), true),
        ] {
            assert_eq!(
                [one.is_compatible_with(other), other.is_compatible_with(one)],
                [expected; 2],
                "{one:?} {other:?}"
            );
        }
    }
}
