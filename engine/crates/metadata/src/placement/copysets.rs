//! The list of replica sets that the cluster uses, after Cidon et al., "Copysets: Reducing the Frequency of Data Loss in
//! Cloud Storage" (USENIX ATC 2013). The fewer sets there are, the less likely it is that nodes which fail together hold
//! all replicas of some segment.
//!
//! ```text
//!  first ring    1 2 3 4 5 6     123 234 345 456 561 612
//!  second ring   2 1 4 3 6 5     214 143 436 365 652 521
//! ```
//! Each node starts one set in each ring, so there are at most two per node. The second ring lets the load avoid a slow
//! disk: in the first, all sets without node 1 share node 4. It swaps neighbours, so a new node changes only the end of
//! both rings, and sets that differ in one node let sealed segments move between all nodes.
//!
//! Racks alternate in the first ring, so that every node follows equally many leaders. In id order, the walk would
//! enter each rack at the same node, which would get most of that rack's replicas.
//!
//! The list depends only on the members and their racks. A failure does not change it.

use walrus_common::collections::{SmallMap, SortCold};
use walrus_common::types::NodeId;

use crate::state::State;

/// The listed sets of one size.
#[derive(Debug, Clone)]
pub(super) struct Copysets {
    /// The members in the order of the first ring, and then the nodes that are leaving.
    order: Vec<NodeId>,
    nodes: SmallMap<NodeId, Node>,
    /// For each ring, the set that starts at each of its members.
    rings: [Vec<Vec<NodeId>>; 2],
}

#[derive(Debug, Clone, Default)]
struct Node {
    /// Equal for the nodes of one rack. A node without a rack is a rack of its own.
    rack: usize,
    /// Its index in [`Copysets::order`].
    position: usize,
    /// The ring and the index of each set that has this node.
    sets: Vec<(usize, usize)>,
}

impl Copysets {
    /// Lists the sets of `count` nodes.
    pub(super) fn new(state: &State, count: usize) -> Self {
        let (members, leaving): (Vec<NodeId>, Vec<NodeId>) =
            state.nodes.keys().partition(|node_id| !state.leaving.contains(node_id));

        // The number and the size so far of each rack.
        let mut racks = SmallMap::new();
        let mut slots = Vec::with_capacity(state.nodes.len());
        let mut nodes = SmallMap::new();
        for node_id in members.iter().chain(&leaving).copied() {
            let next_rack = racks.len();
            let (rack, size) = racks.entry(state.rack(node_id).ok_or(node_id)).or_insert((next_rack, 0));
            slots.push((state.leaving.contains(&node_id), *size, *rack, node_id));
            nodes.insert(node_id, Node { rack: *rack, ..Node::default() });
            *size += 1;
        }
        slots.sort_cold();

        let order: Vec<NodeId> = slots.into_iter().map(|(.., node_id)| node_id).collect();
        let first = order[..members.len()].to_vec();
        let mut second = first.clone();
        second.chunks_mut(2).for_each(<[NodeId]>::reverse);

        let mut copysets = Copysets { order, nodes, rings: Default::default() };
        copysets.rings =
            [first, second].map(|ring| (0..ring.len()).map(|at| copysets.walk(&ring, at, count)).collect());
        copysets.index();
        copysets
    }

    /// Returns the node at `start` and the next ones in `ring`, passing over a rack while another has fewer of them.
    fn walk(&self, ring: &[NodeId], start: usize, count: usize) -> Vec<NodeId> {
        let mut set = vec![ring[start]];
        while set.len() < count {
            let free = || from(ring, start).copied().filter(|node_id| !set.contains(node_id));
            let neighbours = |node_id: &NodeId| self.in_rack_of(*node_id, &set);
            // The first search usually ends at once, which keeps the whole list linear in the number of nodes.
            let next = free().find(|node_id| neighbours(node_id) == 0).or_else(|| free().min_by_key(neighbours));
            let Some(next) = next else { break };
            set.push(next);
        }
        set
    }

    fn index(&mut self) {
        for (position, node_id) in self.order.iter().enumerate() {
            self.nodes[node_id].position = position;
        }
        for (ring, sets) in self.rings.iter().enumerate() {
            for (at, set) in sets.iter().enumerate() {
                set.iter().for_each(|node_id| self.nodes[node_id].sets.push((ring, at)));
            }
        }
    }

