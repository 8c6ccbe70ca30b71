//! Reads and commits the offsets of a Kafka consumer group without joining it.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, DescribeClusterRequest, DescribeGroupsRequest, ListGroupsRequest,
    OffsetCommitRequest, OffsetFetchRequest,
};
use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, check, group_coordinators, text, topic_name};

/// Read in a bit set of authorized operations (KIP-430).
const READ_BIT: i32 = 1 << 3;
/// Describe in such a set.
const DESCRIBE_BIT: i32 = 1 << 8;

/// A committed offset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Committed {
    pub(super) offset: i64,
    /// The text that the consumer stored with the offset.
    pub(super) metadata: String,
}

/// A group's offsets in one topic, by partition.
pub(super) type Offsets = BTreeMap<i32, Committed>;

/// Returns true if the user may describe the cluster. Otherwise [`list_groups`] omits groups without any sign.
pub(super) fn sees_all_groups(cluster: &mut Cluster) -> Result<bool, KafkaError> {
    let request = DescribeClusterRequest::default().with_include_cluster_authorized_operations(true);
    let response = cluster.call(To::Any, &request)?;
    check(response.error_code, response.error_message.as_deref())?;
    Ok(response.cluster_authorized_operations & DESCRIBE_BIT != 0)
}

/// Returns all groups that the user may describe. Fails unless every coordinator is known to have answered.
pub(super) fn list_groups(cluster: &mut Cluster) -> Result<Vec<ListedGroup>, KafkaError> {
    cluster.retry(|cluster| {
        let coordinators = group_coordinators(cluster)?;
        let mut groups = Vec::new();
        for node in &coordinators {
            let response = cluster.call(To::Node(*node), &ListGroupsRequest::default())?;
            check(response.error_code, Some("failed to list the consumer groups"))?;
            groups.extend(response.groups);
        }
        // A coordinator that has moved to another broker meanwhile may have been asked on neither.
        if group_coordinators(cluster)? != coordinators {
            check(ResponseError::NotCoordinator.code(), Some("the group coordinators keep moving"))?;
        }
        Ok(groups)
    })
}

/// Returns the group's offsets by topic. A group that does not exist has none.
pub(super) fn fetch(cluster: &mut Cluster, group: &str) -> Result<BTreeMap<String, Offsets>, KafkaError> {
    fetch_with(cluster, OffsetFetchRequest::default(), group, |_| true)
}

/// Like [`fetch`] for the wanted topics, but fails if an open transaction may still change an offset (KIP-447).
pub(super) fn fetch_stable(
    cluster: &mut Cluster,
    group: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<BTreeMap<String, Offsets>, KafkaError> {
    fetch_with(cluster, OffsetFetchRequest::default().with_require_stable(true), group, is_wanted)
}

fn fetch_with(
    cluster: &mut Cluster,
    request: OffsetFetchRequest,
    group: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<BTreeMap<String, Offsets>, KafkaError> {
    let request = request.with_group_id(text(group).into()).with_topics(None);
    let response = cluster.call(To::Coordinator(group), &request)?;
    let message = format!("failed to read the offsets of group `{group}`");
    check(response.error_code, Some(&message))?;
    let mut topics = BTreeMap::<String, Offsets>::new();
    for topic in response.topics.into_iter().filter(|topic| is_wanted(&topic.name)) {
        for partition in topic.partitions {
            check(partition.error_code, Some(&message))?;
            if partition.committed_offset >= 0 {
                let metadata = partition.metadata.unwrap_or_default().to_string();
                let committed = Committed { offset: partition.committed_offset, metadata };
                topics.entry(topic.name.to_string()).or_default().insert(partition.partition_index, committed);
            }
        }
    }
    Ok(topics)
}

/// Commits offsets. Fails if the group has members.
pub(super) fn commit(cluster: &mut Cluster, group: &str, topic: &str, offsets: &Offsets) -> Result<(), Failure> {
    commit_topics(cluster, group, [(topic, offsets)])
}

/// Like [`commit`] for several topics, with one request.
pub(super) fn commit_topics<'a>(
    cluster: &mut Cluster,
    group: &str,
    topics: impl IntoIterator<Item = (&'a str, &'a Offsets)>,
) -> Result<(), Failure> {
    let partition = |(&partition, committed): (&i32, &Committed)| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(partition)
            .with_committed_offset(committed.offset)
            .with_committed_metadata(Some(text(&committed.metadata)))
    };
    let topic = |(topic, offsets): (&str, &Offsets)| {
        let partitions = offsets.iter().map(partition).collect();
        OffsetCommitRequestTopic::default().with_name(topic_name(topic)).with_partitions(partitions)
    };
    let topics: Vec<_> = topics.into_iter().filter(|(_, offsets)| !offsets.is_empty()).map(topic).collect();
    if topics.is_empty() {
        return Ok(());
    }
    let request = OffsetCommitRequest::default().with_group_id(text(group).into()).with_topics(topics);
    let message = format!("failed to commit the offsets of group `{group}`");
    let result = cluster.retry(|cluster| {
        let response = cluster.call(To::Coordinator(group), &request)?;
        let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        partitions.try_for_each(|partition| check(partition.error_code, Some(&message)))
    });
    result.map_err(|error| match error.code() {
        Some(ResponseError::UnknownMemberId) => has_members(group),
        Some(ResponseError::GroupIdNotFound) => Failure::Refused(format!(
            "`{group}` is a share group, which commits no offsets; read it with `consume --share`, or delete it and \
             reset its settings"
        )),
        _ => error.into(),
    })
}

/// Fails if the group has members, because [`commit`] would then fail.
pub(super) fn require_idle(cluster: &mut Cluster, group: &str) -> Result<(), Failure> {
    let request = DescribeGroupsRequest::default().with_groups(vec![text(group).into()]);
    let response = cluster.call(To::Coordinator(group), &request)?;
    let mut is_idle = response.groups.iter().all(|group| group.members.is_empty());
    if response.groups.iter().any(|group| group.error_code == ResponseError::GroupIdNotFound.code()) {
        // That request describes only classic groups.
        let request = ConsumerGroupDescribeRequest::default().with_group_ids(vec![text(group).into()]);
        is_idle = cluster.call(To::Coordinator(group), &request)?.groups.iter().all(|group| group.members.is_empty());
    }
    if is_idle { Ok(()) } else { Err(has_members(group)) }
}

/// Returns false if the user lacks Read on the group, which setting its offsets needs. The group need not exist.
pub(super) fn may_commit(cluster: &mut Cluster, group: &str) -> Result<bool, KafkaError> {
    let request =
        DescribeGroupsRequest::default().with_groups(vec![text(group).into()]).with_include_authorized_operations(true);
    let response = match cluster.call(To::Coordinator(group), &request) {
        Err(error) if error.code() == Some(ResponseError::GroupAuthorizationFailed) => return Ok(false),
        result => result?,
    };
    Ok(response.groups.iter().all(|group| group.authorized_operations & READ_BIT != 0))
}

fn has_members(group: &str) -> Failure {
    Failure::Refused(format!("group `{group}` has active members; stop its consumers, then run the command again"))
}
