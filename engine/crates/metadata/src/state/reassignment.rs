//! An operator's reassignment, which moves all segments of a partition to the nodes that it lists.
//!
//! The metadata records only the goal. New segments are placed on the listed nodes, repair copies the sealed ones
//! there, and decommissioning drops the other replicas.
//!
//! **Invariant:** unless it is cancelled or replaced, a reassignment stays recorded for exactly as long as another node
//! holds a segment of the partition, or a segment has fewer replicas than it lists. An operator takes its end as the
//! permission to switch those nodes off.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use walrus_common::types::{NodeId, PartitionId};

use super::{PartitionInfo, SegmentInfo, State};

/// A reassignment that is in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reassignment {
    /// The nodes that are to hold the partition, starting with its leader.
    pub replicas: Vec<NodeId>,
    /// The nodes of the open segment when the reassignment began. Cancelling it returns the open segment to them.
    pub original: Vec<NodeId>,
}

/// Starts, replaces or cancels the reassignment of one partition. See [`Command::Reassign`](super::Command::Reassign).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReassignmentChange {
    pub partition_id: PartitionId,
    /// The reassignment that the proposer saw. The change is stale if another one is in progress.
    pub from: Option<Reassignment>,
    pub to: Option<Reassignment>,
}

impl PartitionInfo {
    /// Returns true if a reassignment is moving the partition to other nodes than this one.
    pub fn is_reassigned_from(&self, node_id: NodeId) -> bool {
        self.reassignment.as_ref().is_some_and(|reassignment| !reassignment.replicas.contains(&node_id))
    }

    /// Returns the nodes that hold a segment but are not `listed`. The output of a compaction pass counts, because it
    /// may still enter the chain.
    pub fn holders_outside(&self, listed: &[NodeId]) -> BTreeSet<NodeId> {
        let segments = self.segments.replica_sets().map(|(example, _)| example).chain(self.compaction.output());
        let holders = segments.flat_map(SegmentInfo::nodes);

        // `collect` would buffer and sort all the duplicates.
        let mut outside = BTreeSet::new();
        outside.extend(holders.filter(|node_id| !listed.contains(node_id)));
        outside
    }

    /// Returns true if a reassignment is recorded that has nothing left to do.
    pub(super) fn has_completed_reassignment(&self) -> bool {
        let Some(Reassignment { replicas, .. }) = self.reassignment.as_deref() else { return false };
        let has_all_replicas = self.segments.replica_sets().all(|(info, _)| info.replicas.len() >= replicas.len());
        has_all_replicas && self.holders_outside(replicas).is_empty()
    }
}

