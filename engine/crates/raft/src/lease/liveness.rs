//! Derives from the lease requests which nodes are unreachable, so that the nodes need not ping each other.
//!
//! The Raft leader lists in each grant the incarnations that have not asked for a lease for a lease length. Requests
//! count rather than grants, because a node with a full disk is denied its lease but still responds.
//!
//! The list is a hint for routing and reporting. It proves neither that a lease has expired nor that a node has data.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::platform::clock::Instant;
use walrus_common::types::NodeId;
use walrus_metadata::state::{Incarnation, State};

use crate::Metadata;

/// Lock order: the metadata first.
#[derive(Default)]
pub(crate) struct Liveness(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    /// The lists in the last grant that this node received.
    unreachable: Vec<Incarnation>,
    excluded: Vec<NodeId>,
    failing_links: Vec<(NodeId, NodeId)>,
    /// On the Raft leader: when each incarnation becomes unreachable unless it asks again.
    deadlines: SmallMap<Incarnation, Instant>,
    /// The term and the time of the last list that this node made.
    listed: Option<(u64, Instant)>,
}

impl Liveness {
    /// Records a request for a lease of this `length`.
    pub(super) fn record_request(&self, from: Incarnation, length: Duration, now: Instant) {
        self.0.lock().deadlines.insert(from, now.plus(length));
    }

    /// Returns the list for a grant of the leader of `term`.
    pub(super) fn list(&self, state: &State, term: u64, now: Instant) -> Vec<Incarnation> {
        let Inner { unreachable, deadlines, listed, .. } = &mut *self.0.lock();
        let length = state.lease_limit();
        // After an election or a pause, this leader has missed requests. It starts from the last list that it received.
        // Otherwise its first grants would either hide all running nodes from clients, or bring back the dead ones.
        let previous = listed.replace((term, now));
        let has_missed = previous.is_none_or(|(listed_in, at)| listed_in != term || now.since(at) > length / 2);
        deadlines.retain(|node, _| state.is_current(node.node_id, node.incarnation_id));
        let is_overdue = |node: &Incarnation| {
            let initial = if unreachable.contains(node) { now } else { now.plus(length) };
            let deadline = deadlines.entry(*node).or_insert(initial);
            if has_missed {
                *deadline = initial.max(*deadline);
            }
            now >= *deadline
        };
        let nodes =
            state.nodes.iter().map(|(id, node)| Incarnation { node_id: *id, incarnation_id: node.incarnation_id });
        nodes.filter(is_overdue).collect()
    }

    pub(super) fn record_grant(
        &self,
        unreachable: Vec<Incarnation>,
        excluded: Vec<NodeId>,
        failing_links: Vec<(NodeId, NodeId)>,
    ) {
        let mut inner = self.0.lock();
        inner.unreachable = unreachable;
        inner.excluded = excluded;
        inner.failing_links = failing_links;
    }

    /// Returns the listed nodes that have not restarted or left since.
    pub(crate) fn silent(&self, state: &State) -> BTreeSet<NodeId> {
        let inner = self.0.lock();
        let current = inner.unreachable.iter().filter(|node| state.is_current(node.node_id, node.incarnation_id));
        current.map(|node| node.node_id).collect_ordered()
    }
}

impl Metadata {
    /// Returns the other nodes that have stopped asking for leases, or are excluded. The set is empty without a lease,
    /// because this node may then be the one that is cut off. Must not be called inside a view.
    pub fn unreachable_nodes(&self) -> BTreeSet<NodeId> {
        if !self.raft_node.holder.lease().is_valid() {
            return BTreeSet::new();
        }
        let mut nodes = self.view(|state| self.raft_node.liveness.silent(state));
        nodes.extend(self.excluded_nodes());
        nodes.remove(&self.raft_node.node_id);
        nodes
    }

    /// Returns the nodes that run but get no lease, because their links to other nodes fail.
    pub fn excluded_nodes(&self) -> Vec<NodeId> {
        self.raft_node.liveness.0.lock().excluded.clone()
    }

    /// Returns the failing links of the excluded nodes, each with the excluded end first, and this node's own to nodes
    /// that have a lease. A fault that affects all links excludes no node, so only the latter show it.
    pub fn failing_links(&self) -> Vec<(NodeId, NodeId)> {
        let mut links = self.raft_node.liveness.0.lock().failing_links.clone();
        if self.raft_node.holder.lease().is_valid() {
            let unreachable = self.unreachable_nodes();
            let running = self.raft_node.links.lasting_failures().into_iter().filter(|id| !unreachable.contains(id));
            links.extend(running.map(|other| (self.raft_node.node_id, other)));
        }
        links
    }
}

#[cfg(test)]
mod tests {
    use walrus_metadata::state::fixtures::cluster_in_racks;

    use walrus_metadata::state::DEFAULT_LEASE_LENGTH;

    use super::*;
    use crate::lease::tests::at;

    fn cluster() -> State {
        cluster_in_racks(&[""; 3])
    }

    /// Lets the nodes `asking` renew every 250 ms from `from_ms` to `to_ms`. Returns the unreachable nodes.
    fn renew(liveness: &Liveness, state: &State, term: u64, asking: &[u64], from_ms: u64, to_ms: u64) -> Vec<u64> {
        for now in (from_ms..=to_ms).step_by(250).map(at) {
            for node_id in asking.iter().copied().map(NodeId) {
                let incarnation_id = state.nodes[&node_id].incarnation_id;
                liveness.record_request(Incarnation { node_id, incarnation_id }, DEFAULT_LEASE_LENGTH, now);
                liveness.record_grant(liveness.list(state, term, now), Vec::new(), Vec::new());
            }
        }
        liveness.silent(state).iter().map(|node_id| node_id.0).collect()
    }

    #[test]
    fn a_node_is_unreachable_after_a_lease_length_until_it_asks_again_or_restarts() {
        let mut state = cluster();
        let liveness = Liveness::default();
        assert!(renew(&liveness, &state, 1, &[1], 0, 750).is_empty());
        assert_eq!(renew(&liveness, &state, 1, &[1], 1000, 1000), [2, 3]);
        assert_eq!(renew(&liveness, &state, 1, &[2], 1250, 1250), [3]);
        state.nodes.get_mut(&NodeId(3)).expect("exists").incarnation_id += 1;
        assert!(liveness.silent(&state).is_empty());
        assert!(renew(&liveness, &state, 1, &[1, 2], 1500, 2250).is_empty());
        assert_eq!(renew(&liveness, &state, 1, &[1, 2], 2500, 2500), [3]);
    }

    #[test]
    fn an_election_or_a_pause_of_the_leader_does_not_change_the_list() {
        let state = cluster();
        let old = Liveness::default();
        assert_eq!(renew(&old, &state, 1, &[1, 2], 0, 1000), [3]);
        assert_eq!(renew(&old, &state, 1, &[1], 9000, 9000), [3]);
        let new = Liveness::default();
        new.record_grant(old.list(&state, 1, at(9000)), Vec::new(), Vec::new());
        assert_eq!(renew(&new, &state, 2, &[2], 9500, 10_250), [3]);
        assert_eq!(renew(&new, &state, 2, &[2], 10_500, 10_500), [1, 3]);
    }
}
