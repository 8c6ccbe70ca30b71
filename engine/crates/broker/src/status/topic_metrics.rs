//! Sums the traffic and size of each topic's partitions on this node.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use walrus_common::collections::{CollectOrdered, SortCold};
use walrus_metadata::state::segment_spec::record_bytes;
use walrus_partitions::Log;
use walrus_store::Segment;

/// Maximum number of topics with metrics of their own. It bounds the number of series that clients can cause.
const TOPICS_MAX: usize = 1000;

/// This node's share of a topic. The shares of all nodes add up to the topic's totals.
#[derive(Debug, Default, Clone, Copy)]
pub struct TopicMetrics {
    pub records_in: u64,
    pub bytes_in: u64,
    pub records_out: u64,
    pub bytes_out: u64,
    /// The size of one replica of each partition that this node leads, without the evicted segments.
    pub size_bytes: u64,
    /// The size of those partitions in the bucket.
    pub remote_bytes: u64,
}

/// Returns the metrics of the [`TOPICS_MAX`] topics with the most traffic and data, and the number of other topics.
pub fn topic_metrics(log: &Log) -> (Vec<(String, TopicMetrics)>, u64) {
    let mut used = log.partitions().all();
    used.retain(|partition| partition.produced.records() > 0 || partition.consumed.records() > 0);
    log.context().metadata.view(|state| {
        let mut topics: BTreeMap<_, _> =
            state.topics.keys().map(|name| (name.as_str(), TopicMetrics::default())).collect_ordered();
        for partition in &used {
            let Some(info) = state.partition_by_id(partition.id) else { continue };
            let topic = topics.entry(&info.topic).or_default();
            topic.records_in += partition.produced.records();
            topic.bytes_in += partition.produced.bytes();
            topic.records_out += partition.consumed.records();
            topic.bytes_out += partition.consumed.bytes();
        }
        for info in state.partitions.values().filter(|info| info.last().leader == log.context().config.node_id) {
            // Look up the open segment by its number. The local partition may lag behind the metadata and still end
            // with a segment that is now sealed, whose bytes would then be counted twice.
            let open =
                log.partitions().by_id(info.id).and_then(|partition| partition.segment(info.last().uid(info.id)));
            let topic = topics.entry(&info.topic).or_default();
            topic.size_bytes +=
                info.segments.sealed_bytes() + record_bytes(open.as_ref().map_or(0, Segment::size_bytes));
            topic.remote_bytes += info.offloaded.as_deref().map_or(0, |offloaded| offloaded.bytes);
        }
        let mut topics = Vec::from_iter(topics);
        let omitted = topics.len().saturating_sub(TOPICS_MAX);
        if omitted > 0 {
            topics.sort_cold_by_key(|(_, topic)| {
                Reverse(topic.bytes_in + topic.bytes_out + topic.size_bytes + topic.remote_bytes)
            });
            topics.truncate(TOPICS_MAX);
        }
        (topics.into_iter().map(|(name, topic)| (name.to_owned(), topic)).collect(), omitted as u64)
    })
}
