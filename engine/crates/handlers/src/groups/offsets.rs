//! The APIs for a group's committed offsets: `OffsetCommit`, `TxnOffsetCommit`, `OffsetFetch` and `OffsetDelete`.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};

use walrus_common::types::{PartitionId, split_partition};
use walrus_context::access::{Operation, Resource, audit};
use walrus_coordinators::groups::{Committed, CommittingMember, GroupError};
use walrus_partitions::transactions::{Producer, Writer};
use walrus_server::kafka::apis::Api;
use walrus_server::kafka::authorize::Guarded;
use walrus_server::kafka::errors::Code;
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::internal_name;
use walrus_server::kafka::leaders::{NO_EPOCH, current_epoch};
use walrus_server::kafka::messages::offsets::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetCommitResponsePartition, OffsetCommitResponseTopic,
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
    OffsetFetchRequest, OffsetFetchRequestTopic, OffsetFetchResponse, OffsetFetchResponseGroup,
    OffsetFetchResponsePartition, OffsetFetchResponseTopic,
};
use walrus_server::kafka::messages::transactions::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};

use super::{code, coordinator, named_coordinator};

/// Maximum size of the metadata string of a committed offset, as in Kafka.
const METADATA_BYTES_MAX: usize = 4096;
/// From this version of `OffsetCommit` on, a request may have a member's epoch in place of a generation.
const MEMBER_EPOCH_VERSION: i16 = 9;
/// From this version of `TxnOffsetCommit` on, clients know the error `TRANSACTION_ABORTABLE`.
const ABORTABLE_VERSION: i16 = 4;

pub(crate) async fn offset_commit<'a>(
    context: &RequestContext<'_>,
    request: OffsetCommitRequest<'a>,
) -> OffsetCommitResponse<'a> {
    // `retention_time_ms` is ignored: the broker's flags decide how long offsets are kept.
    let mut offsets = Vec::new();
    let mut topics = Vec::new();
    let coordinator = coordinator(context, request.group_id, Operation::Read);
    for topic in &request.topics {
        let name = match &coordinator {
            Err(error @ GroupError::Forbidden) => Err(error.into()),
            _ => check_topic(context, topic.name, Operation::Read),
        };
        let partitions = topic.partitions.iter().map(|partition| {
            let offset = partition.committed_offset;
            let metadata = partition.committed_metadata;
            let epoch = partition.committed_leader_epoch;
            let checked = check_offset(context, name, partition.partition_index, offset, epoch, metadata);
            let error_code = checked.map(|offset| offsets.push(offset)).err().unwrap_or_default();
            OffsetCommitResponsePartition { partition_index: partition.partition_index, error_code }
        });
        topics.push(OffsetCommitResponseTopic { name: topic.name.echo(), partitions: partitions.collect() });
    }

    let may_have_epoch = context.version >= MEMBER_EPOCH_VERSION;
    let generation = request.generation_id_or_member_epoch;
    let member = committing_member(request.member_id, request.group_instance_id, generation, may_have_epoch);
    let done = match coordinator {
        Ok((coordinator, group)) => coordinator.commit(group, member, &offsets, context.session.owner()).await,
        Err(error) => Err(error),
    };
    let done = if may_have_epoch { done } else { done.map_err(without_member_epochs) };
    record_outcome(&mut topics, code(&done));
    OffsetCommitResponse { topics, ..Default::default() }
}

pub(crate) async fn txn_offset_commit<'a>(
    context: &RequestContext<'_>,
    request: TxnOffsetCommitRequest<'a>,
) -> TxnOffsetCommitResponse<'a> {
    let mut offsets = Vec::new();
    let mut topics = Vec::new();
    let transactional_id = request.transactional_id.transactional_id(&context.session, Operation::Write);
    let allowed = transactional_id.map_err(|(code, _)| code).and_then(|transactional_id| {
        let found = coordinator(context, request.group_id, Operation::Read).map_err(|error| Code::from(&error))?;
        Ok((transactional_id, found))
    });

    for topic in &request.topics {
        let name =
            allowed.as_ref().map_err(|code| *code).and_then(|_| check_topic(context, topic.name, Operation::Read));
        let partitions = topic.partitions.iter().map(|partition| {
            let offset = partition.committed_offset;
            let metadata = partition.committed_metadata;
            let epoch = partition.committed_leader_epoch;
            let checked = check_offset(context, name, partition.partition_index, offset, epoch, metadata);
            let error_code = checked.map(|offset| offsets.push(offset)).err().unwrap_or_default();
            OffsetCommitResponsePartition { partition_index: partition.partition_index, error_code }
        });
        topics.push(OffsetCommitResponseTopic { name: topic.name.echo(), partitions: partitions.collect() });
    }

    if let Ok((transactional_id, (coordinator, group))) = allowed
        && !offsets.is_empty()
    {
        let generation = request.generation_id_or_member_epoch;
        let member = committing_member(request.member_id, request.group_instance_id, generation, true);
        let producer = Producer { id: request.producer_id, epoch: request.producer_epoch };
        let adds = Api::TxnOffsetCommit.is_transaction_version_2(context.version);
        let writer = Writer { transactional_id, producer, adds };
        let done = coordinator.commit_in_transaction(group, member, writer, &offsets, context.session.owner()).await;
        let done = done.map_err(without_member_epochs);
        let outcome = match code(&done) {
            Code::InvalidTxnState if context.version >= ABORTABLE_VERSION => Code::TransactionAbortable,
            outcome => outcome,
        };
        record_outcome(&mut topics, outcome);
    }
    TxnOffsetCommitResponse { topics, ..Default::default() }
}

