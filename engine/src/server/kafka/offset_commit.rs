//! The APIs for a group's committed offsets: `OffsetCommit`, `OffsetFetch` and `OffsetDelete`.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};

use walrus_common::types::{PartitionId, split_partition};

use super::connection::{Connection, Request};
use super::errors::Code;
use super::groups::code;
use super::internal_name;
use super::messages::offsets::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetCommitResponsePartition, OffsetCommitResponseTopic,
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
    OffsetFetchRequest, OffsetFetchRequestTopic, OffsetFetchResponse, OffsetFetchResponseGroup,
    OffsetFetchResponsePartition, OffsetFetchResponseTopic,
};
use super::wire::Reader;
use crate::groups::kafka::{Committed, Description, GroupError};
use crate::server::connection::Close;

/// Maximum size of the metadata string of a committed offset, as in Kafka.
const METADATA_BYTES_MAX: usize = 4096;

impl Connection {
    pub(super) async fn offset_commit(&mut self, request: Request<'_>) -> Result<(), Close> {
        // `retention_time_ms` is ignored: the broker's flags decide how long offsets are kept.
        let sent: OffsetCommitRequest<'_> = request.decode()?;
        let (mut offsets, mut topics) = (Vec::new(), Vec::new());
        for topic in &sent.topics {
            let partitions = topic.partitions.iter().map(|partition| {
                let metadata = partition.committed_metadata.unwrap_or_default();
                let error_code = match self.partition_id(topic.name, partition.partition_index) {
                    None => Code::UnknownTopicOrPartition,
                    Some(_) if metadata.len() > METADATA_BYTES_MAX => Code::OffsetMetadataTooLarge,
                    Some(id) => {
                        offsets.push((id, Committed { offset: partition.committed_offset, metadata: metadata.into() }));
                        Code::None
                    }
                };
                OffsetCommitResponsePartition { partition_index: partition.partition_index, error_code }
            });
            topics.push(OffsetCommitResponseTopic { name: topic.name, partitions: partitions.collect() });
        }
        let (group, member_id, generation) = (sent.group_id, sent.member_id, sent.generation_id_or_member_epoch);
        // A consumer that assigns partitions manually commits without being a member.
        let member =
            (generation >= 0 || !member_id.is_empty()).then_some((member_id, sent.group_instance_id, generation));
        let done = match self.channel.broker.consumers.of(group) {
            Ok(coordinator) => self.channel.send_while(Box::pin(coordinator.commit(group, member, &offsets))).await?,
            Err(error) => Err(error),
        };
        let partitions = topics.iter_mut().flat_map(|topic| &mut topic.partitions);
        partitions.filter(|valid| valid.error_code == Code::None).for_each(|valid| valid.error_code = code(&done));
        self.respond(request.header, &OffsetCommitResponse { topics, ..Default::default() });
        Ok(())
    }

    /// Without transactions, all offsets are stable. Only groups of KIP-848 check the member id and epoch.
    pub(super) async fn offset_fetch(&mut self, request: Request<'_>) -> Result<(), Close> {
        let OffsetFetchRequest { group_id, topics, groups, .. } = request.decode()?;
        let mut response = OffsetFetchResponse::default();
        if request.header.version < 8 {
            let group = self.offsets_of(group_id, topics).await?;
            (response.topics, response.error_code) = (group.topics, group.error_code);
        }
        // Repeating a large group must not multiply the size of the response.
        let mut seen = HashSet::new();
        for group in groups {
            if seen.insert(group.group_id) {
                response.groups.push(self.offsets_of(group.group_id, group.topics).await?);
            }
        }
        self.respond(request.header, &response);
        Ok(())
    }

