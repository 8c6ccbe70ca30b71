//! Plans how the cluster evens itself out. The plans are pure functions, and the log layer carries them out.
//!
//! [`pressure`] and [`evening`] decide which open segments end early, and where the next ones go. The first follows the
//! load, and the second evens out what that leaves alone. Neither copies any data. [`disks`] decides which sealed
//! segments move. See `docs/decisions/013-self-balancing.md`.

pub mod disks;
pub mod evening;
mod leaders;
pub mod pressure;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::{HandoverCause, NodeId, Pressure, SegmentUid};

use crate::placement;
use crate::placement::{LiveNodes, Placer, Rules};
use crate::state::{PartitionIndex, PartitionInfo, Phase, Placement, Replica, SegmentAt, State};

/// Maximum number of steps of each kind in one plan.
const STEPS_MAX: usize = 1000;

/// What the controller knows about the nodes when it places a segment.
#[derive(Debug, Clone, Default)]
pub struct Leases {
    pub live: LiveNodes,
    /// The nodes whose disks cannot accept records.
    pub full: BTreeSet<NodeId>,
    /// What each node reported when it last renewed its lease.
    pub pressures: SmallMap<NodeId, Pressure>,
}

impl Leases {
    pub(crate) fn pressure(&self, node_id: NodeId) -> Pressure {
        self.pressures.get(&node_id).copied().unwrap_or_default()
    }

    /// Returns the nodes that get new segments, with their incarnation ids.
    pub fn usable(&self, state: &State) -> BTreeMap<NodeId, u64> {
        let mut usable = self.live.clone();
        usable.retain(|node_id, _| !self.full.contains(node_id) && !state.leaving.contains(node_id));
        usable
    }

    /// Returns the live nodes that are under pressure, or too close to it to take a new copy.
    pub fn without_room(&self, state: &State) -> BTreeSet<NodeId> {
        let is_short = |node_id| state.spaces.get(node_id).is_some_and(|space| !space.has_room_for(0));
        self.live.keys().filter(|id| self.pressure(**id).is_high() || is_short(*id)).copied().collect_ordered()
    }

    /// Returns the live nodes whose disks are full, or under pressure from a lack of space.
    pub fn out_of_space(&self, state: &State) -> BTreeSet<NodeId> {
        let is_short = |node_id| state.spaces.get(node_id).is_some_and(|space| space.pressure().is_high());
        self.live.keys().filter(|id| self.full.contains(id) || is_short(*id)).copied().collect_ordered()
    }

    /// Returns true if every node that is not leaving holds a lease.
    pub fn covers_all_nodes(&self, state: &State) -> bool {
        state.nodes.keys().all(|node_id| self.live.contains_key(node_id) || state.leaving.contains(node_id))
    }
}

/// Returns the replicas that a new segment with this leader would get if all nodes but `down` held a lease and had disk
/// space, or none if it could not be placed. Unlike [`Leases`], this is available on every node.
pub fn expected_replicas(
    state: &State,
    down: &BTreeSet<NodeId>,
    replication_factor: u32,
    leader: NodeId,
) -> Vec<NodeId> {
    let up = state.nodes.iter().filter(|(node_id, _)| !down.contains(node_id));
    let live = up.map(|(node_id, node)| (*node_id, node.incarnation_id)).collect_ordered();
    let placer = Placer::new(state, &live, &BTreeSet::new(), replication_factor);
    // Tools check this list long after they have read it, so it must not change with the free space.
    let all: Vec<NodeId> = state.nodes.keys().copied().collect();
    Some(placer.replicas(leader, &all, |_| ())).filter(|nodes| placer.placement(nodes).is_ok()).unwrap_or_default()
}

/// Returns true if `better` is spread over more racks than `set`, so that balancing would move a partition away from `set`.
pub fn gains_rack(state: &State, set: &[NodeId], better: &[NodeId]) -> bool {
    let mut rules = Rules::default();
    let rule = rules.get(state, set.len());
    better.len() == set.len() && rule.spread(better) < rule.spread(set)
}

/// A request to roll over an open segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Handover {
    pub segment: SegmentAt,
    /// The nodes of the next segment, starting with its leader. The followers may be left to [`placement`].
    pub to: Vec<NodeId>,
    pub cause: HandoverCause,
}

impl Handover {
    /// Returns the placement that the leader should propose.
    pub fn placement(&self, state: &State) -> Placement {
        let replica = |id: &NodeId| Some(Replica { node_id: *id, disk_id: state.nodes.get(id)?.disk_id.clone() });
        let replicas = self.to.iter().filter_map(replica).collect();
        Placement { leader: self.to.first().copied().unwrap_or_default(), replicas, ..Placement::default() }
    }
}

/// The open segments that should end early.
#[derive(Debug, Default)]
pub struct Plan {
    /// The handovers, by current leader.
    pub handovers: SmallMap<NodeId, Vec<Handover>>,
    /// The plan was cut off at its size limit, so another one should follow.
    pub is_partial: bool,
}

impl Plan {
    fn add(&mut self, partition: &PartitionInfo, to: Vec<NodeId>, cause: HandoverCause) {
        let last = partition.last();
        let segment =
            SegmentAt { uid: SegmentUid { partition_id: partition.id, number: last.number }, epoch: last.epoch };
        self.handovers.entry(last.leader).or_default().push(Handover { segment, to, cause });
    }
}

/// Returns the handovers for the open segments that are not on the nodes of their reassignment, because one of those
/// was down or the operator's request was interrupted. `misplaced` is the caller's index of such partitions.
pub fn plan_reassignments(state: &State, leases: &Leases, misplaced: &mut PartitionIndex) -> Plan {
    let is_misplaced = |partition: &PartitionInfo| {
        let last = partition.last();
        last.phase == Phase::Open && last.nodes().any(|node_id| partition.is_reassigned_from(node_id))
    };

    let mut plan = Plan::default();
    for partition in misplaced.filter(state, is_misplaced) {
        if let Some(reassignment) = &partition.reassignment
            && leases.live.contains_key(&partition.last().leader)
            && placement::reassignment_nodes(state, leases, partition).is_some()
        {
            plan.add(partition, reassignment.replicas.clone(), HandoverCause::Reassignment);
        }
    }
    plan
}

#[cfg(test)]
mod tests;
