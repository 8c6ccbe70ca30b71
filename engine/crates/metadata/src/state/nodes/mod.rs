//! Nodes in the metadata: how they come, come back, and leave.

use std::collections::BTreeMap;

use super::{NodeInfo, Outcome, State};
use crate::raft::types::{NodeId, raft_id};

impl State {
    /// The newest generation in which a node was ever registered.
    pub fn generation(&self, node_id: u64) -> Option<u64> {
        self.generations.get(&node_id).copied()
    }

    /// The generation of a node that comes with an empty directory.
    pub fn next_generation(&self, node_id: u64) -> u64 {
        self.generation(node_id).map_or(0, |newest| newest + 1)
    }

    /// The generation of a node that asks to be let in. One that asks again because the reply was lost, or whose earlier
    /// request comes late, keeps the generation that this run of it has: it may have started with that, and nobody would
    /// send entries to it under a newer one.
    pub fn generation_to_join(&self, node_id: u64, info: &NodeInfo) -> u64 {
        let is_same_run =
            |known: &&NodeInfo| (known.incarnation_id, &known.disk_id) == (info.incarnation_id, &info.disk_id);
        let known = self.nodes.get(&node_id).filter(is_same_run);
        known.map_or_else(|| self.next_generation(node_id), |known| known.generation)
    }

    /// How many nodes there are to hold copies: those that are to leave do not count.
    pub fn members(&self) -> usize {
        self.nodes.keys().filter(|node_id| !self.leaving.contains(node_id)).count()
    }

    /// Does the replica set of any segment name this node?
    pub fn holds_segments(&self, node_id: u64) -> bool {
        let mut segments = self.topics.values().flat_map(|topic| &topic.segments);
        segments.any(|segment| segment.replicas.iter().any(|replica| replica.node_id == node_id))
    }

    /// Is this node to leave, and does it hold nothing any more?
    pub fn may_go(&self, node_id: u64) -> bool {
        self.leaving.contains(&node_id) && !self.holds_segments(node_id)
    }

    /// Can those that stay decide without those that may go? `live`: nodes that hold a lease, with their runs; one that
    /// came back empty has a lease before it `can_vote`.
    pub fn others_suffice(&self, live: &BTreeMap<u64, u64>, can_vote: impl Fn(NodeId) -> bool) -> bool {
        let stays: Vec<_> = self.nodes.iter().filter(|(node_id, _)| !self.may_go(**node_id)).collect();
        let is_present = |(node_id, info): &&(&u64, &NodeInfo)| {
            live.get(node_id) == Some(&info.incarnation_id) && can_vote(raft_id(info.generation, **node_id))
        };
        2 * stays.iter().filter(is_present).count() > stays.len()
    }

    pub(crate) fn register_node(&mut self, node_id: u64, info: &NodeInfo) -> Outcome {
        let known = self.nodes.get(&node_id);
        let same = known.is_some_and(|is| (is.generation, &is.disk_id) == (info.generation, &info.disk_id));
        if !same && info.generation != self.next_generation(node_id) {
            return Outcome::Stale;
        }
        if !same {
            self.leaving.remove(&node_id);
        }
        // It is back, with or without its disk.
        self.declared_dead.remove(&node_id);
        self.generations.insert(node_id, info.generation);
        self.nodes.insert(node_id, info.clone());
        Outcome::Registered(info.generation)
    }

    pub(crate) fn leave_node(&mut self, node_id: u64, generation: u64, lost: bool) -> Outcome {
        let is_meant = self.nodes.get(&node_id).is_some_and(|info| info.generation == generation);
        // The others may have been told to leave since the caller looked.
        let is_last = self.members() == 1 && !self.leaving.contains(&node_id);
        if !is_meant || is_last {
            return Outcome::Stale;
        }
        self.leaving.insert(node_id);
        if lost {
            self.declared_dead.insert(node_id);
        }
        Outcome::Applied(vec![true])
    }

    pub(crate) fn remove_node(&mut self, node_id: u64, generation: u64) -> Outcome {
        let meant = self.nodes.get(&node_id).is_some_and(|info| info.generation == generation);
        if !meant || !self.leaving.contains(&node_id) || self.holds_segments(node_id) {
            return Outcome::Stale;
        }
        self.nodes.remove(&node_id);
        self.leaving.remove(&node_id);
        self.declared_dead.remove(&node_id);
        Outcome::Applied(vec![true])
    }
}

#[cfg(test)]
mod tests;
