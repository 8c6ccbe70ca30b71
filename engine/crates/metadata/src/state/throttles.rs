//! Stores Kafka's replication throttles (KIP-73), which limit the copying of sealed segments for repair and balancing.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use walrus_common::types::NodeId;

use super::{Outcome, State};

/// The throttles of one node, or the defaults for all. `None` means that the rate is not set, and 0 pauses the copying.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ThrottleRates {
    /// `leader.replication.throttled.rate`
    pub send_bytes_per_second: Option<u64>,
    /// `follower.replication.throttled.rate`
    pub fetch_bytes_per_second: Option<u64>,
}

/// The replication throttles of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Throttles {
    defaults: ThrottleRates,
    /// Has only registered nodes, so that a new node does not inherit the throttles of a removed one with its id.
    pub(super) nodes: BTreeMap<NodeId, ThrottleRates>,
}

impl Throttles {
    /// Returns the rates that are set on a node, or the defaults for `None`.
    pub fn stored(&self, node_id: Option<NodeId>) -> ThrottleRates {
        node_id.map_or(self.defaults, |node_id| self.nodes.get(&node_id).copied().unwrap_or_default())
    }

    /// Returns the rates that apply to a node.
    pub fn in_effect(&self, node_id: NodeId) -> ThrottleRates {
        let own = self.stored(Some(node_id));
        ThrottleRates {
            send_bytes_per_second: own.send_bytes_per_second.or(self.defaults.send_bytes_per_second),
            fetch_bytes_per_second: own.fetch_bytes_per_second.or(self.defaults.fetch_bytes_per_second),
        }
    }
}

impl State {
    pub(super) fn set_throttles(&mut self, node_id: Option<NodeId>, from: ThrottleRates, to: ThrottleRates) -> Outcome {
        if self.throttles.stored(node_id) != from || node_id.is_some_and(|id| !self.nodes.contains_key(&id)) {
            return Outcome::Stale;
        }
        if let Some(node_id) = node_id {
            self.throttles.nodes.insert(node_id, to);
        } else {
            self.throttles.defaults = to;
        }
        Outcome::Applied(vec![true])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;
    use crate::state::fixtures::cluster_in_racks;

    fn rates(send_bytes_per_second: Option<u64>, fetch_bytes_per_second: Option<u64>) -> ThrottleRates {
        ThrottleRates { send_bytes_per_second, fetch_bytes_per_second }
    }

    /// Sets rates on the assumption that there are none yet. Returns whether that was applied.
    fn set(state: &mut State, node_id: Option<u64>, to: ThrottleRates) -> bool {
        let command = Command::SetThrottles { node_id: node_id.map(NodeId), from: ThrottleRates::default(), to };
        state.apply(&command) != Outcome::Stale
    }

    #[test]
    fn each_rate_of_a_node_overrides_its_default() {
        let state = &mut cluster_in_racks(&["", ""]);
        assert!(set(state, None, rates(Some(1), Some(2))));
        assert!(set(state, Some(1), rates(Some(3), None)));
        assert!(set(state, Some(2), rates(None, Some(0))));
        assert_eq!(state.throttles.in_effect(NodeId(1)), rates(Some(3), Some(2)));
        assert_eq!(state.throttles.in_effect(NodeId(2)), rates(Some(1), Some(0)));
    }

    #[test]
    fn a_change_does_not_undo_a_concurrent_one() {
        let state = &mut cluster_in_racks(&[""]);
        assert!(set(state, Some(1), rates(Some(1), None)));
        assert!(!set(state, Some(1), rates(None, Some(2))));
    }

    #[test]
    fn a_removed_node_has_no_throttles() {
        let state = &mut cluster_in_racks(&["", ""]);
        assert!(set(state, Some(2), rates(Some(1), None)));
        let node_id = NodeId(2);
        let generation = state.nodes[&node_id].generation;
        state.apply(&Command::LeaveNode { node_id, generation, lost: false });
        state.apply(&Command::RemoveNode { node_id, generation });
        assert!(!set(state, Some(2), rates(Some(1), None)));
        assert_eq!(state.throttles, Throttles::default());
    }
}
