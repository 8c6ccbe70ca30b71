//! Visits all partitions once, and keeps the totals per topic and per node that the pages share.

use std::collections::BTreeMap;
use std::sync::Arc;

use walrus_client::protocol::status::{ClusterReport, Condition, Contact, Member};
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::platform::clock::now_ms;
use walrus_common::platform::exec;
use walrus_common::types::{NodeId, Offset, split_partition};
use walrus_metadata::state::{PartitionInfo, State};

use super::Status;
use crate::Replicas;
use crate::partition_state::under_replicated_segments;

pub struct Snapshot {
    /// Milliseconds since the Unix epoch.
    pub at_ms: u64,
    pub report: ClusterReport,
    pub replicas: Arc<Replicas>,
    /// The topics and indices of the partitions that the nodes name as failing.
    failing: BTreeMap<String, Vec<u32>>,
    pub nodes: SmallMap<NodeId, NodeTotals>,
    pub topics: BTreeMap<String, TopicTotals>,
}

#[derive(Default)]
pub struct NodeTotals {
    pub leads: usize,
    pub segments: usize,
    pub lagging_partitions: usize,
}

#[derive(Default)]
pub struct TopicTotals {
    pub partitions: usize,
    pub segments: usize,
    pub records: u64,
    /// Size of one replica, without the evicted segments.
    pub bytes: u64,
    /// Size of the segments in the bucket.
    pub remote_bytes: u64,
    pub under_replicated_segments: usize,
    pub under_replicated: usize,
    pub unavailable: usize,
    pub losses: u64,
    /// Number of partitions with a gap that no operator has accepted.
    pub incomplete: usize,
    /// Number of partitions in which requests keep failing.
    pub failing: usize,
    /// The indices of the partitions that are under-replicated, unavailable, incomplete or failing.
    pub unhealthy: Vec<u32>,
}

impl Status {
    pub async fn snapshot(&self) -> Snapshot {
        let (report, replicas) = tokio::join!(self.cluster(), self.broker.replicas());
        let nodes = self.members().into_iter().map(|node| (node, NodeTotals::default())).collect_ordered();
        let mut failing = BTreeMap::<String, Vec<u32>>::new();
        let requests = report.nodes.iter().filter_map(Member::report).flat_map(|node| &node.failing);
        for (topic, index) in requests.filter_map(|request| request.partition.as_deref()).map(split_partition) {
            failing.entry(topic.to_owned()).or_default().push(index);
        }
        let mut snapshot = Snapshot { at_ms: now_ms(), report, replicas, failing, nodes, topics: BTreeMap::new() };
        exec::block_in_place(|| self.visit_partitions(|state, info| snapshot.add(state, info)));
        snapshot
    }
}

impl Snapshot {
    fn add(&mut self, state: &State, info: &PartitionInfo) {
        let open_bytes = self.open_bytes(info);
        let sealed_bytes = info.segments.sealed_bytes();
        let Replicas { states, ends } = &*self.replicas;
        let condition = states.condition(state, info);
        let is_failing = self.is_failing(info);

        let topic = self.topics.entry(info.topic.clone()).or_default();
        topic.partitions += 1;
        topic.segments += info.segments.len();
        topic.records += ends.get(info).records_from(info.first_offset());
        topic.bytes += sealed_bytes + open_bytes;
        topic.remote_bytes += info.offloaded.as_deref().map_or(0, |offloaded| offloaded.bytes);
        topic.under_replicated_segments += under_replicated_segments(state, info);
        topic.under_replicated += usize::from(condition == Condition::UnderReplicated);
        topic.unavailable += usize::from(condition == Condition::Unavailable);
        topic.losses += info.losses;
        topic.incomplete += usize::from(info.has_open_loss());
        topic.failing += usize::from(is_failing);
        if condition != Condition::Healthy || info.has_open_loss() || is_failing {
            topic.unhealthy.push(info.index);
        }

        for (example, count) in info.segments.replica_sets() {
            for replica in &example.replicas {
                let Some(node) = self.nodes.get_mut(&replica.node_id) else { continue };
                node.segments += count;
            }
        }
        for (id, node) in &mut self.nodes {
            node.leads += usize::from(info.last().leader == *id);
            node.lagging_partitions += usize::from(states.lags(state, info, *id));
        }
    }

    pub fn high_watermark(&self, info: &PartitionInfo) -> Offset {
        self.replicas.ends.get(info).high_watermark
    }

    /// Returns the average size of an offset in the open segment, or 0 if the leader has not reported it.
    pub fn record_bytes(&self, info: &PartitionInfo) -> u64 {
        self.replicas.ends.report(info.id).map_or(0, |report| report.record_bytes)
    }

    /// Returns the size of the open segment, to within a byte per record.
    pub fn open_bytes(&self, info: &PartitionInfo) -> u64 {
        self.high_watermark(info).since(info.last().base_offset) * self.record_bytes(info)
    }

    /// Returns true if a node reports that requests to the partition keep failing.
    pub fn is_failing(&self, info: &PartitionInfo) -> bool {
        self.failing.get(&info.topic).is_some_and(|indices| indices.contains(&info.index))
    }

    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.report.node(node).is_some_and(|member| member.contact != Contact::Down)
    }
}
