//! Lets the simulation inspect a node, to check invariants that clients cannot observe.

use std::sync::{Arc, Weak};
use std::time::Duration;

use walrus_common::types::{NodeId, PartitionId};
use walrus_metadata::sim::replicas::ReplicaSetChange;
use walrus_metadata::state::State;

use crate::broker::Broker;
use crate::log::partition::AppendState;

/// A read-only handle to a node. It does not keep the node alive.
#[derive(Clone)]
pub struct Probe(Weak<Broker>);

impl Probe {
    pub(crate) fn new(broker: &Arc<Broker>) -> Self {
        Probe(Arc::downgrade(broker))
    }

    /// Returns true if the node believes that it is the Raft leader.
    pub fn leads_raft(&self) -> bool {
        self.0.upgrade().is_some_and(|broker| broker.log.metadata.leader() == Some(broker.log.config.node_id))
    }

    /// Returns the open segments that the node believes it leads under a valid lease, as (partition id, segment
    /// number).
    pub fn writable(&self) -> Vec<(PartitionId, u64)> {
        let Some(broker) = self.0.upgrade() else { return Vec::new() };
        let partitions = broker.log.partitions.all();
        let open = partitions.iter().filter(|partition| broker.log.knows_tail(partition)).filter_map(|partition| {
            let chain = partition.chain();
            matches!(chain.writing, AppendState::Open).then(|| (partition.id, chain.last().number))
        });
        open.collect()
    }

    /// Returns how often compaction has replaced segments, in all partitions.
    pub fn swaps(&self) -> u64 {
        self.0.upgrade().map_or(0, |broker| broker.log.partitions.all().iter().map(|partition| partition.swaps()).sum())
    }

    /// Returns whether the node's replica of a sealed segment is complete, or `None` if that is unknown right now.
    pub fn holds(&self, segment: &ReplicaSetChange) -> Option<bool> {
        let held = self.0.upgrade()?.log.store.held(segment.spec, segment.count).ok()?;
        Some(held >= segment.count)
    }

    /// Returns true if the node's metadata lists `node_id` as a member.
    pub fn knows(&self, node_id: NodeId) -> bool {
        self.0.upgrade().is_some_and(|broker| broker.log.metadata.view(|state| state.nodes.contains_key(&node_id)))
    }

    /// Returns the latest generation of `node_id` in the node's metadata.
    pub fn generation(&self, node_id: NodeId) -> Option<u64> {
        self.0.upgrade()?.log.metadata.view(|state| state.generation(node_id))
    }

    /// Returns the length of the longest lease that a node may hold, according to this node's metadata.
    pub fn lease_limit(&self) -> Duration {
        self.0.upgrade().map_or(Duration::ZERO, |broker| broker.log.metadata.view(State::lease_limit))
    }

    /// Returns the number of Raft voters, or 0 during a membership change.
    pub fn voters(&self) -> usize {
        let Some(broker) = self.0.upgrade() else { return 0 };
        let membership = broker.log.metadata.raft_metrics().membership_config;
        if let [one] = &membership.membership().get_joint_config()[..] { one.len() } else { 0 }
    }

    /// Returns the number of members in the node's metadata.
    pub fn members(&self) -> usize {
        self.0.upgrade().map_or(0, |broker| broker.log.metadata.view(|state| state.nodes.len()))
    }
}
