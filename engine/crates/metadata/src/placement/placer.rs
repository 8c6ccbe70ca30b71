//! Applies the [rule](super::rule) to open segments, whose nodes must also hold a lease.

use std::collections::BTreeSet;

use walrus_common::collections::CollectOrdered;
use walrus_common::types::NodeId;

use super::rule::{Records, Rule};
use super::{LiveNodes, PlacementError};
use crate::state::{Placement, Replica, State};

/// Places the segments of one replication factor. One command may place a thousand segments, so the candidates and the
/// rule are computed once for all of them.
pub(crate) struct Placer<'a> {
    state: &'a State,
    /// The nodes that may hold a new segment. `leaders` are those among them that may lead it. See [`candidates`].
    live: LiveNodes,
    leaders: BTreeSet<NodeId>,
    rule: Rule,
    replica_count: usize,
}

impl<'a> Placer<'a> {
    pub(crate) fn new(state: &'a State, live: &LiveNodes, full: &BTreeSet<NodeId>, replication_factor: u32) -> Self {
        let (live, leaders) = candidates(state, live, full, replication_factor);
        let replica_count = replica_count(state, replication_factor);
        Placer { state, live, leaders, rule: Rule::new(state, replica_count), replica_count }
    }

    pub(super) fn may_lead(&self, node_id: NodeId) -> bool {
        self.leaders.contains(&node_id)
    }

    /// Returns the nodes in the first usable of `racks`, without those that have no room, unless none has.
    pub(super) fn leaders_of_new_partitions(&self, racks: &str) -> Vec<NodeId> {
        let in_rack = self.state.in_first_rack(racks, self.leaders.iter().copied());
        let (with_room, others): (Vec<_>, Vec<_>) = in_rack.into_iter().partition(|id| self.rule.has_room(*id, 0));
        if with_room.is_empty() { others } else { with_room }
    }

    /// Returns the successor of `leader`: in the first usable of `racks`, with room, and with the lowest `cost`. Returns
    /// `leader` itself if it is the only candidate, or if it `may_stay` and is the only one in that rack.
    pub(super) fn next_leader<C: Ord>(
        &self,
        leader: NodeId,
        may_stay: bool,
        racks: &str,
        cost: impl Fn(NodeId) -> C,
    ) -> Option<NodeId> {
        let able = self.leaders.iter().copied().filter(|node_id| may_stay || *node_id != leader);
        let in_rack = self.state.in_first_rack(racks, able);
        let ordered = self.rule.nodes_after(leader).filter(|node_id| in_rack.binary_search(node_id).is_ok());
        let next = ordered.min_by_key(|node_id| (!self.rule.has_room(*node_id, 0), *node_id == leader, cost(*node_id)));
        next.or(self.may_lead(leader).then_some(leader))
    }

    /// Returns `leader` and the best followers for it, of which the current `holders` need no room. `cost` breaks ties.
    pub(crate) fn replicas<C: Ord>(
        &self,
        leader: NodeId,
        holders: &[NodeId],
        cost: impl Fn(&[NodeId]) -> C,
    ) -> Vec<NodeId> {
        self.rule.complete(&[leader], Records { bytes: 0, holders }, |node_id| self.live.contains_key(&node_id), cost)
    }

    /// Like [`Placer::replicas`], with as few changes to `current` as the rule allows.
    pub(crate) fn replicas_like(
        &self,
        leader: NodeId,
        current: &[NodeId],
        is_avoided: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        self.replicas(leader, current, |set| {
            let added = || set.iter().filter(|node_id| !current.contains(node_id));
            (added().count(), added().filter(|node_id| is_avoided(**node_id)).count())
        })
    }

