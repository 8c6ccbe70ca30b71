//! Applies the [rule](super::rule) to the copies of sealed segments that repair, decommissioning and compaction make.

use std::collections::BTreeSet;

use walrus_common::collections::SortCold;
use walrus_common::types::{NodeId, PartitionId, SegmentUid};

use super::rule::{Records, Rule, Rules};
use crate::state::{PartitionInfo, Replica, SegmentInfo, State};

/// An output may grow to this fraction of the free space of each of its nodes. Its inputs are deleted only afterwards.
pub const OUTPUT_SPACE_DIVISOR: u64 = 4;

/// A node's place among the candidates for a missing replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Turn {
    /// Number of candidates that go first.
    pub position: u32,
    /// By its last report, the node has room for the segment.
    pub has_room: bool,
    /// Another running candidate has room, and spreads the segment over the racks as well.
    pub has_substitute: bool,
}

/// Orders the candidates for missing and surplus replicas, in one state of the metadata. It keeps the rule between
/// segments, of which a lost node leaves thousands.
#[derive(Debug)]
pub struct Turns {
    down: BTreeSet<NodeId>,
    rules: Rules,
}

impl Turns {
    /// `down` are the nodes that are known not to respond.
    pub fn new(down: BTreeSet<NodeId>) -> Self {
        Turns { down, rules: Rules::default() }
    }

