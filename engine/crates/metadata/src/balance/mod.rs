//! Plans how the cluster evens itself out. The plans are pure functions, and the log layer carries them out.
//!
//! [`plan_handovers`] decides which open segments end early, and which node leads the next one. That copies no data.
//! [`disks`] decides which sealed segments move. See `docs/decisions/013-self-balancing.md`.

pub mod disks;
mod leaders;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::{NodeId, PartitionId, Rotation, SegmentUid};

use self::leaders::Led;
use crate::placement;
use crate::placement::LiveNodes;
use crate::state::{PartitionInfo, Phase, Replica, SegmentAt, State};

/// Maximum number of steps of each kind in one plan.
const STEPS_MAX: usize = 1000;

/// What the controller knows about the nodes when it places a segment.
#[derive(Debug, Clone)]
pub struct Leases {
    pub live: LiveNodes,
    /// The nodes whose disks cannot accept records.
    pub full: BTreeSet<NodeId>,
}

impl Leases {
    /// Returns the nodes that get new segments, with their incarnation ids.
    pub fn usable(&self, state: &State) -> BTreeMap<NodeId, u64> {
        let mut usable = self.live.clone();
        usable.retain(|node_id, _| !self.full.contains(node_id) && !state.leaving.contains(node_id));
        usable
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
    let leases = Leases {
        live: up.map(|(node_id, node)| (*node_id, node.incarnation_id)).collect_ordered(),
        full: BTreeSet::new(),
    };
    let replicas = placement::next_replicas(state, &leases, replication_factor, leader);
    replicas.into_iter().map(|replica| replica.node_id).collect()
}

/// A request to roll over an open segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Handover {
    pub segment: SegmentAt,
    /// The leader of the next segment. It is the current leader if only the followers change.
    pub to: NodeId,
}

/// The result of [`plan_handovers`].
#[derive(Debug, Default)]
pub struct Plan {
    /// The handovers, by current leader.
    pub handovers: SmallMap<NodeId, Vec<Handover>>,
    /// The plan was cut off at its size limit, so another one should follow.
    pub is_partial: bool,
}

impl Plan {
    fn add(&mut self, partition: &PartitionInfo, to: NodeId) {
        let last = partition.last();
        let segment =
            SegmentAt { uid: SegmentUid { partition_id: partition.id, number: last.number }, epoch: last.epoch };
        self.handovers.entry(last.leader).or_default().push(Handover { segment, to });
    }
}

/// Returns the handovers that even out the leaders, and that give every open segment the followers that a new one would
/// get. `load` returns a partition's write rate, or 0 if it is idle.
///
/// Partitions with [`Rotation::Always`] change their leaders anyway, and a plan that reacted to that would never end.
/// They are therefore balanced among themselves, and only if `with_rotating` is set.
pub fn plan_handovers(state: &State, leases: &Leases, load: impl Fn(PartitionId) -> u64, with_rotating: bool) -> Plan {
    let nodes: Vec<NodeId> = leases.usable(state).into_keys().collect();
    let config = |partition: &PartitionInfo| &state.topic_of(partition).config;
    let movable = state.partitions.values().filter_map(|partition| {
        let leader = nodes.binary_search(&partition.last().leader).ok()?;
        // A rollover that cannot be placed would block the partition.
        let can_store = placement::can_store(state, &leases.live, &leases.full, config(partition).replicas);
        let led = Led { topic: state.topic_of(partition).id, leader, load: load(partition.id) };
        (can_store && partition.last().phase == Phase::Open).then_some((partition, led))
    });
    let (rotating, fixed): (Vec<_>, Vec<_>) =
        movable.partition(|(partition, _)| config(partition).rotation == Rotation::Always);

    let mut plan = Plan::default();
    let mut staying = Vec::new();
    for (group, steps_max) in [(fixed, STEPS_MAX), (rotating, if with_rotating { STEPS_MAX } else { 0 })] {
        let (partitions, mut led): (Vec<&PartitionInfo>, Vec<Led>) = group.into_iter().unzip();
        plan.is_partial |= leaders::balance(nodes.len(), &mut led, steps_max) == STEPS_MAX;
        for (partition, led) in partitions.into_iter().zip(led) {
            if nodes[led.leader] == partition.last().leader {
                staying.push(partition);
            } else {
                plan.add(partition, nodes[led.leader]);
            }
        }
    }

    // Otherwise a partition could be rolled over now, and again for a new leader in the next plan.
    if !plan.is_partial {
        replace_followers(state, leases, staying, &mut plan);
    }
    plan
}

/// Adds the partitions whose next segment would have other followers, because a node or a rack has been added or has
/// returned.
fn replace_followers(state: &State, leases: &Leases, partitions: Vec<&PartitionInfo>, plan: &mut Plan) {
    let mut next_sets: SmallMap<(NodeId, u32), Vec<Replica>> = SmallMap::new();
    let is_misplaced = |partition: &&PartitionInfo| {
        let last = partition.last();
        let config = &state.topic_of(partition).config;
        let next = next_sets
            .entry((last.leader, config.replicas))
            .or_insert_with(|| placement::next_replicas(state, leases, config.replicas, last.leader));
        // A follower that is down keeps its place unless another node can take it.
        next.len() >= last.replicas.len() && next.iter().any(|replica| !last.replicas.contains(replica))
    };
    let misplaced: Vec<&PartitionInfo> = partitions.into_iter().filter(is_misplaced).take(STEPS_MAX).collect();
    plan.is_partial = misplaced.len() == STEPS_MAX;
    misplaced.into_iter().for_each(|partition| plan.add(partition, partition.last().leader));
}

#[cfg(test)]
mod tests;
