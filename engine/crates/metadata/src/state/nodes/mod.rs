//! Nodes, and the commands and queries for registering and decommissioning them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use walrus_common::level::Levels;
use walrus_common::types::NodeId;

use super::{Outcome, State};

/// The name of the listener of a node that has no named ones.
pub const DEFAULT_LISTENER: &str = "default";

/// A registered node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeInfo {
    /// Number of times this node id has rejoined with an empty data directory. The node's Raft id is `generation *
    /// 65536 + node id`.
    pub generation: u64,
    /// Disk id of its data directory, in hexadecimal.
    pub disk_id: String,
    /// Nodes in one rack may fail together, so a segment's replicas are spread over racks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// Id of its latest incarnation.
    pub incarnation_id: u64,
    /// `host:port` for other nodes.
    pub peer_address: String,
    /// `host:port` of its first listener for clients.
    pub client_address: String,
    /// The `host:port` of each named listener. Empty if the node has only [`DEFAULT_LISTENER`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub listeners: BTreeMap<String, String>,
    /// The feature levels at which its release can start. See [`Levels::registered`].
    pub levels: Levels,
}

impl NodeInfo {
    /// Returns the `host:port` that the node advertises for a listener, or `None` if it has no listener of that name.
    pub fn address_of(&self, listener: &str) -> Option<&str> {
        let is_default = self.listeners.is_empty() && listener == DEFAULT_LISTENER;
        if is_default { Some(&self.client_address) } else { self.listeners.get(listener).map(String::as_str) }
    }
}

impl State {
    /// Returns the latest generation under which this node id was ever registered.
    pub fn generation(&self, node_id: NodeId) -> Option<u64> {
        self.generations.get(&node_id).copied()
    }

    /// Returns true if this is the node's registered incarnation.
    pub fn is_current(&self, node_id: NodeId, incarnation_id: u64) -> bool {
        self.nodes.get(&node_id).is_some_and(|node| node.incarnation_id == incarnation_id)
    }

    /// Returns the generation that the node gets if it joins with an empty data directory.
    pub fn next_generation(&self, node_id: NodeId) -> u64 {
        self.generation(node_id).map_or(0, |newest| newest + 1)
    }

    /// Returns the generation to assign for a join request.
    ///
    /// A retried or delayed request from the same incarnation gets the same generation. The node may already have
    /// started with it, and would receive no Raft entries if it were registered under a newer one.
    pub fn generation_to_join(&self, node_id: NodeId, info: &NodeInfo) -> u64 {
        let is_same_run =
            |known: &&NodeInfo| (known.incarnation_id, &known.disk_id) == (info.incarnation_id, &info.disk_id);
        let known = self.nodes.get(&node_id).filter(is_same_run);
        known.map_or_else(|| self.next_generation(node_id), |known| known.generation)
    }

    /// Returns the number of nodes that can hold replicas, which excludes leaving nodes.
    pub fn members(&self) -> usize {
        self.nodes.keys().filter(|node_id| !self.leaving.contains(node_id)).count()
    }

    /// Returns true if the node is in the replica set of any segment.
    pub fn holds_segments(&self, node_id: NodeId) -> bool {
        self.partitions.totals().replicas_on(node_id) > 0
    }

    /// Returns true if the node is leaving and no longer holds any replica.
    pub fn is_removable(&self, node_id: NodeId) -> bool {
        self.leaving.contains(&node_id) && !self.holds_segments(node_id)
    }

    pub(crate) fn register_node(&mut self, node_id: NodeId, info: &NodeInfo) -> Outcome {
        let known = self.nodes.get(&node_id);
        let same = known.is_some_and(|is| (is.generation, &is.disk_id) == (info.generation, &info.disk_id));
        if !same && info.generation != self.next_generation(node_id) {
            return Outcome::Stale;
        }
        if self.generations.is_empty() {
            // This node founds the cluster, so no other release needs to be considered.
            self.level = self.level.max(info.levels.max);
        }
        if !info.levels.contains(self.level) {
            return Outcome::UnsupportedLevel(self.level);
        }
        if !same {
            self.leaving.remove(&node_id);
            self.spaces.remove(&node_id);
        }
        // The node is back, with or without its old disk, so it is no longer dead.
        self.declared_dead.remove(&node_id);
        self.generations.insert(node_id, info.generation);
        self.nodes.insert(node_id, info.clone());
        self.partitions.record_change_of_all();
        // `force-new-cluster` may have removed the nodes that disagreed.
        self.settle_defaults();
        self.finalize_security();
        Outcome::Registered(info.generation)
    }

    pub(crate) fn leave_node(&mut self, node_id: NodeId, generation: u64, lost: bool) -> Outcome {
        let is_meant = self.nodes.get(&node_id).is_some_and(|info| info.generation == generation);
        // The other nodes may have started leaving since the proposer checked.
        let is_last = self.members() == 1 && !self.leaving.contains(&node_id);
        if !is_meant || is_last {
            return Outcome::Stale;
        }
        self.leaving.insert(node_id);
        self.partitions.record_change_of_all();
        if lost {
            self.declared_dead.insert(node_id);
        }
        Outcome::Applied(vec![true])
    }

    pub(crate) fn remove_node(&mut self, node_id: NodeId, generation: u64) -> Outcome {
        let meant = self.nodes.get(&node_id).is_some_and(|info| info.generation == generation);
        if !meant || !self.leaving.contains(&node_id) || self.holds_segments(node_id) {
            return Outcome::Stale;
        }
        self.nodes.remove(&node_id);
        self.throttles.nodes.remove(&node_id);
        self.spaces.remove(&node_id);
        self.partitions.record_change_of_all();
        self.finalize_security();
        self.settle_defaults();
        self.leaving.remove(&node_id);
        self.declared_dead.remove(&node_id);
        Outcome::Applied(vec![true])
    }
}

#[cfg(test)]
mod tests;