impl State {
    pub(super) fn reassign(&mut self, change: &ReassignmentChange) -> bool {
        let Some(partition) = self.partitions.get_mut(&change.partition_id) else { return false };
        // The expected reassignment may have completed meanwhile, which is no conflict.
        if partition.reassignment.is_some() && partition.reassignment.as_deref() != change.from.as_ref() {
            return false;
        }
        partition.reassignment = change.to.clone().map(Box::new);
        true
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::{Offset, SegmentUid};

    use super::*;
    use crate::balance::{Leases, evening, plan_reassignments};
    use crate::placement::fill_in;
    use crate::state::fixtures::{cluster_in_racks, create_topic, replica};
    use crate::state::{Closing, Command, CompactionStep, Incarnation, Outcome, PartitionIndex, SegmentAt};

    fn ids(nodes: &[u64]) -> Vec<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    fn leases(live: &[u64]) -> Leases {
        Leases { live: live.iter().map(|id| (NodeId(*id), 10 * id)).collect(), ..Leases::default() }
    }

    fn place(state: &mut State, mut command: Command, live: &[u64]) {
        fill_in(&mut command, state, &leases(live), 0, &mut None).expect("enough nodes are live");
        state.apply(&command);
    }

    /// Returns four nodes, and a topic `t` with `rotate=always` on nodes 1 and 2.
    fn cluster() -> State {
        let mut state = cluster_in_racks(&[""; 4]);
        place(&mut state, create_topic("t", 2), &[1, 2]);
        state
    }

    /// Seals the open segment with `count` records, and returns the nodes of the next one in ascending order.
    fn roll_over(state: &mut State, count: u64, live: &[u64]) -> Vec<u64> {
        let partition = state.named("t");
        let segment = SegmentAt { uid: partition.last().uid(partition.id), epoch: partition.last().epoch };
        place(state, Command::SealAndOpen { closings: vec![Closing::new(segment, count, 1)], at_ms: 0 }, live);
        state.named("t").last().nodes().map(|id| id.0).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn reassign(state: &mut State, from: Option<&[u64]>, to: Option<&[u64]>) -> bool {
        let reassignment = |nodes| Reassignment { replicas: ids(nodes), original: ids(&[1, 2]) };
        let partition_id = state.named("t").id;
        let change = ReassignmentChange { partition_id, from: from.map(reassignment), to: to.map(reassignment) };
        state.apply(&Command::Reassign { changes: vec![change] }) == Outcome::Applied(vec![true])
    }

    fn move_first_segment(state: &mut State, to: &[u64]) {
        let uid = SegmentUid { partition_id: state.named("t").id, number: 1 };
        let from = state.named("t").segments[0].replicas.clone();
        let to = to.iter().copied().map(replica).collect();
        state.apply(&Command::SetReplicas { incarnation_id: 30, uid, from, to });
    }

    fn is_in_progress(state: &State) -> bool {
        state.named("t").reassignment.is_some()
    }

    /// Returns a cluster in which only the first segment, which is sealed, has yet to move to nodes 3 and 4.
    fn half_moved() -> State {
        let mut state = cluster();
        assert!(reassign(&mut state, None, Some(&[3, 4])));
        assert_eq!(roll_over(&mut state, 1, &[1, 2, 3, 4]), [3, 4]);
        state
    }

    #[test]
    fn a_reassignment_ends_with_the_last_replica_on_another_node() {
        let state = &mut half_moved();
        for replicas in [&[1, 2, 3, 4][..], &[2, 3, 4], &[3]] {
            move_first_segment(state, replicas);
            assert!(is_in_progress(state), "{replicas:?}");
        }
        move_first_segment(state, &[3, 4]);
        assert!(!is_in_progress(state));
    }

    #[test]
    fn a_reassignment_ends_when_retention_deletes_what_was_left_to_move() {
        let state = &mut half_moved();
        state.apply(&Command::Trim { partition_id: state.named("t").id, upto: Offset(1), configured: None });
        assert!(!is_in_progress(state));
    }

    #[test]
    fn a_reassignment_waits_for_a_compaction_output_on_the_old_nodes() {
        let state = &mut half_moved();
        let partition_id = state.named("t").id;
        let compact = |steps, step| Command::Compact { partition_id, steps, step };
        state.apply(&compact(0, CompactionStep::Claim { holder: Incarnation::default() }));
        state.apply(&compact(1, CompactionStep::OpenOutput { number: 1 }));
        move_first_segment(state, &[3, 4]);
        assert!(is_in_progress(state));

        state.apply(&compact(2, CompactionStep::Release));
        assert!(!is_in_progress(state));
    }

    #[test]
    fn a_change_does_not_undo_a_concurrent_one() {
        let state = &mut half_moved();
        assert!(!reassign(state, None, Some(&[2, 3])));
        assert!(reassign(state, Some(&[3, 4]), None));
        assert!(!is_in_progress(state));
    }

    #[test]
    fn new_segments_leave_the_listed_nodes_only_while_one_is_down_and_are_then_brought_back() {
        let state = &mut half_moved();
        let index = &mut PartitionIndex::default();
        let all = [1, 2, 3, 4];
        for _ in 0..4 {
            assert_eq!(roll_over(state, 1, &all), [3, 4]);
        }
        assert!(evening::plan(state, &leases(&all), &evening::Restraints::default()).handovers.is_empty());
        assert!(plan_reassignments(state, &leases(&all), index).handovers.is_empty());

        assert!(!roll_over(state, 1, &[1, 2, 3]).contains(&4));
        assert!(plan_reassignments(state, &leases(&[1, 2, 3]), index).handovers.is_empty());
        let plan = plan_reassignments(state, &leases(&all), index);
        let planned: Vec<_> = plan.handovers.values().flatten().map(|handover| handover.to.clone()).collect();
        assert_eq!(planned, [ids(&[3, 4])]);
    }
}
