//! Chooses the followers of a segment by walking a ring of nodes from its leader.
//!
//! Racks alternate in the ring, so that every node follows equally many leaders. In id order, the walk would enter each
//! rack at the same node, which would get most of that rack's replicas.

use walrus_common::collections::{SmallMap, SortCold};
use walrus_common::types::NodeId;

use super::LiveNodes;
use crate::state::{Replica, State};

/// The live nodes in ring order, each with the number of its rack. Racks are numbered from 0.
pub(super) struct Ring(Vec<(NodeId, usize)>);

impl Ring {
    pub(super) fn new(state: &State, live: &LiveNodes) -> Self {
        // The number and the size so far of each rack. A node without a rack is a rack of its own.
        let mut racks = SmallMap::new();
        let mut ring = Vec::with_capacity(live.len());
        for node_id in live.keys().copied().filter(|node_id| state.nodes.contains_key(node_id)) {
            let next_rack = racks.len();
            let (rack, size) = racks.entry(state.rack(node_id).ok_or(node_id)).or_insert((next_rack, 0));
            ring.push((*size, *rack, node_id));
            *size += 1;
        }
        ring.sort_cold();
        Ring(ring.into_iter().map(|(_, rack, node_id)| (node_id, rack)).collect())
    }

    /// Returns up to `count` replicas, starting with `leader`. Each is the next node in the ring whose rack has the
    /// fewest replicas so far, so a rack gets a second one only if too few racks are live. The `preferred` nodes count as
    /// the first after the leader.
    pub(super) fn replicas(&self, state: &State, leader: NodeId, preferred: &[Replica], count: usize) -> Vec<Replica> {
        let mut ring = self.0.clone();
        ring.rotate_left(self.0.iter().position(|(node_id, _)| *node_id == leader).unwrap_or(0));
        for replica in preferred.iter().rev() {
            if let Some(at @ 1..) = ring.iter().position(|(node_id, _)| *node_id == replica.node_id) {
                ring[1..=at].rotate_right(1);
            }
        }

        let mut in_rack = vec![0; ring.len()];
        let mut replicas = Vec::new();
        while replicas.len() < count
            && let Some(next) = (0..ring.len()).min_by_key(|at| in_rack[ring[*at].1])
        {
            let (node_id, rack) = ring.remove(next);
            in_rack[rack] += 1;
            replicas.push(Replica { node_id, disk_id: state.nodes[&node_id].disk_id.clone() });
        }
        replicas
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::cluster_in_racks;

    const RACKS: [&str; 6] = ["a", "a", "b", "b", "c", "c"];

    fn chosen(racks: &[&str], live: &[u64], leader: u64, count: usize) -> Vec<u64> {
        let live = live.iter().map(|node_id| (NodeId(*node_id), 0)).collect();
        let state = cluster_in_racks(racks);
        let replicas = Ring::new(&state, &live).replicas(&state, NodeId(leader), &[], count);
        replicas.iter().map(|replica| replica.node_id.0).collect()
    }

    #[test]
    fn every_rack_gets_one_replica_and_every_node_equally_many() {
        let mut held = [0; 6];
        for leader in 1..=6 {
            let nodes = chosen(&RACKS, &[1, 2, 3, 4, 5, 6], leader, 3);
            assert_eq!(nodes[0], leader);
            let mut racks: Vec<&str> = nodes.iter().map(|node_id| RACKS[*node_id as usize - 1]).collect();
            racks.sort_unstable();
            assert_eq!(racks, ["a", "b", "c"]);
            nodes.iter().for_each(|node_id| held[*node_id as usize - 1] += 1);
        }
        assert_eq!(held, [3; 6]);
    }

    #[test]
    fn a_small_rack_is_not_skipped() {
        assert_eq!(chosen(&["a", "a", "a", "b", "c"], &[1, 2, 3, 4, 5], 2, 3), [2, 4, 5]);
    }

    #[test]
    fn a_rack_gets_two_replicas_while_another_is_down() {
        assert_eq!(chosen(&RACKS, &[1, 2, 3, 4], 1, 3), [1, 3, 2]);
    }

    #[test]
    fn without_racks_the_ring_is_in_id_order() {
        assert_eq!(chosen(&[""; 5], &[1, 2, 4, 5], 4, 3), [4, 5, 1]);
    }
}
