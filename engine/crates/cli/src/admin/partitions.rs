//! The offsets, health and disk use of all partitions.

use std::collections::{BTreeMap, HashMap};

use kafka_protocol::messages::DescribeLogDirsRequest;
use kafka_protocol::messages::describe_log_dirs_response::DescribeLogDirsResult;
use walrus_client::protocol::status::{Condition, PartitionRow};
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::split_partition;

use super::{count, parse_reply};
use crate::failure::Failure;
use crate::foreign;
use crate::kafka::{Cluster, To};
use crate::output::Output;
use crate::session::Session;

/// All partitions of the cluster, by topic and index.
#[derive(Debug)]
pub(crate) struct Partitions(BTreeMap<(String, i32), PartitionRow>);

impl Partitions {
    pub(crate) fn load(session: &mut Session) -> Result<Self, Failure> {
        foreign::check_before_short_request(&session.config)?;
        let rows: Vec<PartitionRow> = parse_reply(session.client()?.topics()?)?;
        let keyed = rows.into_iter().map(|row| {
            let (topic, index) = split_partition(&row.name);
            ((topic.to_owned(), index as i32), row)
        });
        Ok(Partitions(keyed.collect_ordered()))
    }

    /// Returns `None` for a partition that is so new that the node has not opened it yet.
    pub(crate) fn get(&self, topic: &str, index: i32) -> Option<&PartitionRow> {
        self.0.get(&(topic.to_owned(), index))
    }

    /// Returns each partition with its topic and index, in that order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, i32, &PartitionRow)> {
        self.0.iter().map(|((topic, index), partition)| (topic.as_str(), *index, partition))
    }

    /// Returns the partitions of a topic with their indexes, in that order.
    pub(super) fn of(&self, topic: &str) -> impl Iterator<Item = (i32, &PartitionRow)> + use<'_> {
        let partitions = self.0.range((topic.to_owned(), 0)..=(topic.to_owned(), i32::MAX));
        partitions.map(|((_, index), partition)| (*index, partition))
    }

    /// Returns the available partitions of a topic that may have an open transaction.
    pub(super) fn unstable(&self, topic: &str) -> Vec<i32> {
        let unstable = self.of(topic).filter(|(_, it)| {
            it.transactional
                && it.last_stable_offset != Some(it.next_offset)
                && it.condition() != Condition::Unavailable
        });
        unstable.map(|(index, _)| index).collect()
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
        let unavailable =
            self.iter().filter(|(topic, _, it)| it.condition() == Condition::Unavailable && is_shown(topic)).count();
        if unavailable > 0 {
            let partitions = count(unavailable as u64, "unavailable partition");
            output.note(&format!("the figures of {partitions} may be too low; see `walrus-cli cluster status`"));
        }
    }
}

/// The data directories of the nodes that responded, by node id.
#[derive(Debug)]
pub(super) struct Disks(SmallMap<i32, Vec<DescribeLogDirsResult>>);

impl Disks {
    pub(super) fn load(cluster: &mut Cluster, nodes: impl IntoIterator<Item = i32>, output: &Output) -> Self {
        let request = DescribeLogDirsRequest::default().with_topics(None);
        let ask = |node| {
            let response = cluster.call(To::Node(node), &request);
            let response = response.inspect_err(|error| output.note(&format!("the sizes omit node {node}: {error}")));
            Some((node, response.ok()?.results))
        };
        Disks(nodes.into_iter().filter_map(ask).collect_ordered())
    }

    /// Returns the bytes of all replicas, by topic and partition. Returns `None` if no node listed a directory, which
    /// is the answer to a user who may not describe the cluster.
    pub(super) fn bytes_by_partition(&self) -> Option<HashMap<(&str, i32), u64>> {
        self.0.values().flatten().next()?;
        let mut sizes = HashMap::new();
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