    /// Returns a group's offsets in the requested partitions, or all its offsets.
    async fn offsets_of<'a>(
        &mut self,
        group_id: &'a str,
        requested: Option<Vec<OffsetFetchRequestTopic<'a>>>,
    ) -> Result<OffsetFetchResponseGroup<'a>, Close> {
        let found = match self.channel.broker.consumers.of(group_id) {
            Ok(coordinator) => self.channel.send_while(Box::pin(coordinator.offsets(group_id))).await?,
            // Java consumers rediscover the coordinator after this error, but give up on `COORDINATOR_NOT_AVAILABLE`.
            Err(_) => Err(GroupError::NotCoordinator),
        };
        let error_code = code(&found);
        let found = found.unwrap_or_default();
        let requested: Vec<(Cow<'a, str>, Vec<i32>)> = match requested {
            Some(topics) => topics.into_iter().map(|topic| (topic.name.into(), topic.partition_indexes)).collect(),
            None => self.partitions_in(&found).into_iter().map(|(name, indexes)| (name.into(), indexes)).collect(),
        };
        // Repeating a partition with large metadata must not multiply the size of the response.
        let mut seen = HashSet::new();
        let topics = requested.into_iter().map(|(name, mut indexes)| {
            indexes.retain(|index| self.partition_id(&name, *index).is_none_or(|id| seen.insert(id)));
            let partitions = indexes.into_iter().map(|partition_index| {
                let committed = self.partition_id(&name, partition_index).and_then(|id| found.get(&id));
                OffsetFetchResponsePartition {
                    partition_index,
                    committed_offset: committed.map_or(-1, |committed| committed.offset),
                    metadata: committed.map(|committed| committed.metadata.clone()).unwrap_or_default(),
                    error_code,
                    ..Default::default()
                }
            });
            OffsetFetchResponseTopic { partitions: partitions.collect(), name }
        });
        Ok(OffsetFetchResponseGroup { group_id, topics: topics.collect(), error_code })
    }

    pub(super) async fn offset_delete(&mut self, request: Request<'_>) -> Result<(), Close> {
        let OffsetDeleteRequest { group_id: group, topics } = request.decode()?;
        let mut subscribed = None;
        let deleted = match self.channel.broker.consumers.of(group) {
            Ok(coordinator) => {
                let described = self.channel.send_while(Box::pin(coordinator.describe(group))).await?;
                subscribed = described.ok().and_then(|described| subscriptions(&described));
                let mut ids = Vec::new();
                for topic in topics.iter().filter(|topic| !is_subscribed(subscribed.as_ref(), topic.name)) {
                    ids.extend(
                        topic.partitions.iter().filter_map(|it| self.partition_id(topic.name, it.partition_index)),
                    );
                }
                self.channel.send_while(Box::pin(coordinator.delete_offsets(group, &ids, subscribed.is_some()))).await?
            }
            Err(error) => Err(error),
        };
        let topics = topics.iter().map(|topic| {
            let is_subscribed = is_subscribed(subscribed.as_ref(), topic.name);
            let partitions = topic.partitions.iter().map(|partition| OffsetDeleteResponsePartition {
                partition_index: partition.partition_index,
                error_code: if is_subscribed { Code::GroupSubscribedToTopic } else { Code::None },
            });
            OffsetDeleteResponseTopic { name: topic.name, partitions: partitions.collect() }
        });
        let response =
            OffsetDeleteResponse { error_code: code(&deleted), topics: topics.collect(), ..Default::default() };
        self.respond(request.header, &response);
        Ok(())
    }

    /// Returns the internal id of a partition, or `None` if it does not exist.
    fn partition_id(&self, topic: &str, index: i32) -> Option<PartitionId> {
        self.channel.broker.log.partitions.get(&internal_name(topic, index)?).map(|found| found.id)
    }

    /// Returns the partitions that have a committed offset in `offsets`, grouped by topic.
    fn partitions_in(&self, offsets: &HashMap<PartitionId, Committed>) -> Vec<(String, Vec<i32>)> {
        let mut by_topic: BTreeMap<String, Vec<i32>> = BTreeMap::new();
        for id in offsets.keys() {
            if let Some(found) = self.channel.broker.log.partitions.by_id(*id) {
                let (topic, number) = split_partition(&found.name);
                by_topic.entry(topic.to_owned()).or_default().push(number as i32);
            }
        }
        by_topic.into_iter().collect()
    }
}

/// Returns the topics that a group's members subscribe to. Returns `None` if the group is empty or does not use the
/// consumer protocol.
fn subscriptions(group: &Description) -> Option<HashSet<String>> {
    if group.protocol_type != "consumer" || group.members.is_empty() {
        return None;
    }
    let mut all = HashSet::new();
    for member in &group.members {
        // A subscription begins with a version and the list of topics.
        let mut subscription = Reader::new(&member.metadata);
        subscription.read::<i16>().ok()?;
        all.extend(subscription.read::<Vec<&str>>().ok()?.into_iter().map(str::to_owned));
    }
    Some(all)
}

fn is_subscribed(subscribed: Option<&HashSet<String>>, topic: &str) -> bool {
    subscribed.is_some_and(|subscribed| subscribed.contains(topic))
}