    /// Returns the turn of the node `me` to add a replica to a sealed segment, or `None` if it should add none.
    pub fn of(&mut self, state: &State, partition: &PartitionInfo, info: &SegmentInfo, me: NodeId) -> Option<Turn> {
        let target = state.target_replicas(&state.topic_of(partition).config);
        let holders: Vec<NodeId> = info.replicas.iter().filter(|it| state.exists(it)).map(|it| it.node_id).collect();
        let mut staying: Vec<NodeId> =
            holders.iter().copied().filter(|node_id| !state.leaving.contains(node_id)).collect();
        let is_under_replicated = staying.len() < target;
        staying.retain(|node_id| !partition.is_reassigned_from(*node_id));
        if staying.len() >= target {
            return None;
        }

        // A replica that is really missing must not wait for the nodes of a reassignment, which may be down.
        let is_wanted = |node_id: NodeId| is_under_replicated || !partition.is_reassigned_from(node_id);
        let takes =
            |node_id: &NodeId| !holders.contains(node_id) && !state.leaving.contains(node_id) && is_wanted(*node_id);

        let rule = self.rules.get(state, target);
        let records = Records { bytes: info.sealed_bytes(), holders: &holders };
        let ranked = state.nodes.keys().copied().filter(takes).map(|node_id| {
            let rank = rule.rank(&[&staying[..], &[node_id]].concat(), records);
            (partition.is_reassigned_from(node_id), rank, lot(state, partition.id, info.number, node_id), node_id)
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_cold();

        let position = ranked.iter().position(|(.., node_id)| *node_id == me)?;
        let (is_outside, own, ..) = ranked[position];
        let has_substitute = ranked.iter().any(|(other_is_outside, rank, _, node_id)| {
            let is_as_good = (*other_is_outside, rank.spread) <= (is_outside, own.spread) && rank.without_room == 0;
            is_as_good && *node_id != me && !self.down.contains(node_id)
        });
        Some(Turn { position: position as u32, has_room: own.without_room == 0, has_substitute })
    }

    /// Reduces the `replicas` of a sealed segment to its topic's factor. Those that are down or incomplete go first, and
    /// then those that crowd a rack. Among equals, the newest goes, so that a cancelled move is undone.
    pub fn remove_surplus(
        &mut self,
        state: &State,
        partition: &PartitionInfo,
        info: &SegmentInfo,
        replicas: &mut Vec<Replica>,
    ) {
        let target = state.target_replicas(&state.topic_of(partition).config);
        while replicas.len() > target {
            let rule = self.rules.get(state, target);
            let loss = |index: &usize| {
                let node_id = replicas[*index].node_id;
                let is_usable = !self.down.contains(&node_id) && !info.incomplete.contains(&node_id);
                let others: Vec<NodeId> = replicas.iter().map(|it| it.node_id).filter(|id| *id != node_id).collect();
                (is_usable, rule.spread(&others))
            };
            let index = (0..replicas.len()).rev().min_by_key(loss).expect("the target is at least 1");
            replicas.remove(index);
        }
    }
}

/// Returns a number that breaks ties between nodes: the lowest wins. It differs for each segment, and is lower for a
/// larger disk, which therefore receives more of them.
///
/// It depends on the segment's number and not on its file, or each pass of compaction would change the order.
fn lot(state: &State, partition_id: PartitionId, number: u64, node_id: NodeId) -> u128 {
    let segment = SegmentUid { partition_id, number }.scattered();
    let drawn = SegmentUid { partition_id: PartitionId(node_id.0), number: segment.into() }.scattered();
    (u128::from(drawn) << u64::BITS) / u128::from(state.disk_weight(node_id))
}

/// Returns true if the output that compaction is writing may take in the segment `number`, and so grow to `bytes`.
///
/// A merge copies that segment to the output's nodes. It must not end up on a worse replica set than it has, so that
/// compaction does not undo what pressure, repair or the balancer have done.
pub fn may_merge(state: &State, partition_id: PartitionId, number: u64, bytes: u64) -> bool {
    let Some(partition) = state.partition_by_id(partition_id) else { return false };
    let Some((output, input)) = partition.compaction.output().zip(partition.segments.by_number(number)) else {
        return false;
    };
    let to: Vec<NodeId> = output.nodes().collect();
    let holders: Vec<NodeId> = input.nodes().collect();

    let fits =
        |node_id: &NodeId| state.spaces.get(node_id).is_none_or(|it| bytes <= it.free_bytes / OUTPUT_SPACE_DIVISOR);
    let is_no_worse = || {
        let rule = Rule::new(state, state.target_replicas(&state.topic_of(partition).config));
        let rank = |set| rule.rank(set, Records { bytes, holders: &holders });
        // A merge is optional, so not even a better spread justifies one onto a node without room.
        rank(&to).without_room == 0 && rank(&to) <= rank(&holders)
    };
    to.iter().all(fits) && (to == holders || is_no_worse())
}

#[cfg(test)]
mod tests {
    use walrus_common::disk_space::DiskSpace;

    use super::*;
    use crate::state::fixtures::{cluster_in_racks, create_topic, fill_disks, replica, seal_on};
    use crate::state::{Command, CompactionStep, Incarnation, Reassignment};

    /// Returns the candidates for a segment in order, each with whether it has a substitute.
    fn candidates(state: &State, partition: &PartitionInfo, holders: &[u64], number: u64) -> Vec<(u64, bool)> {
        let replicas = holders.iter().copied().map(replica).collect();
        let info = SegmentInfo { number, replicas, ..partition.last().clone() };
        let turn =
            |node_id: &NodeId| Some((Turns::new([NodeId(6)].into()).of(state, partition, &info, *node_id)?, node_id.0));
        let mut turns: Vec<_> = state.nodes.keys().filter_map(turn).collect();
        turns.sort_by_key(|(turn, _)| turn.position);
        turns.into_iter().map(|(turn, node_id)| (node_id, turn.has_substitute)).collect()
    }

    fn cluster(racks: &[&str], replicas: u32) -> State {
        let mut state = cluster_in_racks(racks);
        state.apply(&create_topic("t", replicas));
        state
    }

    #[test]
    fn only_the_nodes_of_a_reassignment_copy_a_segment_unless_it_lacks_a_replica() {
        let state = cluster(&[""; 5], 2);
        let reassignment = Reassignment { replicas: vec![NodeId(3), NodeId(4)], original: Vec::new() };
        let partition = PartitionInfo { reassignment: Some(Box::new(reassignment)), ..state.named("t").clone() };
        assert_eq!(candidates(&state, &partition, &[1, 3], 1), [(4, false)]);
        assert_eq!(candidates(&state, &partition, &[1, 3, 4], 1), []);

        let for_repair = candidates(&state, &partition, &[3], 1);
        assert_eq!((for_repair[0].0, for_repair.len()), (4, 4));
    }

    #[test]
    fn the_surplus_is_a_replica_that_is_down_or_else_one_that_crowds_a_rack_or_else_the_newest() {
        let state = cluster(&["a", "a", "b", "b", "c", "c"], 3);
        let kept = |holders: &[u64]| {
            let partition = state.named("t");
            let mut replicas = holders.iter().copied().map(replica).collect();
            Turns::new([NodeId(6)].into()).remove_surplus(&state, partition, partition.last(), &mut replicas);
            replicas.iter().map(|replica| replica.node_id.0).collect::<Vec<_>>()
        };
        assert_eq!(kept(&[6, 1, 3, 2]), [1, 3, 2]);
        assert_eq!(kept(&[1, 2, 3, 5]), [1, 3, 5]);
        assert_eq!(kept(&[2, 3, 5, 1, 4]), [2, 3, 5]);
        assert_eq!(kept(&[6, 1]), [6, 1]);
    }

    #[test]
    fn repair_prefers_a_listed_set_unless_it_lacks_room() {
        let mut state = cluster(&[""; 12], 3);
        assert!((1..20).all(|number| [2, 3].contains(&candidates(&state, state.named("t"), &[1, 4], number)[0].0)));

        fill_disks(&mut state, &[2, 3]);
        let mut last = candidates(&state, state.named("t"), &[1, 4], 1).split_off(8);
        last.sort_unstable();
        assert_eq!(last, [(2, true), (3, true)]);
    }

    #[test]
    fn a_node_without_room_has_no_substitute_in_a_worse_rack_or_among_the_nodes_that_are_down() {
        let mut state = cluster(&["a", "a", "b", "b", "c", "c"], 3);
        fill_disks(&mut state, &[5]);
        assert_eq!(candidates(&state, state.named("t"), &[1, 3], 1)[..2], [(6, false), (5, false)]);
    }

    #[test]
    fn a_node_that_would_refuse_the_segment_is_no_substitute() {
        let has_substitute = |free_mib: u64| {
            let mut state = cluster(&[""; 4], 3);
            seal_on(&mut state, "t", &[&[1, 2]], 50 << 20);
            fill_disks(&mut state, &[4]);
            state.spaces.insert(NodeId(3), DiskSpace { total_bytes: 200 << 20, free_bytes: free_mib << 20 });
            let partition = state.named("t");
            Turns::new(BTreeSet::new()).of(&state, partition, &partition.segments[0], NodeId(4)).unwrap().has_substitute
        };
        assert_eq!([96, 115, 130].map(has_substitute), [false, false, true]);
    }

    #[test]
    fn a_larger_disk_receives_more_copies() {
        let mut state = cluster(&[""; 4], 3);
        for (node_id, total_bytes) in [(1, 1 << 40), (2, 1 << 40), (3, 1 << 38), (4, 1 << 40)] {
            state.spaces.insert(NodeId(node_id), DiskSpace { total_bytes, free_bytes: total_bytes });
        }
        let to_small = (1..=1000).filter(|number| candidates(&state, state.named("t"), &[1, 2], *number)[0].0 == 3);
        assert!((50..=250).contains(&to_small.count()));
    }

    #[test]
    fn compaction_merges_a_segment_only_onto_nodes_that_are_as_good() {
        let merges = |first: &[u64], second: &[u64], full: &[u64], bytes| {
            let mut state = cluster(&["a", "a", "b", "b", "c", "c"], 3);
            seal_on(&mut state, "t", &[first, second], 10);
            fill_disks(&mut state, full);
            let partition_id = state.named("t").id;
            let steps =
                [CompactionStep::Claim { holder: Incarnation::default() }, CompactionStep::OpenOutput { number: 1 }];
            for (steps, step) in (0..).zip(steps) {
                state.apply(&Command::Compact { partition_id, steps, step });
            }
            may_merge(&state, partition_id, 2, bytes)
        };
        assert!(merges(&[1, 3, 5], &[2, 4, 6], &[6], 20));
        assert!(!merges(&[1, 3, 5], &[1, 3, 6], &[5], 20), "the partition has left node 5");
        assert!(merges(&[1, 3, 5], &[1, 3, 5], &[5], 20), "a merge in place frees space");
        assert!(!merges(&[1, 3, 5], &[1, 3, 5], &[5], 1 << 30), "but a follower must be able to hold the output");
        assert!(!merges(&[1, 2, 3], &[1, 3, 5], &[], 20), "it would lose a rack");
        assert!(!merges(&[1, 3], &[1, 3, 5], &[], 20), "it would lose a replica");
    }
}
