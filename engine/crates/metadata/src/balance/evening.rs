//! Evens out the leaders and followers of the open segments, and brings leaders back to their racks.
//!
//! **Invariant:** this plan undoes no move for [pressure](super::pressure). A hot partition moves only to regain a replica,
//! a rack or a listed replica set, or to return to the rack of its leaders.

use std::collections::{BTreeMap, BTreeSet};

use walrus_common::collections::SmallMap;
use walrus_common::types::{HandoverCause, NodeId, PartitionId, Rotation};

use super::leaders::{self, Led};
use super::{Leases, Plan, STEPS_MAX};
use crate::placement::{self, Placer};
use crate::state::{PartitionInfo, Phase, State};

/// What a plan must leave alone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Restraints {
    /// The partitions that are placed by their load. They neither move for the numbers, nor count in them.
    pub hot: BTreeSet<PartitionId>,
    /// The nodes that get no further replica, unless one is missing or their rack is. See [`Leases::without_room`].
    pub without_room: BTreeSet<NodeId>,
    /// The nodes that get no further leader, not even of their own rack, because their links are slow or their disks keep
    /// filling up. They would only give it up again, at the cost of a recovery.
    pub unfit_to_lead: BTreeSet<NodeId>,
    /// Leaves the leaders of the topics with [`Rotation::Always`] alone. They change anyway, and a plan that reacted to
    /// that would never end.
    pub skips_rotating: bool,
}

/// The partitions whose leaders are evened out among each other.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Group<'a> {
    /// Unless set, their leaders move only to return to `racks`.
    is_evened: bool,
    is_rotating: bool,
    racks: &'a str,
    /// Every node has a replica, so a new leader needs no room.
    is_on_all_nodes: bool,
}

/// Returns the handovers that even out the leaders, and that give every open segment the followers that a new topic's
/// would get.
pub fn plan(state: &State, leases: &Leases, restraints: &Restraints) -> Plan {
    let usable = leases.usable(state);
    let mut groups: BTreeMap<Group<'_>, Vec<&PartitionInfo>> = BTreeMap::new();
    let mut staying = Vec::new();
    for partition in state.partitions.values() {
        let config = &state.topic_of(partition).config;
        let last = partition.last();
        // A rollover that cannot be placed would block the partition.
        let may_move = placement::can_store(state, &leases.live, &leases.full, config.replicas)
            && usable.contains_key(&last.leader)
            && last.phase == Phase::Open
            && partition.reassignment.is_none();
        if !may_move {
            continue;
        }
        if restraints.unfit_to_lead.contains(&last.leader) {
            staying.push(partition);
            continue;
        }

        let rotation = config.effective_rotation();
        let is_evened = match rotation {
            Rotation::Load => true,
            Rotation::Always => !restraints.skips_rotating,
            Rotation::Never => false,
        };
        let group = Group {
            is_evened: is_evened && !restraints.hot.contains(&partition.id),
            is_rotating: rotation == Rotation::Always,
            racks: state.leader_racks(&partition.topic, config),
            is_on_all_nodes: config.replicas as usize >= usable.len(),
        };
        groups.entry(group).or_default().push(partition);
    }

    let mut plan = Plan::default();
    let able = usable.keys().copied().filter(|node_id| !restraints.unfit_to_lead.contains(node_id));
    for (group, partitions) in groups {
        let nodes = state.in_first_rack(group.racks, able.clone());
        let has_room = |node_id: &NodeId| group.is_on_all_nodes || !restraints.without_room.contains(node_id);
        let leaders = Leaders { receives: nodes.iter().map(has_room).collect(), nodes };
        staying.extend(leaders.plan(state, partitions, group.is_evened, &mut plan));
    }

    // Otherwise a partition could be rolled over now, and again for a new leader in the next plan.
    if !plan.is_partial {
        replace_followers(state, leases, restraints, staying, &mut plan);
    }
    plan
}

/// The nodes that may lead the partitions of a [`Group`].
struct Leaders {
    /// In ascending order.
    nodes: Vec<NodeId>,
    /// Whether each has room for a further partition.
    receives: Vec<bool>,
}

