//! Finds the records that may exist only on one node's disk.
//!
//! A node that starts before its volume is mounted looks exactly like one whose disk has been replaced. Once the cluster
//! accepts the new disk, recovery and repair take the old one for gone, and record as lost what only it had.
//!
//! *Invariant:* the cluster accepts no other disk for a node while the registered one may hold an only copy, unless an
//! operator has declared it lost.

use walrus_common::types::NodeId;

use super::{NodeInfo, PartitionInfo, Phase, Replica, SegmentInfo, State};

impl State {
    /// Returns true if registering `info` would give up a disk that no operator has declared lost.
    pub fn replaces_disk(&self, node_id: NodeId, info: &NodeInfo) -> bool {
        let has_other_disk = self.nodes.get(&node_id).is_some_and(|known| known.disk_id != info.disk_id);
        has_other_disk && !self.declared_dead.contains(&node_id)
    }

    /// Returns the partitions of which the node's registered disk may hold an only copy. Visits all partitions.
    pub fn only_copies(&self, node_id: NodeId) -> impl Iterator<Item = &PartitionInfo> {
        self.partitions.values().filter(move |partition| self.has_only_copy(node_id, partition))
    }

    /// Returns true if the node's registered disk may hold records of the partition that nothing else has.
    pub fn has_only_copy(&self, node_id: NodeId, partition: &PartitionInfo) -> bool {
        let is_held = |segment: &SegmentInfo| {
            segment.replicas.iter().any(|replica| replica.node_id == node_id && self.exists(replica))
        };
        let is_elsewhere = |replica: &Replica| {
            replica.node_id != node_id && self.exists(replica) && !self.declared_dead.contains(&replica.node_id)
        };

        // Only a running leader is known to have all records of a segment that is not sealed. Without one, the recovery
        // decides: it seals the segment if the other replicas are enough, and otherwise waits for this one.
        let last = partition.last();
        let has_leader = last.phase == Phase::Open
            && self.is_current(last.leader, last.leader_incarnation)
            && last.replicas.iter().any(|replica| replica.node_id == last.leader && is_elsewhere(replica));
        if is_held(last) && !has_leader {
            return true;
        }

        let is_only_here = |segment: &SegmentInfo| {
            let is_complete = |replica: &&Replica| !segment.incomplete.contains(&replica.node_id);
            segment.is_sealed() && is_held(segment) && !segment.replicas.iter().filter(is_complete).any(is_elsewhere)
        };
        if !partition.segments.replica_sets().any(|(example, _)| is_only_here(example)) {
            return false;
        }

        // After a compaction, the bucket has other files than the chain.
        let offloaded = partition.offloaded.as_ref().filter(|it| it.swaps == partition.compaction.swaps);
        let Some(offloaded) = offloaded else { return true };
        partition.segments.iter().any(|segment| segment.sealed_end() > Some(offloaded.end) && is_only_here(segment))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;
    use crate::state::fixtures::{cluster_in_racks, register, replica};
    use crate::state::tests::create;

    /// Returns three nodes and a partition. Node 2 leads its open segment, and `change` adjusts its sealed one, which
    /// starts out on nodes 1 and 2.
    fn cluster(open_on: &[u64], change: impl FnOnce(&mut SegmentInfo)) -> State {
        let mut state = cluster_in_racks(&["", "", ""]);
        state.apply(&create("t"));
        let open = SegmentInfo {
            number: 2,
            leader: NodeId(2),
            leader_incarnation: 20,
            replicas: open_on.iter().copied().map(replica).collect(),
            ..state.named("t").last().clone()
        };
        let phase = Phase::Sealed { count: 1, bytes: 1, at_ms: 0 };
        let mut sealed = SegmentInfo { number: 1, phase, replicas: vec![replica(1), replica(2)], ..open.clone() };
        change(&mut sealed);
        state.named_mut("t").segments = vec![sealed, open].into();
        state
    }

    fn is_needed(state: &State, node_id: u64) -> bool {
        state.only_copies(NodeId(node_id)).count() > 0
    }

    #[test]
    fn a_sealed_segment_needs_a_complete_copy_on_another_disk_that_still_exists() {
        assert!(!is_needed(&cluster(&[2], |_| {}), 1));
        assert!(is_needed(&cluster(&[2], |sealed| sealed.replicas = vec![replica(1)]), 1));
        assert!(is_needed(&cluster(&[2], |sealed| sealed.incomplete = vec![NodeId(2)]), 1));

        let mut replaced = cluster(&[2], |_| {});
        replaced.apply(&register(2, 1, "new"));
        assert_eq!([1, 2].map(|node_id| is_needed(&replaced, node_id)), [true, false]);

        let mut declared_dead = cluster(&[2], |_| {});
        declared_dead.apply(&Command::LeaveNode { node_id: NodeId(2), generation: 0, lost: true });
        assert!(is_needed(&declared_dead, 1));
    }

    #[test]
    fn an_open_segment_needs_a_leader_on_another_node_that_has_not_restarted() {
        let mut state = cluster(&[2, 3], |_| {});
        assert_eq!([1, 2, 3].map(|node_id| is_needed(&state, node_id)), [false, true, false]);
        state.apply(&register(2, 0, "disk 2"));
        assert_eq!([1, 2, 3].map(|node_id| is_needed(&state, node_id)), [false, true, true]);
    }

    #[test]
    fn a_disk_that_is_declared_lost_may_be_replaced() {
        let mut state = cluster(&[2], |_| {});
        let same = state.nodes[&NodeId(2)].clone();
        let other = NodeInfo { disk_id: "new".into(), ..same.clone() };
        assert_eq!([&same, &other].map(|info| state.replaces_disk(NodeId(2), info)), [false, true]);
        state.apply(&Command::LeaveNode { node_id: NodeId(2), generation: 0, lost: true });
        assert!(!state.replaces_disk(NodeId(2), &other));
    }
}
