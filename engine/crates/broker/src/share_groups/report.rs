//! What `SHARE-GROUP`, the console, the status and the metrics show of share groups.

use std::collections::BTreeMap;
use std::sync::Arc;

use walrus_client::protocol::share_group::{Lock, Member, ShareGroup, SharePartition, Unfinished};
use walrus_client::protocol::status::{FailingRecords, QueuedRecord};
use walrus_common::collections::CollectOrdered;
use walrus_common::types::split_partition;
use walrus_config::GroupConfig;
use walrus_context::access::{Operation, Resource, Session};
use walrus_context::error::BrokerError;
use walrus_context::jobs::NAMED_MAX;
use walrus_coordinators::groups::GroupError;
use walrus_coordinators::groups::share::{
    LastingFailures, ShareMemberDescription, SharePartitionDescription, StoredSettings,
};

use super::explain;
use crate::{Broker, settings};

impl Broker {
    /// Describes a share group without the topics and settings that `session` may not see. Returns `None` if there is
    /// no such share group. The caller must check Describe on it.
    pub async fn report_share_group(
        self: &Arc<Self>,
        session: &Session,
        name: &str,
    ) -> Result<Option<ShareGroup>, BrokerError> {
        let group = match self.describe_share_group(name).await {
            Err(GroupError::UnknownGroup) => return Ok(None),
            described => described.map_err(|error| explain(&error))?,
        };
        let shows = |topic: &str| session.allows(Operation::Describe, Resource::Topic(topic));
        let partitions = group.partitions.iter().filter(|partition| shows(&partition.topic));
        let shows_settings = session.allows(Operation::DescribeConfigs, Resource::Group(name));
        Ok(Some(ShareGroup {
            state: group.state().to_owned(),
            members: group.members.iter().map(|member| self.report_member(member, shows)).collect(),
            partitions: partitions.map(report_partition).collect(),
            settings: if shows_settings {
                with_defaults(group.settings, &self.context.config.groups)
            } else {
                BTreeMap::new()
            },
        }))
    }

    /// Returns the records that keep failing in the groups that this node coordinates. The first groups have an entry
    /// each, and the others share one.
    pub(crate) fn failing_records(&self) -> Vec<FailingRecords> {
        let all = self.groups.lasting_failures();
        let mut groups = all.chunk_by(|one, next| one.group == next.group);
        let mut report = Vec::new();
        for partitions in groups.by_ref().take(NAMED_MAX) {
            let first = partitions.iter().find(|it| it.is_full).unwrap_or(&partitions[0]);
            let example = self.log.partitions().by_id(first.partition_id).map(|partition| QueuedRecord {
                group: first.group.clone(),
                partition: partition.name.to_string(),
                offset: first.first.0,
            });
            report.push(FailingRecords { example, ..sum_failures(partitions.iter()) });
        }

        let others = sum_failures(groups.flatten());
        if others.partitions > 0 {
            report.push(others);
        }
        report
    }

    fn report_member(&self, described: &ShareMemberDescription, shows: impl Fn(&str) -> bool) -> Member {
        let mut assignment = BTreeMap::<String, Vec<i32>>::new();
        for (topic_id, index) in &described.assignment {
            if let Some(first) = self.log.partitions().by_id(*topic_id) {
                assignment.entry(split_partition(&first.name).0.to_owned()).or_default().push(*index as i32);
            }
        }
        assignment.retain(|topic, _| shows(topic));
        Member {
            id: described.id.clone(),
            client_id: described.member.client_id.clone(),
            host: described.member.address.map_or_default(|address| address.to_string()),
            assignment,
        }
    }
}

fn sum_failures<'a>(partitions: impl Iterator<Item = &'a LastingFailures>) -> FailingRecords {
    let mut sum = FailingRecords::default();
    for partition in partitions {
        sum.partitions += 1;
        sum.records += partition.count;
        sum.is_full |= partition.is_full;
    }
    sum
}

fn report_partition(partition: &SharePartitionDescription) -> SharePartition {
    let locks = partition.locks.iter().map(|lock| Lock {
        first_offset: lock.first_offset.0,
        last_offset: lock.last_offset.0,
        member: lock.member,
        delivery_count: lock.deliveries.into(),
        age_ms: lock.age_ms,
    });
    SharePartition {
        topic: partition.topic.clone(),
        partition: partition.index as i32,
        start_offset: partition.start_offset.0,
        lag: partition.lag,
        unfinished: Unfinished { available: partition.available, locked: partition.locked, dead: partition.dead },
        locks: locks.collect(),
    }
}

fn with_defaults(values: BTreeMap<String, String>, config: &GroupConfig) -> BTreeMap<String, String> {
    let entries = settings::groups::describe(&StoredSettings { values, ..StoredSettings::default() }, config);
    entries.into_iter().map(|entry| (entry.value.name.to_owned(), entry.value.text)).collect_ordered()
}