impl Leaders {
    /// Adds the handovers that bring the leaders to these nodes, and with `evens_out`, that even them out. Returns the
    /// partitions whose leaders stay.
    fn plan<'a>(
        &self,
        state: &State,
        partitions: Vec<&'a PartitionInfo>,
        evens_out: bool,
        plan: &mut Plan,
    ) -> Vec<&'a PartitionInfo> {
        let index = |node_id: NodeId| self.nodes.binary_search(&node_id).ok();
        // Those that must move come last, because evening out takes the last partition of a node first.
        let (mut partitions, away): (Vec<_>, Vec<_>) =
            partitions.into_iter().partition(|partition| index(partition.last().leader).is_some());
        partitions.extend(away);

        // A leader returns to its rack even if no node there has room, because only a failure justifies another rack.
        let is_any_receiving = self.receives.contains(&true);
        let mut in_turn = (0..self.nodes.len()).filter(|at| self.receives[*at] || !is_any_receiving).cycle();
        let led = partitions.iter().map(|partition| {
            let held = partition.last().leader_and_followers().into_iter().find_map(index);
            let leader = held.or_else(|| in_turn.next()).expect("the partition's own leader is a candidate");
            Led { topic: state.topic_of(partition).id, leader }
        });
        let mut led: Vec<Led> = led.collect();
        if evens_out {
            plan.is_partial |= leaders::balance(&self.receives, &mut led, STEPS_MAX) == STEPS_MAX;
        }

        let next_leaders = led.into_iter().map(|led| self.nodes[led.leader]);
        let (staying, moving): (Vec<_>, Vec<_>) =
            partitions.into_iter().zip(next_leaders).partition(|(partition, next)| partition.last().leader == *next);
        plan.is_partial |= moving.len() > STEPS_MAX;
        for (partition, leader) in moving.into_iter().take(STEPS_MAX) {
            let last = partition.last();
            let mut to = vec![leader];
            // A partition that is not evened out keeps its nodes if one of them takes over.
            if !evens_out && last.nodes().any(|node_id| node_id == leader) {
                to.extend(last.nodes().filter(|node_id| *node_id != leader));
            }
            plan.add(partition, to, HandoverCause::Balance);
        }
        staying.into_iter().map(|(partition, _)| partition).collect()
    }
}

/// How readily the followers of a partition are replaced.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Followers {
    /// They become those of a new partition with the same leader.
    Even,
    /// They change only if the rule ranks another set higher.
    Hot,
    /// They change only to regain a replica or a rack.
    Fixed,
}

/// Adds the partitions that should have other followers, because a node or a rack has been added or has returned.
fn replace_followers(
    state: &State,
    leases: &Leases,
    restraints: &Restraints,
    partitions: Vec<&PartitionInfo>,
    plan: &mut Plan,
) {
    let mut placers = SmallMap::new();
    // Thousands of partitions share each set.
    let mut successors = BTreeMap::new();
    let mut steps = 0;
    for partition in partitions {
        let config = &state.topic_of(partition).config;
        let followers = match config.effective_rotation() {
            Rotation::Never => Followers::Fixed,
            _ if restraints.hot.contains(&partition.id) => Followers::Hot,
            _ => Followers::Even,
        };
        let key = (partition.last().leader_and_followers(), config.replicas, followers);
        let next = successors.entry(key).or_insert_with_key(|(current, replicas, _)| {
            let placer =
                placers.entry(*replicas).or_insert_with(|| Placer::new(state, &leases.live, &leases.full, *replicas));
            better_replicas(placer, restraints, current, followers)
        });

        if let Some(next) = next {
            plan.add(partition, next.clone(), HandoverCause::Balance);
            steps += 1;
        }
        if steps == STEPS_MAX {
            plan.is_partial = true;
            return;
        }
    }
}

/// Returns the set that should replace `current`, whose first node leads, if there is one.
fn better_replicas(
    placer: &Placer<'_>,
    restraints: &Restraints,
    current: &[NodeId],
    followers: Followers,
) -> Option<Vec<NodeId>> {
    let leader = current[0];
    let lacks_room = |node_id: NodeId| restraints.without_room.contains(&node_id) && !current.contains(&node_id);
    let next = match followers {
        Followers::Even => placer.replicas(leader, current, |set| set.iter().filter(|id| lacks_room(**id)).count()),
        Followers::Hot => placer.replicas_like(leader, current, lacks_room),
        Followers::Fixed => placer.replicas_keeping(leader, current, lacks_room),
    };

    // A follower that is down keeps its place unless another node can take it. A node without room gets a replica only
    // if one is missing, or if it adds a rack and has space. A busy rack would otherwise never be regained.
    let adds_node = next.iter().any(|node_id| !current.contains(node_id));
    let needs_room = next.iter().any(|node_id| lacks_room(*node_id)) && !placer.gains_rack(current, &next);
    let is_due = adds_node && next.len() >= current.len() + usize::from(needs_room);
    (is_due && placer.placement(&next).is_ok()).then_some(next)
}