/// Returns `None` for a consumer that assigns its partitions manually, and commits without being a member.
fn committing_member<'a>(
    id: &'a str,
    instance_id: Option<&'a str>,
    generation: i32,
    may_have_epoch: bool,
) -> Option<CommittingMember<'a>> {
    (generation >= 0 || !id.is_empty()).then_some(CommittingMember { id, instance_id, generation, may_have_epoch })
}

/// Gives the outcome of a commit to the partitions that were part of it, which are those without an error.
fn record_outcome(topics: &mut [OffsetCommitResponseTopic<'_>], outcome: Code) {
    let partitions = topics.iter_mut().flat_map(|topic| &mut topic.partitions);
    partitions.filter(|valid| valid.error_code == Code::None).for_each(|valid| valid.error_code = outcome);
}

/// Validates one partition of a commit.
fn check_offset(
    context: &RequestContext<'_>,
    topic: Result<&str, Code>,
    index: i32,
    offset: i64,
    leader_epoch: i32,
    metadata: Option<&str>,
) -> Result<(PartitionId, Committed), Code> {
    let id = partition_id(context, topic?, index).ok_or(Code::UnknownTopicOrPartition)?;
    let metadata = metadata.unwrap_or_default();
    if metadata.len() > METADATA_BYTES_MAX {
        return Err(Code::OffsetMetadataTooLarge);
    }
    // Store the leader epoch only if the partition has reached it. A Java consumer that resumed from a higher epoch
    // would ignore `Metadata` until the partition had caught up with that epoch.
    let is_past =
        leader_epoch >= 0 && current_epoch(&context.broker.context, id).is_some_and(|now| leader_epoch <= now);
    Ok((id, Committed { offset, leader_epoch: is_past.then_some(leader_epoch), metadata: metadata.into() }))
}

pub(crate) async fn offset_fetch<'a>(
    context: &RequestContext<'_>,
    request: OffsetFetchRequest<'a>,
) -> OffsetFetchResponse<'a> {
    let OffsetFetchRequest { group_id, topics, groups, require_stable } = request;
    let mut response = OffsetFetchResponse::default();
    if context.version < 8 {
        let group = offsets_of(context, group_id, None, topics, require_stable).await;
        response.topics = group.topics;
        response.error_code = group.error_code;
    }
    // Repeating a large group must not multiply the size of the response.
    let mut seen = HashSet::new();
    for group in groups {
        if seen.insert(group.group_id) {
            // Consumers send their member id and epoch, which are checked. Admin tools send neither.
            let member = group.member_id.filter(|_| group.member_epoch >= 0).map(|id| (id, group.member_epoch));
            response.groups.push(offsets_of(context, group.group_id, member, group.topics, require_stable).await);
        }
    }
    response
}

/// Returns a group's offsets in the requested partitions, or all its offsets. With `require_stable`, a partition
/// that has a pending offset gets an error, and the client retries until the transaction has ended.
async fn offsets_of<'a>(
    context: &RequestContext<'_>,
    group_id: Guarded<'a>,
    member: Option<(&str, i32)>,
    requested: Option<Vec<OffsetFetchRequestTopic<'a>>>,
    require_stable: bool,
) -> OffsetFetchResponseGroup<'a> {
    let found = match coordinator(context, group_id, Operation::Describe) {
        Ok((coordinator, group)) => {
            let reading = async {
                if let Some((member_id, epoch)) = member {
                    coordinator.check_member_epoch(group, member_id, epoch).await?;
                }
                let unstable =
                    if require_stable { coordinator.unstable_partitions(group).await? } else { HashSet::new() };
                Ok((coordinator.offsets(group).await?, unstable))
            };
            reading.await
        }
        Err(GroupError::Forbidden) => Err(GroupError::Forbidden),
        // Java consumers rediscover the coordinator after this error, but give up on `COORDINATOR_NOT_AVAILABLE`.
        Err(_) => Err(GroupError::NotCoordinator),
    };

    let error_code = code(&found);
    let (mut found, unstable) = found.unwrap_or_default();
    found.retain(|id, _| !unstable.contains(id));
    let check = |topic: OffsetFetchRequestTopic<'a>| {
        let allowed = match error_code {
            Code::None => check_topic(context, topic.name, Operation::Describe).map(drop),
            code => Err(code),
        };
        (topic.name.echo().into(), topic.partition_indexes, allowed)
    };
    let requested: Vec<(Cow<'a, str>, Vec<i32>, _)> = match requested {
        // An error of the whole group is returned without partitions. Version 1 has no field for such an error, so it
        // gets the error in each partition.
        _ if error_code != Code::None && context.version > 1 => Vec::new(),
        Some(topics) => topics.into_iter().map(check).collect(),
        None => partitions_in(context, found.keys().chain(&unstable))
            .into_iter()
            .map(|(name, indexes)| (name.into(), indexes, Ok(())))
            .collect(),
    };

    // Repeating a partition with large metadata must not multiply the size of the response.
    let mut seen = HashSet::new();
    let topics = requested.into_iter().map(|(name, mut indexes, allowed)| {
        let partition_id = |index| allowed.ok().and_then(|()| partition_id(context, &name, index));
        indexes.retain(|index| partition_id(*index).is_none_or(|id| seen.insert(id)));
        let partitions = indexes.into_iter().map(|partition_index| {
            let id = partition_id(partition_index);
            let committed = id.and_then(|id| found.get(&id));
            let is_unstable = id.is_some_and(|id| unstable.contains(&id));
            OffsetFetchResponsePartition {
                partition_index,
                committed_offset: committed.map_or(-1, |committed| committed.offset),
                committed_leader_epoch: committed.and_then(|committed| committed.leader_epoch).unwrap_or(NO_EPOCH),
                metadata: committed.map_or_default(|committed| committed.metadata.clone()),
                error_code: if is_unstable { Code::UnstableOffsetCommit } else { allowed.err().unwrap_or_default() },
            }
        });
        OffsetFetchResponseTopic { partitions: partitions.collect(), name }
    });
    OffsetFetchResponseGroup { group_id: group_id.echo(), topics: topics.collect(), error_code }
}

