//! Moves hot partitions off the nodes that are under [`Pressure`], by ending their open segments early.
//!
//! ```text
//!  node         1     2     3     4     5     6
//!  pressure    40    95    60    10    70    20
//!  segment 7    L     F     F
//!  segment 8    L           F     F                  the next listed set that has room
//! ```
//! **Invariants:** a partition moves only if one of its nodes is under pressure, and only to nodes with room. No move
//! lowers the number of a segment's replicas, or their spread over the racks. No segment ends before it is
//! [large enough](is_large_enough).
//!
//! The last two hold whatever pressures the nodes report. See `docs/decisions/055-rotation-by-load.md`.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};
use walrus_common::collections::{CollectOrdered, SmallMap, SortCold};
use walrus_common::types::{Durability, HandoverCause, NodeId, Pressure, Rotation};

use super::{Leases, Plan, STEPS_MAX};
use crate::placement::{Records, Rules, replaced};
use crate::state::{INTERNAL_TOPICS, PartitionInfo, Phase, SegmentAt, State};

/// One plan takes about this fraction of its writes off a node. If it took all, it would only swap busy and idle nodes.
const SHED_DIVISOR: u64 = 4;
/// A segment stays if it gets less than this fraction of the writes of the node's hottest one. Its move would not help.
const HOT_DIVISOR: u64 = 4;
/// The size from which a segment may end early, in a short chain.
const SEGMENT_BYTES_MIN: u64 = 8 << 20;
/// That size is added again for this many segments in the chain. The metadata that early rollovers add therefore grows
/// only with the square root of a partition's size.
const SEGMENTS_PER_STEP: u64 = 1000;

/// A leader's report on an open segment that is being written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HotSegment {
    pub segment: SegmentAt,
    /// The size of its file.
    pub bytes: u64,
    pub records: u64,
    /// What the partition has received since the leader's previous report.
    pub recent_bytes: u64,
}

/// A hot segment, and the replicas that are planned for its successor.
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
struct Candidate<'a> {
    partition: &'a PartitionInfo,
    recent_bytes: u64,
    may_rotate: bool,
    is_synced: bool,
    is_large_enough: bool,
    /// The leader comes first.
    next: Vec<NodeId>,
    is_moved: bool,
}

/// The state of one plan.
struct Planner<'a> {
    state: &'a State,
    rules: Rules,
    /// The usable nodes, each with the pressure that the moves so far are expected to give it.
    expected: SmallMap<NodeId, Pressure>,
    /// The nodes that have reported a high pressure.
    givers: Vec<NodeId>,
}

/// Returns true if one node is under pressure and another has room. Otherwise [`plan`] has nothing to do.
pub fn is_uneven(leases: &Leases) -> bool {
    let pressures = || leases.live.keys().map(|node_id| leases.pressure(*node_id));
    pressures().any(Pressure::is_high) && pressures().any(Pressure::leaves_room)
}

/// Returns the handovers that relieve the nodes under pressure. Its cost does not depend on the idle partitions.
pub fn plan(state: &State, leases: &Leases, hot: &[HotSegment]) -> Plan {
    let usable = leases.usable(state);
    let usable = usable.keys().copied();
    let expected: SmallMap<_, _> = usable.clone().map(|node_id| (node_id, leases.pressure(node_id))).collect_ordered();
    let mut givers: Vec<NodeId> = usable.filter(|node_id| leases.pressure(*node_id).is_high()).collect();
    givers.sort_cold_by_key(|node_id| Reverse(leases.pressure(*node_id)));

    let mut candidates: Vec<Candidate<'_>> = hot.iter().filter_map(|hot| Candidate::new(state, hot)).collect();
    let mut planner = Planner { state, rules: Rules::default(), expected, givers: givers.clone() };
    for giver in givers {
        planner.relieve(giver, &mut candidates);
    }

    let mut plan = Plan::default();
    for moved in candidates.into_iter().filter(|candidate| candidate.is_moved).take(STEPS_MAX) {
        plan.add(moved.partition, moved.next, HandoverCause::Pressure);
    }
    plan
}

