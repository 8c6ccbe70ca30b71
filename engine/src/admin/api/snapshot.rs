//! Visits all partitions once, and keeps the totals per topic and per node that the pages share.

use std::collections::BTreeMap;
use std::sync::Arc;

use walrus_common::platform::clock::now_ms;
use walrus_common::platform::exec;
use walrus_common::types::{NodeId, Offset};
use walrus_metadata::state::{PartitionInfo, Phase, State};

use super::Api;
use crate::admin::peers::{NodeSummary, Request, Response};
use crate::broker::status;
use crate::log::in_sync::ReplicaStates;
use crate::log::partition::registry::PartitionRegistry;

pub(super) struct Snapshot {
    /// Milliseconds since the Unix epoch.
    pub at_ms: u64,
    pub states: Arc<ReplicaStates>,
    local: Arc<PartitionRegistry>,
    pub nodes: BTreeMap<NodeId, NodeTotals>,
    pub topics: BTreeMap<String, TopicTotals>,
}

#[derive(Default)]
pub(super) struct NodeTotals {
    /// `None` if the node did not respond or could not be asked.
    pub summary: Option<NodeSummary>,
    pub leads: usize,
    pub segments: usize,
    /// An estimate, which assumes that a partition's sealed segments have the same size.
    pub stored_bytes: u64,
    pub lagging_partitions: usize,
}

#[derive(Default)]
pub(super) struct TopicTotals {
    pub partitions: usize,
    pub segments: usize,
    pub records: u64,
    /// Size of one replica, without the evicted segments.
    pub bytes: u64,
    /// Size of the segments in the bucket.
    pub remote_bytes: u64,
    pub under_replicated_segments: usize,
    pub under_replicated: usize,
    pub leaderless: usize,
    pub losses: u64,
    /// The indices of the partitions that are under-replicated, leaderless or have lost data.
    pub unhealthy: Vec<u32>,
}

impl Snapshot {
    pub(super) async fn collect(api: &Api) -> Self {
        let members = api.members();
        let (mut responses, states) =
            tokio::join!(api.nodes.ask(members.clone(), Request::Node), api.broker.replica_states());
        let local = Arc::clone(api.broker.log.partitions());
        let mut snapshot = Snapshot { at_ms: now_ms(), states, local, nodes: BTreeMap::new(), topics: BTreeMap::new() };
        exec::block_in_place(|| {
            for node in members {
                let summary =
                    if let Some(Response::Node(summary)) = responses.remove(&node) { Some(summary) } else { None };
                snapshot.nodes.insert(node, NodeTotals { summary, ..NodeTotals::default() });
            }
            api.visit_partitions(|state, info| snapshot.add(state, info));
        });
        snapshot
    }

    fn add(&mut self, state: &State, info: &PartitionInfo) {
        let (end, is_leaderless) = (self.high_watermark(info), self.is_leaderless(info));
        let (open_bytes, sealed_bytes) = (self.open_bytes(info), info.segments.sealed_bytes());
        let is_under_replicated = self.states.is_under_replicated(state, info);
        let topic = self.topics.entry(info.topic.clone()).or_default();
        topic.partitions += 1;
        topic.segments += info.segments.len();
        topic.records += info.records_between(info.first_offset(), end);
        topic.bytes += sealed_bytes + open_bytes;
        topic.remote_bytes += info.offloaded.as_deref().map_or(0, |offloaded| offloaded.bytes);
        topic.under_replicated_segments += status::under_replicated_segments(state, info);
        topic.under_replicated += usize::from(is_under_replicated);
        topic.leaderless += usize::from(is_leaderless);
        topic.losses += info.losses;
        if is_under_replicated || is_leaderless || info.losses > 0 {
            topic.unhealthy.push(info.index);
        }
        let average_bytes = sealed_bytes / (info.segments.len() as u64 - 1).max(1);
        for (example, count) in info.segments.replica_sets() {
            for replica in &example.replicas {
                let Some(node) = self.nodes.get_mut(&replica.node_id) else { continue };
                node.segments += count;
                node.stored_bytes += if example.is_sealed() { average_bytes * count as u64 } else { open_bytes };
            }
        }
        for (id, node) in &mut self.nodes {
            node.leads += usize::from(info.last().leader == *id);
            node.lagging_partitions += usize::from(self.states.lags(state, info, *id));
        }
    }

    /// Returns the high watermark that the leader reported. During a rollover or a failover there is no report, and
    /// the local replica's is the best estimate.
    pub(super) fn high_watermark(&self, info: &PartitionInfo) -> Offset {
        let local = || Some(self.local.by_id(info.id)?.offsets().high_watermark);
        self.states.high_watermark(info.id).or_else(local).unwrap_or_default().max(info.last().base_offset)
    }

    /// Returns the size of the open segment, to within a byte per record.
    pub(super) fn open_bytes(&self, info: &PartitionInfo) -> u64 {
        self.high_watermark(info).since(info.last().base_offset) * self.states.record_bytes(info.id)
    }

    /// Returns true if the partition is being recovered, or its leader did not respond.
    pub(super) fn is_leaderless(&self, info: &PartitionInfo) -> bool {
        info.last().phase != Phase::Open || !self.is_reachable(info.last().leader)
    }

    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        self.states.has_report(node) || self.nodes.get(&node).is_some_and(|node| node.summary.is_some())
    }
}
