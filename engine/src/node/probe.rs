//! What the simulation looks at inside a node, to check what no client could see.

use std::sync::{Arc, Weak};

use walrus_metadata::sim::replicas::Renamed;

use crate::broker::Broker;
use crate::log::partition::AppendState;

/// A look into a node. Does not keep it alive.
#[derive(Clone)]
pub struct Probe(Weak<Broker>);

impl Probe {
    /// A look into the node of this broker.
    pub(crate) fn new(broker: &Arc<Broker>) -> Self {
        Probe(Arc::downgrade(broker))
    }

    /// Does the node believe that it is the Raft leader?
    pub fn leads_raft(&self) -> bool {
        self.0.upgrade().is_some_and(|broker| broker.log.metadata.leader() == Some(broker.log.config.node_id))
    }

    /// Segments of which the node would show the tail now, as (topic, number): it believes that it leads them,
    /// and its lease runs.
    pub fn writable(&self) -> Vec<(u64, u64)> {
        let Some(broker) = self.0.upgrade() else { return Vec::new() };
        let topics = broker.log.partitions.all();
        let open = topics.iter().filter(|topic| broker.log.knows_tail(topic)).filter_map(|topic| {
            let chain = topic.chain();
            matches!(chain.writing, AppendState::Open).then(|| (topic.id, chain.last().number))
        });
        open.collect()
    }

    /// Is the node's copy of a sealed segment whole? `None`: that cannot be told now.
    pub fn holds(&self, segment: &Renamed) -> Option<bool> {
        let held = self.0.upgrade()?.log.store.held(segment.spec, segment.count).ok()?;
        Some(held >= segment.count)
    }

    /// Does the node know another one as a member?
    pub fn knows(&self, node_id: u64) -> bool {
        self.0.upgrade().is_some_and(|broker| broker.log.metadata.view(|state| state.nodes.contains_key(&node_id)))
    }

    /// The newest generation in which the node has heard of another one.
    pub fn generation(&self, node_id: u64) -> Option<u64> {
        self.0.upgrade()?.log.metadata.view(|state| state.generation(node_id))
    }

    /// Nodes that vote in the metadata group; 0 while they are changing.
    pub fn voters(&self) -> usize {
        let metrics = self.0.upgrade().map(|broker| broker.log.metadata.raft_metrics_json()).unwrap_or_default();
        let configs = metrics["membership_config"]["membership"]["configs"].as_array().cloned().unwrap_or_default();
        if let [one] = &configs[..] { one.as_array().map_or(0, Vec::len) } else { 0 }
    }

    /// Nodes that the node knows as members.
    pub fn members(&self) -> usize {
        self.0.upgrade().map_or(0, |broker| broker.log.metadata.view(|state| state.nodes.len()))
    }
}
