//! Lists share groups and reads their start offsets, for backups and mirrors.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::DescribeShareGroupOffsetsRequest;
use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;

use super::offsets::{Committed, Offsets};
use crate::kafka::mirror_messages::ListShareGroupsRequest;
use crate::kafka::{Cluster, KafkaError, To, check, group_coordinators, text};
use crate::output::table::cell;

/// Returns the share groups of a Walrus cluster with the topics that they have subscribed to, including the groups
/// that have only settings. Returns `None` if the brokers cannot list them.
pub(super) fn subscriptions(cluster: &mut Cluster) -> Result<Option<BTreeMap<String, Vec<String>>>, KafkaError> {
    cluster.retry(|cluster| {
        let coordinators = group_coordinators(cluster)?;
        let mut groups = BTreeMap::new();
        for node in &coordinators {
            let response = match cluster.call(To::Node(*node), &ListShareGroupsRequest {}) {
                Err(KafkaError::Protocol(_)) if !cluster.supports::<ListShareGroupsRequest>(0) => return Ok(None),
                response => response?,
            };
            check(response.error_code, Some("failed to list the share groups"))?;
            groups.extend(response.groups.into_iter().map(|group| (group.name, group.topics)));
        }
        if group_coordinators(cluster)? != coordinators {
            check(ResponseError::NotCoordinator.code(), Some("the group coordinators keep moving"))?;
        }
        Ok(Some(groups))
    })
}

/// Returns a share group's start offsets by topic. A topic from which it has not fetched yet may have none.
pub(super) fn start_offsets(cluster: &mut Cluster, group: &str) -> Result<BTreeMap<String, Offsets>, KafkaError> {
    let asked = DescribeShareGroupOffsetsRequestGroup::default().with_group_id(text(group).into()).with_topics(None);
    let request = DescribeShareGroupOffsetsRequest::default().with_groups(vec![asked]);
    let message = format!("failed to read the start offsets of share group `{}`", cell(group));
    cluster.retry(|cluster| {
        let mut found = BTreeMap::<String, Offsets>::new();
        for described in cluster.call(To::Coordinator(group), &request)?.groups {
            check(described.error_code, Some(&message))?;
            for topic in described.topics {
                let offsets = found.entry(topic.topic_name.to_string()).or_default();
                for partition in topic.partitions {
                    check(partition.error_code, Some(&message))?;
                    if partition.start_offset >= 0 {
                        let start = Committed { offset: partition.start_offset, metadata: String::new() };
                        offsets.insert(partition.partition_index, start);
                    }
                }
            }
        }
        Ok(found)
    })
}
