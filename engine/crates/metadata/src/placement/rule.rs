//! The rule by which every copy of a segment is placed.
//!
//! Open segments, compaction's outputs, repair, decommissioning and the moves of sealed segments all compare replica
//! sets by their [`Rank`]. They differ only in which sets are possible, and in how they break ties.
//!
//! The rule reads nothing but the metadata, so all nodes agree on it. A writeback backlog is therefore no part of it. That
//! changes within a second, and only breaks ties.

use std::collections::BTreeMap;

use walrus_common::disk_space::DiskSpace;
use walrus_common::types::NodeId;

use super::copysets::Copysets;
use crate::state::State;

/// What is wrong with a replica set. Lower is better, and each field outranks those after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    pub(crate) spread: Spread,
    /// Number of nodes that get a new copy although it would bring them close to pressure.
    pub(crate) without_room: usize,
    /// Number of nodes by which the set differs from the nearest of the [`Copysets`].
    pub(crate) unlisted: usize,
}

/// How badly a replica set survives the loss of a node or a rack. Lower is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Spread {
    missing: usize,
    /// The sum, over the racks, of the square of their number of replicas.
    crowding: usize,
}

/// The records that a replica set is to store.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Records<'a> {
    /// Their size. It is 0 for an open segment, which moves on if it fills a disk.
    pub(crate) bytes: u64,
    /// The nodes that have them already, and so need no room.
    pub(crate) holders: &'a [NodeId],
}

/// The rule for one number of replicas. It is a copy, so that a long plan does not hold the metadata lock.
#[derive(Debug, Clone)]
pub(crate) struct Rule {
    count: usize,
    copysets: Copysets,
    /// A node that has not reported its space counts as having room.
    spaces: BTreeMap<NodeId, DiskSpace>,
}

impl Rule {
    pub(crate) fn new(state: &State, count: usize) -> Self {
        Rule { count, copysets: Copysets::new(state, count), spaces: state.spaces.clone() }
    }

    pub(crate) fn rank(&self, set: &[NodeId], records: Records<'_>) -> Rank {
        let lacks_room =
            |node_id: &&NodeId| !records.holders.contains(node_id) && !self.has_room(**node_id, records.bytes);
        Rank {
            spread: self.spread(set),
            without_room: set.iter().filter(lacks_room).count(),
            unlisted: self.copysets.distance(set),
        }
    }

    pub(crate) fn spread(&self, set: &[NodeId]) -> Spread {
        let crowding = set.iter().map(|node_id| self.copysets.in_rack_of(*node_id, set)).sum();
        Spread { missing: self.count.saturating_sub(set.len()), crowding }
    }

    pub(crate) fn has_room(&self, node_id: NodeId, bytes: u64) -> bool {
        self.spaces.get(&node_id).is_none_or(|space| space.lower_bound().has_room_for(bytes))
    }

    /// Returns all nodes in ring order, ending with `last`.
    pub(crate) fn nodes_after(&self, last: NodeId) -> impl Iterator<Item = NodeId> {
        self.copysets.nodes_after(last)
    }

    /// Returns the listed sets, beginning with the one that a new partition gets if `first` leads it.
    pub(crate) fn listed_from(&self, first: NodeId) -> impl Iterator<Item = &[NodeId]> {
        self.copysets.sets_from(first)
    }

    /// Returns the best replica set that begins with the `kept` nodes, and whose others are usable. Among sets of equal
    /// rank, it has the lowest `cost`, and then comes first in the ring from the first kept node.
    pub(crate) fn complete<C: Ord>(
        &self,
        kept: &[NodeId],
        records: Records<'_>,
        is_usable: impl Fn(NodeId) -> bool,
        cost: impl Fn(&[NodeId]) -> C,
    ) -> Vec<NodeId> {
        let first = kept.first().copied().unwrap_or_default();
        let key = |set: &[NodeId]| (self.rank(set, records), cost(set));
        let is_possible = |set: &&[NodeId]| {
            kept.iter().all(|node_id| set.contains(node_id))
                && set.iter().all(|node_id| kept.contains(node_id) || is_usable(*node_id))
        };
        let listed = self.listed_from(first).filter(is_possible).min_by_key(|set| key(set)).map(|set| {
            let others = set.iter().filter(|node_id| !kept.contains(node_id));
            kept.iter().chain(others).copied().collect::<Vec<_>>()
        });

        // A listed set is spread as well as the racks allow, so only a lack of room can make another one better.
        let has_room = |node_id: &NodeId| records.holders.contains(node_id) || self.has_room(*node_id, records.bytes);
        if let Some(listed) = listed.as_ref().filter(|listed| listed[kept.len()..].iter().all(has_room)) {
            return listed.clone();
        }

        let mut set = kept.to_vec();
        while set.len() < self.count {
            let free = self.nodes_after(first).filter(|node_id| !set.contains(node_id) && is_usable(*node_id));
            let Some(next) = free.min_by_key(|node_id| key(&[&set[..], &[*node_id]].concat())) else { break };
            set.push(next);
        }
        listed.filter(|listed| key(listed) <= key(&set)).unwrap_or(set)
    }
}

/// The rules for the numbers of replicas that a plan meets, each made when it is first needed.
#[derive(Debug, Clone, Default)]
pub(crate) struct Rules(BTreeMap<usize, Rule>);

impl Rules {
    pub(crate) fn get(&mut self, state: &State, count: usize) -> &Rule {
        self.0.entry(count).or_insert_with(|| Rule::new(state, count))
    }

    /// Returns a rule that [`Rules::get`] has made.
    pub(crate) fn known(&self, count: usize) -> &Rule {
        &self.0[&count]
    }
}

/// Returns `set` with `to` in the place of `from`.
pub(crate) fn replaced(set: &[NodeId], from: NodeId, to: NodeId) -> Vec<NodeId> {
    set.iter().map(|node_id| if *node_id == from { to } else { *node_id }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::{cluster_in_racks, fill_disks};

    /// Returns the replicas of a new segment that node 1 leads.
    fn chosen(racks: &[&str], down: &[u64], full: &[u64]) -> Vec<u64> {
        let mut state = cluster_in_racks(racks);
        fill_disks(&mut state, full);
        let is_usable = |node_id: NodeId| !down.contains(&node_id.0);
        let set = Rule::new(&state, 3).complete(&[NodeId(1)], Records::default(), is_usable, |_| ());
        set.iter().map(|node_id| node_id.0).collect()
    }

    #[test]
    fn a_set_leaves_the_list_only_if_no_listed_one_is_usable_and_has_room() {
        assert_eq!(chosen(&[""; 12], &[], &[]), [1, 2, 3]);
        assert_eq!(chosen(&[""; 12], &[2], &[]), [1, 11, 12]);
        assert_eq!(chosen(&[""; 12], &[], &[2, 12]), [1, 4, 3]);
        assert_eq!(chosen(&[""; 12], &[4], &[2, 12]), [1, 3, 5]);
    }

    #[test]
    fn racks_outrank_room() {
        assert_eq!(chosen(&["a", "a", "b", "b", "c"], &[], &[3, 5]), [1, 4, 5]);
    }

    #[test]
    fn a_rack_gets_two_replicas_while_another_is_down() {
        assert_eq!(chosen(&["a", "a", "b", "b", "c", "c"], &[5, 6], &[]), [1, 3, 2]);
    }
}
