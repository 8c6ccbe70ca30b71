//! Chooses the followers of a segment by walking a ring of nodes from its leader.
//!
//! Racks alternate in the ring, so that every node follows equally many leaders. In id order, the walk would enter each
//! rack at the same node, which would get most of that rack's replicas.

use walrus_common::types::NodeId;

use super::LiveNodes;
use crate::state::{Replica, State};

/// Returns up to `count` replicas, starting with `leader`. Each is the next node in the ring whose rack has the fewest
/// replicas so far, so a rack gets a second one only if too few racks are live.
pub(super) fn replicas(state: &State, live: &LiveNodes, leader: NodeId, count: usize) -> Vec<Replica> {
    let mut ring: Vec<NodeId> = live.keys().copied().filter(|node_id| state.nodes.contains_key(node_id)).collect();
    ring.sort_by_cached_key(|node_id| {
        let rack = || live.keys().filter(|other| state.share_rack(*node_id, **other));
        (rack().position(|other| other == node_id), rack().next().copied())
    });
    let first = ring.iter().position(|node_id| *node_id == leader).unwrap_or(0);
    ring.rotate_left(first);
    let mut replicas = Vec::new();
    while replicas.len() < count
        && let Some(next) = (0..ring.len()).min_by_key(|at| state.replicas_in_rack_of(ring[*at], &replicas))
    {
        let node_id = ring.remove(next);
        replicas.push(Replica { node_id, disk_id: state.nodes[&node_id].disk_id.clone() });
    }
    replicas
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::cluster_in_racks;

    const RACKS: [&str; 6] = ["a", "a", "b", "b", "c", "c"];

    fn chosen(racks: &[&str], live: &[u64], leader: u64, count: usize) -> Vec<u64> {
        let live = live.iter().map(|node_id| (NodeId(*node_id), 0)).collect();
        let replicas = replicas(&cluster_in_racks(racks), &live, NodeId(leader), count);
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
