//! The offsets, health and disk use of all partitions.

use std::collections::BTreeMap;

use kafka_protocol::messages::DescribeLogDirsRequest;
use kafka_protocol::messages::describe_log_dirs_response::DescribeLogDirsResult;
use serde::Deserialize;
use walrus_common::types::{NodeId, split_partition};
use walrus_metadata::state::Loss;

use super::{count, parse_reply};
use crate::failure::Failure;
use crate::foreign;
use crate::kafka::{Cluster, To};
use crate::output::Output;
use crate::session::Session;

/// One row of the `TOPICS` reply.
#[derive(Debug, Deserialize)]
pub(super) struct Partition {
    #[serde(rename = "topic")]
    pub(super) name: String,
    pub(super) first_offset: u64,
    pub(super) next_offset: u64,
    #[serde(default)]
    transactional: bool,
    /// `None` unless the partition is transactional and its leader knows the offset.
    pub(super) last_stable_offset: Option<u64>,
    /// The offset up to which compaction has got. `None` unless the topic is compacted.
    pub(super) compacted_offset: Option<u64>,
    /// The source of a mirror that has not been promoted.
    mirror_of: Option<String>,
    leader_node: Option<NodeId>,
    in_sync: Vec<NodeId>,
    pub(super) fully_replicated: bool,
    #[serde(default)]
    pub(super) possible_loss: Vec<Loss>,
    #[serde(default)]
    pub(super) cursors: BTreeMap<String, u64>,
}

impl Partition {
    /// Counts the retained records from `from` up to `to`. A gap can span a billion offsets, so it must not count.
    pub(super) fn records_between(&self, from: u64, to: u64) -> u64 {
        let from = from.max(self.first_offset);
        let missing = self.possible_loss.iter().map(|gap| gap.next.0.min(to).saturating_sub(gap.from.0.max(from)));
        to.saturating_sub(from).saturating_sub(missing.sum())
    }

    /// Counts the retained records from `offset` to the end.
    pub(super) fn records_from(&self, offset: u64) -> u64 {
        self.records_between(offset, self.next_offset)
    }

    /// Returns true if the partition cannot serve its records. A healthy one also lacks a leader while it rolls over.
    pub(super) fn is_unavailable(&self) -> bool {
        self.in_sync.is_empty() || (self.leader_node.is_none() && !self.fully_replicated)
    }
}

/// All partitions of the cluster, by topic and index.
#[derive(Debug)]
pub(super) struct Partitions(BTreeMap<(String, i32), Partition>);

impl Partitions {
    pub(super) fn load(session: &mut Session) -> Result<Self, Failure> {
        foreign::check_before_short_request(&session.config)?;
        let rows: Vec<Partition> = parse_reply(session.client()?.topics()?)?;
        let keyed = rows.into_iter().map(|row| {
            let (topic, index) = split_partition(&row.name);
            ((topic.to_owned(), index as i32), row)
        });
        Ok(Partitions(keyed.collect()))
    }

    /// Returns `None` for a partition that is so new that the node has not opened it yet.
    pub(super) fn get(&self, topic: &str, index: i32) -> Option<&Partition> {
        self.0.get(&(topic.to_owned(), index))
    }

    /// Returns each partition with its topic and index, in that order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, i32, &Partition)> {
        self.0.iter().map(|((topic, index), partition)| (topic.as_str(), *index, partition))
    }

    /// Returns the available partitions of a topic that may have an open transaction.
    pub(super) fn unstable(&self, topic: &str) -> Vec<i32> {
        let partitions = self.0.range((topic.to_owned(), 0)..=(topic.to_owned(), i32::MAX));
        let unstable = partitions.filter(|(_, it)| {
            it.transactional && it.last_stable_offset != Some(it.next_offset) && !it.is_unavailable()
        });
        unstable.map(|((_, index), _)| *index).collect()
    }

    /// Warns of each topic that `is_shown` and is still being mirrored or restored.
    pub(super) fn warn_of_mirrors(&self, output: &Output, is_shown: impl Fn(&str) -> bool) {
        for (topic, _, first) in self.iter().filter(|(topic, index, _)| *index == 0 && is_shown(topic)) {
            if let Some(source) = &first.mirror_of {
                output.note(&format!("`{topic}` is an unfinished copy of {source}, and rejects producers"));
            }
        }
    }

    /// Warns if the offsets of a topic that `is_shown` are unreliable.
    pub(super) fn warn_if_unavailable(&self, output: &Output, is_shown: impl Fn(&str) -> bool) {
        let unavailable = self.iter().filter(|(topic, _, it)| it.is_unavailable() && is_shown(topic)).count();
        if unavailable > 0 {
            let partitions = count(unavailable as u64, "unavailable partition");
            output.note(&format!("the figures of {partitions} may be too low; see `walrus-cli cluster status`"));
        }
    }
}

/// The data directories of the nodes that responded, by node id.
#[derive(Debug)]
pub(super) struct Disks(BTreeMap<i32, Vec<DescribeLogDirsResult>>);

impl Disks {
    pub(super) fn load(cluster: &mut Cluster, nodes: impl IntoIterator<Item = i32>, output: &Output) -> Self {
        let request = DescribeLogDirsRequest::default().with_topics(None);
        let ask = |node| {
            let response = cluster.call(To::Node(node), &request);
            let response = response.inspect_err(|error| output.note(&format!("the sizes omit node {node}: {error}")));
            Some((node, response.ok()?.results))
        };
        Disks(nodes.into_iter().filter_map(ask).collect())
    }

    /// Returns the bytes of all replicas, by topic and partition. Returns `None` if no node listed a directory, which
    /// is the answer to a user who may not describe the cluster.
    pub(super) fn bytes_by_partition(&self) -> Option<BTreeMap<(&str, i32), u64>> {
        self.0.values().flatten().next()?;
        let mut sizes = BTreeMap::new();
        for topic in self.0.values().flatten().flat_map(|directory| &directory.topics) {
            for replica in &topic.partitions {
                *sizes.entry((topic.name.as_str(), replica.partition_index)).or_default() +=
                    replica.partition_size as u64;
            }
        }
        Some(sizes)
    }

    /// Returns the bytes of all replicas on one node.
    pub(super) fn bytes_on(&self, node: i32) -> Option<u64> {
        let topics = self.0.get(&node)?.iter().flat_map(|directory| &directory.topics);
        Some(topics.flat_map(|topic| &topic.partitions).map(|replica| replica.partition_size as u64).sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_and_deleted_records_do_not_count() {
        let row = r#"{"topic": "t", "first_offset": 10, "next_offset": 1005, "in_sync": [1], "fully_replicated": true,
            "possible_loss": [{"from": 20, "next": 1000, "exact": false}]}"#;
        let partition: Partition = parse_reply(row).expect("a valid row");
        assert_eq!([0, 15, 500, 1002, 2000].map(|offset| partition.records_from(offset)), [15, 10, 5, 3, 0]);
    }
}
