//! Decides in the handshake whether the feature levels of two nodes allow them to talk, and logs why not.

use std::collections::BTreeSet;
use std::io;

use parking_lot::Mutex;
use walrus_common::level::{Level, LevelTracker, Levels};
use walrus_common::types::NodeId;

/// Maximum number of problems remembered, and therefore logged. Any host can send a hello.
const PROBLEMS_MAX: usize = 256;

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

/// Logs each problem with a peer once, although the handshake is retried several times per second.
#[derive(Default)]
pub(crate) struct Problems {
    /// The address and the levels of each peer that was reported.
    logged: Mutex<BTreeSet<(String, [Level; 3])>>,
}

impl Problems {
    /// Logs that a node's levels are incompatible with `own`.
    pub(crate) fn incompatible(&self, node_id: NodeId, address: &str, own: PeerLevels, peer: PeerLevels) {
        let problem = (address.to_owned(), [peer.supported.min, peer.supported.max, peer.applied]);
        let mut logged = self.logged.lock();
        if logged.len() >= PROBLEMS_MAX || !logged.insert(problem) {
            return;
        }
        if peer == PeerLevels::NONE {
            tracing::error!(
                peer = %node_id, address, own_levels = %own.supported,
                "failed to connect to a node that runs a release from before feature levels; \
                 stop all nodes of that release and start them with this one"
            );
        } else {
            tracing::error!(
                peer = %node_id, address, own_levels = %own.supported, peer_levels = %peer.supported,
                cluster_level = %own.applied.max(peer.applied),
                "failed to connect to a node because no feature level suits both; \
                 run a release that supports the cluster's level on every node, and skip no release"
            );
        }
    }

    /// Forgets the problems with a peer after a successful handshake.
    pub(crate) fn solved(&self, address: &str) {
        self.logged.lock().retain(|(known, _)| known != address);
    }
}

/// Describes why a hello got no reply. A release from before feature levels closes the connection without one.
pub(crate) fn describe_unanswered(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
            "it closed the connection; it may be stopping, or run a release from before feature levels".into()
        }
        _ => error.to_string(),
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