pub(crate) async fn offset_delete<'a>(
    context: &RequestContext<'_>,
    request: OffsetDeleteRequest<'a>,
) -> OffsetDeleteResponse<'a> {
    match delete_offsets(context, request).await {
        Ok(topics) => OffsetDeleteResponse { topics, ..Default::default() },
        Err(error) => OffsetDeleteResponse { error_code: (&error).into(), ..Default::default() },
    }
}

async fn delete_offsets<'a>(
    context: &RequestContext<'_>,
    request: OffsetDeleteRequest<'a>,
) -> Result<Vec<OffsetDeleteResponseTopic<'a>>, GroupError> {
    let (coordinator, group) = named_coordinator(context, request.group_id, Operation::Delete)?;
    let mut ids = Vec::new();
    let mut topics = Vec::new();
    for topic in &request.topics {
        let name = check_topic(context, topic.name, Operation::Read);
        let partitions = topic.partitions.iter().map(|it| {
            let id = name
                .and_then(|name| partition_id(context, name, it.partition_index).ok_or(Code::UnknownTopicOrPartition));
            let error_code = id.map(|id| ids.push(id)).err().unwrap_or_default();
            OffsetDeleteResponsePartition { partition_index: it.partition_index, error_code }
        });
        topics.push(OffsetDeleteResponseTopic { name: topic.name.echo(), partitions: partitions.collect() });
    }

    let subscribed = coordinator.delete_offsets(group, &ids).await?;
    let kept = topics.iter_mut().filter(|topic| subscribed.contains(topic.name)).flat_map(|it| &mut it.partitions);
    kept.filter(|valid| valid.error_code == Code::None)
        .for_each(|valid| valid.error_code = Code::GroupSubscribedToTopic);
    if topics.iter().flat_map(|topic| &topic.partitions).any(|it| it.error_code == Code::None) {
        audit::changed(&context.session, "deleted a group's offsets", group);
    }
    Ok(topics)
}

fn check_topic<'a>(context: &RequestContext<'_>, topic: Guarded<'a>, operation: Operation) -> Result<&'a str, Code> {
    topic.topic(&context.session, operation).map_err(|(code, _)| code)
}

/// Returns the internal id of a partition, or `None` if it does not exist.
fn partition_id(context: &RequestContext<'_>, topic: &str, index: i32) -> Option<PartitionId> {
    context.broker.log.partitions().get(&internal_name(topic, index)?).map(|found| found.id)
}

/// Groups partitions by topic. Omits the topics that the client may not describe.
fn partitions_in<'a>(
    context: &RequestContext<'_>,
    ids: impl Iterator<Item = &'a PartitionId>,
) -> Vec<(String, Vec<i32>)> {
    let mut by_topic: BTreeMap<String, Vec<i32>> = BTreeMap::new();
    for id in ids {
        if let Some(found) = context.broker.log.partitions().by_id(*id) {
            let (topic, number) = split_partition(&found.name);
            by_topic.entry(topic.to_owned()).or_default().push(number as i32);
        }
    }
    by_topic.retain(|topic, _| context.session.allows(Operation::Describe, Resource::Topic(topic)));
    by_topic.into_iter().collect()
}

/// Converts an error for a request whose version is older than member epochs.
fn without_member_epochs(error: GroupError) -> GroupError {
    match error {
        GroupError::StaleMemberEpoch | GroupError::UnknownGroupOfMember => GroupError::IllegalGeneration,
        error => error,
    }
}