impl Planner<'_> {
    /// Replaces `giver` in some of its hottest segments.
    fn relieve(&mut self, giver: NodeId, candidates: &mut [Candidate<'_>]) {
        let mut held: Vec<&mut Candidate<'_>> = candidates.iter_mut().filter(|it| it.next.contains(&giver)).collect();
        let total_bytes: u64 = held.iter().map(|it| it.recent_bytes).sum();
        // A synced segment has no backlog to leave behind. If it saturates this node by itself, it would the next too.
        let is_out_of_space = self.is_out_of_space(giver);
        held.retain(|it| it.may_rotate && (is_out_of_space || !it.is_synced || it.recent_bytes <= total_bytes / 4 * 3));
        let hottest_bytes = held.iter().map(|it| it.recent_bytes).max().unwrap_or(0);

        // Clients do not notice a new follower, and a segment that ends anyway costs no further rollover.
        held.retain(|it| it.is_large_enough && it.recent_bytes >= hottest_bytes / HOT_DIVISOR);
        held.sort_cold_by_key(|it| (it.next[0] == giver, !it.is_moved, Reverse(it.recent_bytes)));

        let mut shed_bytes = 0;
        for candidate in held {
            let Some(next) = self.best_replicas(giver, candidate) else { continue };

            // All of the giver's writes were enough to saturate a node, so each receiver is charged with its share of
            // them. Otherwise every segment of this plan would go to the same nodes.
            let share = Pressure::of(candidate.recent_bytes, total_bytes);
            for receiver in next.iter().filter(|node_id| !candidate.next.contains(node_id)) {
                self.expected[receiver] = self.expected[receiver].plus(share);
            }
            candidate.next = next;
            candidate.is_moved = true;

            shed_bytes += candidate.recent_bytes;
            if shed_bytes >= total_bytes / SHED_DIVISOR {
                return;
            }
        }
    }

    fn is_out_of_space(&self, node_id: NodeId) -> bool {
        self.state.spaces.get(&node_id).is_none_or(|space| space.pressure().is_high())
    }

    /// Returns the best replicas without `giver` whose new nodes have room, starting with the leader.
    fn best_replicas(&mut self, giver: NodeId, candidate: &Candidate<'_>) -> Option<Vec<NodeId>> {
        let is_out_of_space = self.is_out_of_space(giver);
        let Planner { state, rules, expected, givers } = self;
        let current = &candidate.next[..];
        let rule = rules.get(state, current.len());
        let has_room = |node_id: &NodeId| expected.get(node_id).is_some_and(|pressure| pressure.leaves_room());
        let stays = |node_id: &NodeId| *node_id != giver && current.contains(node_id) && expected.contains_key(node_id);
        let listed =
            rule.listed_from(giver).filter(|set| set.iter().all(|node_id| stays(node_id) || has_room(node_id)));

        // A backlog drains by itself, so the partition waits for a listed set. A lack of space lasts, and outranks the list.
        let others = rule.nodes_after(giver).filter(|to| is_out_of_space && !current.contains(to) && has_room(to));
        let sets = listed.map(<[NodeId]>::to_vec).chain(others.map(|to| replaced(current, giver, to)));

        let racks = state.leader_racks(&candidate.partition.topic, &state.topic_of(candidate.partition).config);
        let leaders = state.in_first_rack(racks, expected.keys().copied());
        let ranked = sets.filter_map(|mut set| {
            // After a failure, a crowded rack is better than a missing replica. Mere pressure does not justify it.
            let rank = Some(rule.rank(&set, Records { bytes: 0, holders: current }));
            let rank = rank.filter(|rank| rank.spread <= rule.spread(current))?;

            let may_lead = |at: &usize| set[*at] == current[0] || leaders.binary_search(&set[*at]).is_ok();
            let order = |at: &usize| (set[*at] != current[0], expected.get(&set[*at]).copied());
            let leader = (0..set.len()).filter(may_lead).min_by_key(order)?;
            set.rotate_left(leader);

            // A giver that stays would soon cost another move, and clients notice a new leader.
            let pressed = set.iter().filter(|node_id| givers.contains(node_id)).count();
            let added = || set.iter().filter(|node_id| !current.contains(node_id));
            let fullest = added().map(|node_id| expected[node_id]).max();
            Some(((rank, pressed, set[0] != current[0], fullest, added().count()), set))
        });
        ranked.min_by_key(|(key, _)| *key).map(|(_, set)| set)
    }
}

impl<'a> Candidate<'a> {
    /// Returns `None` if the report is outdated.
    fn new(state: &'a State, hot: &HotSegment) -> Option<Self> {
        let partition = state.partition_by_id(hot.segment.uid.partition_id)?;
        let last = partition.last();
        let is_open = last.phase == Phase::Open && last.number == hot.segment.uid.number;

        // A coordinator that moves has to load its log again, and all its clients wait for that.
        let may_rotate = !INTERNAL_TOPICS.contains(&&*partition.topic)
            && partition.reassignment.is_none()
            && state.topic_of(partition).config.effective_rotation() != Rotation::Never;
        is_open.then(|| Candidate {
            partition,
            recent_bytes: hot.recent_bytes,
            may_rotate,
            is_synced: state.topic_of(partition).config.effective_durability() == Durability::Synced,
            is_large_enough: is_large_enough(state, partition, hot),
            next: last.leader_and_followers(),
            is_moved: false,
        })
    }
}

/// Returns true if the segment has the minimum size for its chain, or is half full.
fn is_large_enough(state: &State, partition: &PartitionInfo, hot: &HotSegment) -> bool {
    let config = &state.topic_of(partition).config;
    let bytes_min = SEGMENT_BYTES_MIN * (1 + partition.segments.len() as u64 / SEGMENTS_PER_STEP);
    hot.bytes >= bytes_min.min(config.effective_segment_bytes() / 2) || hot.records >= config.segment_entries / 2
}

#[cfg(test)]
mod tests;
