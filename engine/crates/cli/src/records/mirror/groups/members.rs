//! Finds out which topics the members of a group read.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{ConsumerGroupDescribeRequest, DescribeGroupsRequest, ShareGroupDescribeRequest};

use crate::admin::group::assignment;
use crate::admin::group::share::is_share_group;
use crate::kafka::{Cluster, KafkaError, To, check};
use crate::output::table::cell;

pub(super) fn has_members(group: &ListedGroup) -> bool {
    !["Empty", "Dead"].contains(&group.group_state.as_str())
}

/// Returns the topics that a group's members read, or `None` if it has members whose topics are unknown.
pub(super) fn assigned_topics(cluster: &mut Cluster, group: &ListedGroup) -> Result<Option<Vec<String>>, KafkaError> {
    let mut topics = Vec::new();
    if !has_members(group) {
        return Ok(Some(topics));
    }

    let coordinator = To::Coordinator(&group.group_id);
    let ids = vec![group.group_id.clone()];
    let message = format!("failed to describe group `{}`", cell(&group.group_id));
    // Each protocol has its own request, which does not find the groups of the others.
    let is_stable = |error_code, state: &str| match check(error_code, Some(&message)) {
        Err(error) if error.code() == Some(ResponseError::GroupIdNotFound) => Ok(false),
        result => result.map(|()| ["Stable", "Empty"].contains(&state)),
    };

    if is_share_group(group) {
        for described in cluster.call(coordinator, &ShareGroupDescribeRequest::default().with_group_ids(ids))?.groups {
            if !is_stable(described.error_code, &described.group_state)? {
                return Ok(None);
            }
            // A worker that has just joined has no assignment yet.
            let subscribed = described.members.iter().flat_map(|member| &member.subscribed_topic_names);
            topics.extend(subscribed.map(|topic| topic.to_string()));
        }
        return Ok(Some(topics));
    }

    if group.group_type.eq_ignore_ascii_case("consumer") {
        for described in cluster.call(coordinator, &ConsumerGroupDescribeRequest::default().with_group_ids(ids))?.groups
        {
            if !is_stable(described.error_code, &described.group_state)? {
                return Ok(None);
            }
            let assigned = described.members.iter().flat_map(|member| &member.assignment.topic_partitions);
            topics.extend(assigned.map(|topic| topic.topic_name.to_string()));
        }
        return Ok(Some(topics));
    }

    for described in cluster.call(coordinator, &DescribeGroupsRequest::default().with_groups(ids))?.groups {
        if !is_stable(described.error_code, &described.group_state)? {
            return Ok(None);
        }
        for member in &described.members {
            match assignment(&member.member_assignment) {
                Some(assigned) if described.protocol_type.as_str() == "consumer" => topics.extend(assigned.into_keys()),
                _ => return Ok(None),
            }
        }
    }
    Ok(Some(topics))
}
