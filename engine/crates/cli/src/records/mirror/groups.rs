//! Moves the offsets of consumer groups. Their leader epochs belong to the source, and are never copied.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{ConsumerGroupDescribeRequest, DescribeGroupsRequest};

use super::source::Source;
use super::topics::Topics;
use crate::admin::group::assignment;
use crate::admin::group::share::{RECREATE, is_share_group};
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, check};
use crate::output::table::cell;
use crate::records::offsets::{self, Offsets};
use crate::records::reader::stored_ranges;

/// The source's groups, as far as they concern the selected topics.
#[derive(Debug, Default)]
pub(super) struct Groups {
    /// By group and topic.
    offsets: BTreeMap<String, BTreeMap<String, Offsets>>,
    /// The groups whose members read one of the topics.
    active: BTreeSet<String>,
    /// Share groups, which have no offsets to copy.
    omitted: Vec<String>,
}

impl Groups {
    pub(super) fn load(source: &mut Source, topics: &Topics) -> Result<Self, Failure> {
        let mut groups = Groups::default();
        for listed in source.query(offsets::list_groups)? {
            let name = listed.group_id.to_string();
            if is_share_group(&listed) {
                groups.omitted.push(name);
                continue;
            }
            let committed =
                source.query(|cluster| offsets::fetch_stable(cluster, &name, |topic| topics.contains_key(topic)))?;
            let is_active = match source.query(|cluster| cluster.retry(|cluster| assigned_topics(cluster, &listed)))? {
                Some(assigned) => assigned.iter().any(|topic| topics.contains_key(topic)),
                None => !committed.is_empty(),
            };
            if is_active {
                groups.active.insert(name.clone());
            }
            if !committed.is_empty() {
                groups.offsets.insert(name, committed);
            }
        }
        Ok(groups)
    }

    pub(super) fn names(&self) -> Vec<&String> {
        self.offsets.keys().collect()
    }

    /// Returns the groups that have members, or have committed since `earlier`. Consumers that assign partitions
    /// themselves, as Flink's do, are not members.
    pub(super) fn active_since(&self, earlier: &Groups) -> BTreeSet<&String> {
        let moved = self.offsets.iter().filter(|(name, offsets)| earlier.offsets.get(*name) != Some(offsets));
        moved.map(|(name, _)| name).chain(&self.active).collect()
    }

    /// Returns the groups that have an offset in `topic` for which `test`, given the partition and the offset, is true.
    pub(super) fn with_offset(&self, topic: &str, test: impl Fn(i32, i64) -> bool) -> Vec<&String> {
        let matches = |offsets: &Offsets| offsets.iter().any(|(&partition, it)| test(partition, it.offset));
        let found = self.offsets.iter().filter(|(_, by_topic)| by_topic.get(topic).is_some_and(matches));
        found.map(|(name, _)| name).collect()
    }

    /// Commits the offsets in Walrus, and returns warnings. Never moves a group back.
    pub(super) fn commit(&self, cluster: &mut Cluster, topics: &Topics) -> Result<Vec<String>, Failure> {
        let mut ranges = BTreeMap::new();
        for (name, topic) in topics {
            ranges.insert(name, stored_ranges(cluster, name, &topic.partitions())?);
        }
        let not_copied = |name: &String| format!("share group `{}` was not copied; {RECREATE}", cell(name));
        let mut warnings: Vec<String> = self.omitted.iter().map(not_copied).collect();
        for (group, by_topic) in &self.offsets {
            let present = offsets::fetch(cluster, group)?;
            for (topic, committed) in by_topic {
                let mut missing = committed.clone();
                missing.retain(|partition, wanted| {
                    let Some(range) = ranges[topic].get(partition) else { return false };
                    let place =
                        || format!("group `{}` is at offset {} of {topic}/{partition}", cell(group), wanted.offset);
                    let present = present.get(topic).and_then(|offsets| offsets.get(partition));
                    if let Some(ahead) = present.filter(|present| present.offset > wanted.offset) {
                        warnings.push(format!(
                            "{} in the source, but keeps its offset {} in Walrus",
                            place(),
                            ahead.offset
                        ));
                        return false;
                    }
                    if !(range.start..=range.end).contains(&wanted.offset) {
                        warnings.push(format!(
                            "{}, outside the log ({} to {}), so its auto.offset.reset applies",
                            place(),
                            range.start,
                            range.end
                        ));
                    }
                    present != Some(wanted)
                });
                offsets::commit(cluster, group, topic, &missing).map_err(|failure| match failure {
                    Failure::Refused(text) => Failure::Refused(format!("in Walrus, {text}")),
                    other => other,
                })?;
            }
        }
        Ok(warnings)
    }
}

/// Returns the topics that a group's members read, or `None` if it has members whose topics are unknown.
fn assigned_topics(cluster: &mut Cluster, group: &ListedGroup) -> Result<Option<Vec<String>>, KafkaError> {
    let mut topics = Vec::new();
    if ["Empty", "Dead"].contains(&group.group_state.as_str()) {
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