    /// Like [`Placer::replicas_like`], but gives up a live one of the `wanted` nodes only to gain a rack.
    pub(crate) fn replicas_keeping(
        &self,
        leader: NodeId,
        wanted: &[NodeId],
        is_avoided: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        let is_live = |node_id| self.live.contains_key(&node_id);
        let mut kept = vec![leader];
        for node_id in wanted.iter().copied().filter(|node_id| is_live(*node_id)) {
            // The list comes from another node, and a repeated follower would count twice towards the write quorum.
            if !kept.contains(&node_id) && kept.len() < self.replica_count {
                kept.push(node_id);
            }
        }
        let avoided = |set: &[NodeId]| set.iter().filter(|node_id| is_avoided(**node_id)).count();
        let keeping = self.rule.complete(&kept, Records { bytes: 0, holders: wanted }, is_live, avoided);

        let free = self.replicas_like(leader, wanted, &is_avoided);
        if self.rule.spread(&free) < self.rule.spread(&keeping) { free } else { keeping }
    }

    /// Returns true if `next` is spread better than `current`, and its new nodes have room.
    pub(crate) fn gains_rack(&self, current: &[NodeId], next: &[NodeId]) -> bool {
        let rank = self.rule.rank(next, Records { bytes: 0, holders: current });
        rank.spread < self.rule.spread(current) && rank.without_room == 0
    }

    /// Returns the placement on `nodes`, the first of which leads. Fails unless it is live and they are a write quorum.
    pub(crate) fn placement(&self, nodes: &[NodeId]) -> Result<Placement, PlacementError> {
        let write_quorum = write_quorum(self.replica_count);
        let leader = nodes[0];
        let incarnation = self.live.get(&leader).filter(|_| nodes.len() >= write_quorum);
        let leader_incarnation = *incarnation.ok_or_else(|| self.too_few_nodes())?;

        let replica = |id: &NodeId| Replica { node_id: *id, disk_id: self.state.nodes[id].disk_id.clone() };
        let replicas = nodes.iter().map(replica).collect();
        Ok(Placement { leader, leader_incarnation, replicas, write_quorum: write_quorum as u32 })
    }

    pub(super) fn too_few_nodes(&self) -> PlacementError {
        let live = self.live.len().min(self.replica_count);
        PlacementError::TooFewNodes { needed: write_quorum(self.replica_count), live }
    }
}

/// Returns the live nodes that are not leaving.
fn staying_nodes(state: &State, live: &LiveNodes) -> LiveNodes {
    live.iter().filter(|(node_id, _)| !state.leaving.contains(node_id)).map(|(id, run)| (*id, *run)).collect_ordered()
}

/// Returns the nodes that may hold a new segment, and those among them that may lead it.
///
/// If too few nodes have disk space, a node with a full disk leads. It rejects writes with a clear error, whereas a
/// healthy leader would wait for a write quorum that never forms.
fn candidates(
    state: &State,
    live: &LiveNodes,
    full: &BTreeSet<NodeId>,
    replication_factor: u32,
) -> (LiveNodes, BTreeSet<NodeId>) {
    let staying = staying_nodes(state, live);
    let needed = write_quorum(replica_count(state, replication_factor));
    // Use leaving nodes while too few others are alive. Their replicas are moved before they are removed.
    let mut live = if staying.len() < needed { live.clone() } else { staying };

    if live.keys().filter(|node_id| !full.contains(node_id)).count() >= needed {
        live.retain(|node_id, _| !full.contains(node_id));
        let leaders = live.keys().copied().collect_ordered();
        return (live, leaders);
    }

    let full_nodes: BTreeSet<NodeId> = live.keys().copied().filter(|node_id| full.contains(node_id)).collect_ordered();
    let leaders = if full_nodes.is_empty() { live.keys().copied().collect_ordered() } else { full_nodes };
    (live, leaders)
}

pub(super) fn replica_count(state: &State, replication_factor: u32) -> usize {
    (replication_factor as usize).min(state.members()).max(1)
}

pub(super) fn write_quorum(replica_count: usize) -> usize {
    replica_count / 2 + 1
}
