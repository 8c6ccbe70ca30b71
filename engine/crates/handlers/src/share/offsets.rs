//! `DescribeShareGroupOffsets`, `AlterShareGroupOffsets` and `DeleteShareGroupOffsets`.

use std::collections::{BTreeMap, HashSet};

use walrus_broker::Broker;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::{Offset, PartitionId};
use walrus_context::access::{Operation, Resource, audit};
use walrus_coordinators::groups::GroupError;
use walrus_coordinators::groups::share::SharePartitionDescription;
use walrus_server::kafka::errors::{ApiError, Code, code_and_message};
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::internal_name;
use walrus_server::kafka::leaders::{NO_EPOCH, current_epoch};
use walrus_server::kafka::lookup::Lookup;
use walrus_server::kafka::messages::share::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, AlterShareOffsetsPartition, AlteredSharePartition,
    AlteredShareTopic, DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse, DeletedShareTopic,
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse, DescribeShareOffsetsGroup, ShareGroupOffsets,
    SharePartitionOffsets, ShareTopicOffsets,
};
use walrus_server::kafka::share::{check_group, explain, invalid};
use walrus_server::kafka::topic_ids::topic_id;
use walrus_server::kafka::wire::Uuid;

/// Returns 0 for a topic that does not exist, or that the client was denied.
fn id_of(broker: &Broker, topic: &Result<&str, ApiError>) -> Uuid {
    topic.as_ref().ok().and_then(|name| broker.log.partitions().get(name)).map_or(0, |first| topic_id(broker, first.id))
}

/// Returns the list of a response, its `error_code` and its `error_message`.
fn unpack<T>(result: Result<Vec<T>, ApiError>) -> (Vec<T>, Code, Option<String>) {
    result.map_or_else(|(code, text)| (Vec::new(), code, Some(text)), |list| (list, Code::None, None))
}

pub(crate) async fn describe<'a>(
    context: &RequestContext<'_>,
    request: DescribeShareGroupOffsetsRequest<'a>,
) -> DescribeShareGroupOffsetsResponse<'a> {
    let mut seen = HashSet::new();
    let mut groups = Vec::new();
    for asked in request.groups {
        // Repeating a large group must not multiply the size of the response.
        if seen.insert(asked.group_id) {
            let (topics, error_code, error_message) = unpack(describe_group(context, &asked).await);
            groups.push(ShareGroupOffsets { group_id: asked.group_id.echo(), topics, error_code, error_message });
        }
    }
    DescribeShareGroupOffsetsResponse { groups, ..Default::default() }
}

async fn describe_group(
    context: &RequestContext<'_>,
    asked: &DescribeShareOffsetsGroup<'_>,
) -> Result<Vec<ShareTopicOffsets>, ApiError> {
    let RequestContext { broker, session, .. } = context;
    let group = check_group(session, asked.group_id, Operation::Describe)?;
    let known = match broker.describe_share_group(group).await {
        Ok(described) => described.partitions,
        Err(GroupError::UnknownGroup) => Vec::new(),
        Err(error) => return Err(explain(&error)),
    };

    let describe_topic = |echo: &str, name: Result<&str, ApiError>, indexes: &[i32]| {
        let partitions = indexes.iter().map(|&partition_index| {
            let key = |it: &SharePartitionDescription| (&*it.topic, it.index as i32).cmp(&(echo, partition_index));
            let found = known.binary_search_by(key).ok().filter(|_| name.is_ok()).map(|at| &known[at]);
            SharePartitionOffsets {
                partition_index,
                start_offset: found.map_or(-1, |it| it.start_offset.0 as i64),
                leader_epoch: found.and_then(|it| current_epoch(&broker.context, it.id)).unwrap_or(NO_EPOCH),
                lag: found.and_then(|it| it.lag).map_or(-1, u64::cast_signed),
                error_code: name.as_ref().err().map_or(Code::None, |(code, _)| *code),
                error_message: None,
            }
        });
        ShareTopicOffsets {
            topic_name: echo.to_owned(),
            topic_id: id_of(broker, &name),
            partitions: partitions.collect(),
        }
    };

    if let Some(topics) = &asked.topics {
        let described = topics.iter().map(|it| {
            describe_topic(it.topic_name.echo(), it.topic_name.topic(session, Operation::Describe), &it.partitions)
        });
        return Ok(described.collect());
    }

    let by_topic = known.chunk_by(|one, next| one.topic == next.topic);
    let shown = by_topic.filter(|all| session.allows(Operation::Describe, Resource::Topic(&all[0].topic)));
    let described = shown.map(|all| {
        describe_topic(&all[0].topic, Ok(&all[0].topic), &all.iter().map(|it| it.index as i32).collect::<Vec<_>>())
    });
    Ok(described.collect())
}

