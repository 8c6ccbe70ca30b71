//! Queries about racks. A node without a rack counts as a rack of its own.

use walrus_common::types::NodeId;

use super::{Replica, SegmentInfo, State};

impl State {
    /// Returns the rack that a node was started with.
    pub fn rack(&self, node_id: NodeId) -> Option<&str> {
        self.nodes.get(&node_id)?.rack.as_deref()
    }

    /// Returns true if both nodes fail when one rack does.
    pub fn share_rack(&self, a: NodeId, b: NodeId) -> bool {
        a == b || self.rack(a).is_some_and(|rack| self.rack(b) == Some(rack))
    }

    /// Counts the replicas that are in the rack of `node_id`.
    pub fn replicas_in_rack_of(&self, node_id: NodeId, replicas: &[Replica]) -> usize {
        replicas.iter().filter(|replica| self.share_rack(node_id, replica.node_id)).count()
    }

    /// Counts the replicated segments that have a whole write quorum in one rack. Losing that rack can lose
    /// acknowledged records.
    pub fn rack_exposed_segments(&self) -> usize {
        if self.nodes.values().all(|node| node.rack.is_none()) {
            return 0;
        }
        let is_exposed = |segment: &SegmentInfo| {
            let quorum = (segment.write_quorum as usize).max(2);
            let replicas = &segment.replicas;
            replicas.iter().any(|replica| self.replicas_in_rack_of(replica.node_id, replicas) >= quorum)
        };
        self.partitions.values().map(|partition| partition.segments.count_by_replicas(is_exposed)).sum()
    }
}

#[cfg(test)]
mod tests {
    use crate::state::fixtures::{cluster_in_racks, create_topic, replica};

    #[test]
    fn a_segment_is_exposed_if_one_rack_holds_a_write_quorum() {
        let exposed = |nodes: &[u64], write_quorum| {
            let mut state = cluster_in_racks(&["a", "a", "b", "c", "", ""]);
            state.apply(&create_topic("t", 3));
            state.named_mut("t").segments.edit(0, |segment| {
                (segment.replicas, segment.write_quorum) = (nodes.iter().copied().map(replica).collect(), write_quorum);
            });
            state.rack_exposed_segments()
        };
        assert_eq!(exposed(&[1, 2, 3], 2), 1);
        assert_eq!(exposed(&[1, 3, 4], 2), 0);
        assert_eq!(exposed(&[1, 5, 6], 2), 0);
        assert_eq!(exposed(&[1, 2, 3, 4, 5], 3), 0);
        assert_eq!(exposed(&[1], 1), 0, "a topic with one replica does not ask to survive a failure");
    }
}