    fn position(&self, node_id: NodeId) -> usize {
        self.nodes.get(&node_id).map_or(0, |node| node.position)
    }

    /// Returns all nodes in ring order, ending with `last`. A choice that started at the lowest id would give a few
    /// nodes all the records.
    pub(super) fn nodes_after(&self, last: NodeId) -> impl Iterator<Item = NodeId> {
        from(&self.order, self.position(last) + 1).copied()
    }

    /// Returns all sets, beginning with the one that `first` starts in the first ring.
    pub(super) fn sets_from(&self, first: NodeId) -> impl Iterator<Item = &[NodeId]> {
        let start = self.position(first);
        self.rings.iter().flat_map(move |sets| from(sets, start)).map(Vec::as_slice)
    }

    /// Counts the nodes of `set` that are in the rack of `node_id`.
    pub(super) fn in_rack_of(&self, node_id: NodeId, set: &[NodeId]) -> usize {
        let rack = |node_id: &NodeId| self.nodes.get(node_id).map(|node| node.rack).ok_or(*node_id);
        let own = rack(&node_id);
        set.iter().filter(|other| rack(other) == own).count()
    }

    /// Counts the nodes of `set` that are outside the listed set that is closest to it.
    pub(super) fn distance(&self, set: &[NodeId]) -> usize {
        let touched = set.iter().filter_map(|node_id| self.nodes.get(node_id)).flat_map(|node| &node.sets);
        let outside = |listed: &[NodeId]| set.iter().filter(|node_id| !listed.contains(node_id)).count();
        touched.map(|(ring, at)| outside(&self.rings[*ring][*at])).min().unwrap_or(set.len())
    }
}

/// Goes once around `ring`, from the item at `start`.
fn from<T>(ring: &[T], start: usize) -> impl Iterator<Item = &T> {
    let (earlier, later) = ring.split_at(start.min(ring.len()));
    later.iter().chain(earlier)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::state::fixtures::cluster_in_racks;

    fn listed(racks: &[&str], first: u64) -> Vec<Vec<u64>> {
        let copysets = Copysets::new(&cluster_in_racks(racks), 3);
        copysets.sets_from(NodeId(first)).map(|set| set.iter().map(|node_id| node_id.0).collect()).collect()
    }

    #[test]
    fn without_racks_the_first_ring_is_in_id_order_and_the_second_swaps_neighbours() {
        let sets = listed(&[""; 6], 1);
        assert_eq!(sets[..6], [[1, 2, 3], [2, 3, 4], [3, 4, 5], [4, 5, 6], [5, 6, 1], [6, 1, 2]]);
        assert_eq!(sets[6..], [[2, 1, 4], [1, 4, 3], [4, 3, 6], [3, 6, 5], [6, 5, 2], [5, 2, 1]]);
    }

    #[test]
    fn every_rack_gets_one_replica_and_every_node_equally_many() {
        let racks = ["a", "a", "b", "b", "c", "c"];
        let sets = listed(&racks, 1);
        for set in &sets {
            assert_eq!(set.iter().map(|id| racks[*id as usize - 1]).collect::<BTreeSet<_>>().len(), 3, "{set:?}");
        }
        assert!((1..=6).all(|id| sets[..6].iter().filter(|set| set.contains(&id)).count() == 3));
    }

    #[test]
    fn a_small_rack_is_not_skipped() {
        assert_eq!(listed(&["a", "a", "a", "b", "c"], 2)[0], [2, 4, 5]);
    }

    #[test]
    fn the_distance_counts_the_replicas_that_must_move() {
        let copysets = Copysets::new(&cluster_in_racks(&[""; 30]), 3);
        let sets: [&[u64]; 5] = [&[3, 1, 2], &[1, 4], &[1, 2, 20], &[1, 10, 20], &[31]];
        let distance = |set: &[u64]| copysets.distance(&set.iter().copied().map(NodeId).collect::<Vec<_>>());
        assert_eq!(sets.map(distance), [0, 0, 1, 2, 1]);
    }
}