pub(crate) async fn alter<'a>(
    context: &RequestContext<'_>,
    request: AlterShareGroupOffsetsRequest<'a>,
) -> AlterShareGroupOffsetsResponse<'a> {
    let RequestContext { broker, session, .. } = context;
    let altering = async {
        let group = check_group(session, request.group_id, Operation::Read)?;
        let mut lookup = Lookup::default();
        let mut starts = BTreeMap::new();
        let mut responses = Vec::new();
        for topic in &request.topics {
            let name = topic.topic_name.topic(session, Operation::Read);
            let mut partitions = Vec::new();
            for asked in &topic.partitions {
                let start = find_start(broker, &mut lookup, name.clone(), asked).await;
                let (error_code, error_message) = code_and_message(start.map(|start| starts.extend([start])));
                partitions.push(AlteredSharePartition {
                    partition_index: asked.partition_index,
                    error_code,
                    error_message,
                });
            }
            let topic_id = id_of(broker, &name);
            responses.push(AlteredShareTopic { topic_name: topic.topic_name.echo(), topic_id, partitions });
        }

        let resetting = async { broker.groups.of(group)?.reset_share_offsets(group, &starts, session.owner()).await };
        resetting.await.map_err(|error| explain(&error))?;
        audit::changed(session, "set a group's offsets", group);
        Ok(responses)
    };
    let (responses, error_code, error_message) = unpack(altering.await);
    AlterShareGroupOffsetsResponse { error_code, error_message, responses, ..Default::default() }
}

async fn find_start(
    broker: &Broker,
    lookup: &mut Lookup,
    topic: Result<&str, ApiError>,
    asked: &AlterShareOffsetsPartition,
) -> Result<(PartitionId, Offset), ApiError> {
    let unknown = || (Code::UnknownTopicOrPartition, "there is no such partition".to_owned());
    let name = internal_name(topic?, asked.partition_index).ok_or_else(unknown)?;
    let partition = lookup.partition(&broker.log, &name).await.map_err(|it| (it.kind.into(), it.text.to_string()))?;
    let offset = u64::try_from(asked.start_offset).map_err(|_| invalid("a start offset must not be negative"))?;
    Ok((partition.id, Offset(offset)))
}

pub(crate) async fn delete<'a>(
    context: &RequestContext<'_>,
    request: DeleteShareGroupOffsetsRequest<'a>,
) -> DeleteShareGroupOffsetsResponse<'a> {
    let RequestContext { broker, session, .. } = context;
    let deleting = async {
        let group = check_group(session, request.group_id, Operation::Delete)?;
        let names: Vec<_> = request.topics.iter().map(|it| it.topic_name.topic(session, Operation::Read)).collect();
        let allowed = names.iter().flatten().copied().collect_ordered();
        let deleting = async { broker.groups.of(group)?.delete_share_offsets(group, &allowed).await };
        let deleted = deleting.await.map_err(|error| explain(&error))?;
        audit::changed(session, "deleted a group's offsets", group);
        let responses = request.topics.iter().zip(names).map(|(topic, name)| {
            let topic_id = id_of(broker, &name);
            let unknown = || (Code::UnknownTopicOrPartition, "the group has no offsets for this topic".to_owned());
            let (error_code, error_message) =
                code_and_message(name.and_then(|it| deleted.get(it).map(drop).ok_or_else(unknown)));
            DeletedShareTopic { topic_name: topic.topic_name.echo(), topic_id, error_code, error_message }
        });
        Ok(responses.collect())
    };
    let (responses, error_code, error_message) = unpack(deleting.await);
    DeleteShareGroupOffsetsResponse { error_code, error_message, responses, ..Default::default() }
}
