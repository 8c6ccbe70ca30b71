//! `CreateTopics` and `DeleteTopics`.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use walrus_broker::settings::Change;
use walrus_broker::{Broker, topics};
use walrus_client::protocol::valid_name;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::{NodeId, PARTITIONS_MAX, TopicSettings};
use walrus_context::access::{Operation, Resource, Session, audit};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{State, TopicConfig};
use walrus_server::kafka::authorize::{Guarded, require};
use walrus_server::kafka::errors::{ApiError, Code, api_error, code_and_message};
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::lookup::Lookup;
use walrus_server::kafka::messages::topics::{
    CreatableTopic, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse, DeletableTopicResult,
    DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse,
};
use walrus_server::kafka::topic_ids::{find_topic, topic_id};
use walrus_server::kafka::wire::Uuid;

use super::configs::created_configs;
use super::mutation_quota::{CREATE_TOPICS_VERSION, DELETE_TOPICS_VERSION, MutationQuota};
use crate::repeated::Repeated;

/// Maximum number of topics in a request with `validate_only`. Each topic takes kilobytes of the response. The
/// cluster's limit on partitions bounds how many topics a request can create, but not how many it can validate.
const VALIDATED_MAX: usize = 10_000;

fn topic_settings(wanted: &CreatableTopic<'_>, broker: &Broker) -> Result<TopicSettings, ApiError> {
    // The cluster places replicas itself, so assignments only determine the numbers of partitions and replicas.
    let partitions =
        if wanted.assignments.is_empty() { wanted.num_partitions } else { wanted.assignments.len() as i32 };
    let partitions = match partitions {
        -1 => broker.context.config.kafka_partitions,
        number => u32::try_from(number).unwrap_or(0),
    };
    if !(1..=PARTITIONS_MAX).contains(&partitions) {
        return Err((Code::InvalidPartitions, format!("a topic must have 1 to {PARTITIONS_MAX} partitions")));
    }
    let replicas = replication_factor(wanted)?;
    Ok(TopicSettings { partitions: Some(partitions), replicas, ..TopicSettings::default() })
}

/// Returns the requested replication factor, or `None` for the default.
fn replication_factor(wanted: &CreatableTopic<'_>) -> Result<Option<u32>, ApiError> {
    let Some(count) = wanted.assignments.first().map(|first| first.broker_ids.len()) else {
        return match wanted.replication_factor {
            -1 => Ok(None),
            1.. => Ok(Some(wanted.replication_factor as u32)),
            _ => Err((Code::InvalidReplicationFactor, "the replication factor must be at least 1".into())),
        };
    };
    if (wanted.num_partitions, wanted.replication_factor) != (-1, -1) {
        let text = "with replica lists, the number of partitions and the replication factor must be -1";
        return Err((Code::InvalidRequest, text.into()));
    }
    let indexes: BTreeSet<i32> = wanted.assignments.iter().map(|list| list.partition_index).collect_ordered();
    if !indexes.into_iter().eq(0..wanted.assignments.len() as i32) {
        let text = "the replica lists must be numbered from 0, without a gap or a repetition";
        return Err((Code::InvalidReplicaAssignment, text.into()));
    }
    if count == 0 || wanted.assignments.iter().any(|other| other.broker_ids.len() != count) {
        let text = "all partitions of a topic need the same number of replicas, and at least one";
        return Err((Code::InvalidReplicaAssignment, text.into()));
    }
    Ok(Some(count as u32))
}

/// Rejects more `replicas` than the cluster has nodes, because the client would rely on copies that do not exist.
async fn check_replicas(
    wanted: &CreatableTopic<'_>,
    broker: &Broker,
    name: &str,
    replicas: u32,
) -> Result<(), ApiError> {
    // Skip these errors if the topic exists, so that the client gets `TOPIC_ALREADY_EXISTS` instead. Applications
    // create their topics at every start, and that is the only error that they tolerate.
    let exists = || broker.log.partitions().get(name).is_some();
    let lists: Vec<&[i32]> = wanted.assignments.iter().map(|list| &list.broker_ids[..]).collect();
    check_nodes(broker, &lists).await.or_else(|error| if exists() { Ok(()) } else { Err(error) })?;
    let members = || broker.context.metadata.view(State::members);
    if broker.context.accepts_any_replicas() || replicas as usize <= members() {
        return Ok(());
    }
    broker.log.catch_up().await.map_err(|rejection| api_error(&rejection))?;
    let members = members();
    if replicas as usize <= members || exists() {
        return Ok(());
    }
    let has_lists = !wanted.assignments.is_empty();
    let code = if has_lists { Code::InvalidReplicaAssignment } else { Code::InvalidReplicationFactor };
    let text = format!(
        "{replicas} replicas need as many nodes, but the cluster has {members}; ask for fewer, or for the default \
         (-1), which grows with the cluster"
    );
    Err((code, text))
}

pub(crate) async fn create_topics<'a>(
    context: &RequestContext<'_>,
    request: CreateTopicsRequest<'a>,
) -> CreateTopicsResponse<'a> {
    let CreateTopicsRequest { topics: all, validate_only, .. } = request;
    let RequestContext { broker, session, .. } = context;
    let mut topics = Vec::with_capacity(all.len());
    let mut quota = MutationQuota::new(context, CREATE_TOPICS_VERSION, validate_only);
    let repeated = Repeated::among(all.iter().map(|wanted| wanted.name));
    let counts = all.iter().filter_map(|wanted| topic_settings(wanted, broker).ok()?.partitions);
    let size = check_request_size(broker, counts.map(u64::from).sum());
    for wanted in &all {
        let name = wanted.name.echo();
        let created = if validate_only && all.len() > VALIDATED_MAX {
            Err((Code::PolicyViolation, format!("validate at most {VALIDATED_MAX} topics per request")))
        } else if let Err(error) = size.clone().and_then(|()| repeated.check(&wanted.name)) {
            Err(error)
        } else {
            quota.run(create(broker, session, wanted, validate_only)).await
        };
        topics.push(match created {
            Ok((topic_id, _)) if !session.allows(Operation::DescribeConfigs, Resource::Topic(name)) => {
                let topic_config_error_code = Code::TopicAuthorizationFailed;
                CreatableTopicResult { name, topic_id, topic_config_error_code, ..Default::default() }
            }
            Ok((topic_id, config)) => CreatableTopicResult {
                name,
                topic_id,
                num_partitions: config.partitions as i32,
                // As in `Metadata`, the replication factor is capped at the number of nodes.
                replication_factor: broker.context.metadata.view(|state| state.target_replicas(&config)) as i16,
                configs: created_configs(broker, &config),
                ..Default::default()
            },
            Err((error_code, text)) => {
                CreatableTopicResult { name, error_code, error_message: Some(text), ..Default::default() }
            }
        });
    }
    CreateTopicsResponse { throttle_time_ms: quota.throttle_time_ms(), topics }
}

pub(crate) async fn delete_topics<'a>(
    context: &RequestContext<'_>,
    request: DeleteTopicsRequest<'a>,
) -> DeleteTopicsResponse<'a> {
    let DeleteTopicsRequest { mut topics, topic_names, .. } = request;
    topics.extend(topic_names.into_iter().map(|name| DeleteTopicState { name: Some(name), topic_id: 0 }));
    let RequestContext { broker, session, .. } = context;
    let mut responses = Vec::with_capacity(topics.len());
    let mut quota = MutationQuota::new(context, DELETE_TOPICS_VERSION, false);
    let repeated = Repeated::among(topics.iter().map(|topic| (topic.name, topic.topic_id)));
    for DeleteTopicState { name, topic_id } in topics {
        let deleted = match (name, topic_id) {
            key if let Err(error) = repeated.check(&key) => Err(error),
            (Some(name), 0) => quota.run(delete(broker, session, name)).await.map(|()| name.echo().into()),
            (None, 1..) => quota.run(delete_by_id(broker, session, topic_id)).await.map(Cow::Owned),
            _ => Err((Code::InvalidRequest, "give either the name or the id of a topic".into())),
        };
        let name = deleted.as_ref().ok().cloned().or(name.map(|name| name.echo().into()));
        let (error_code, error_message) = code_and_message(deleted.map(drop));
        responses.push(DeletableTopicResult { name, topic_id, error_code, error_message });
    }
    if responses.iter().any(|result| result.error_code == Code::default()) {
        topics::wait_until_unreadable(broker).await;
    }
    DeleteTopicsResponse { throttle_time_ms: quota.throttle_time_ms(), responses }
}

/// Creates a topic, or only validates the request. Returns the topic's id, if any, and the config that it has or would
/// have.
async fn create(
    broker: &Broker,
    session: &Session,
    wanted: &CreatableTopic<'_>,
    validate_only: bool,
) -> Result<(Uuid, TopicConfig), ApiError> {
    let name = wanted.name.new_topic(session)?;
    check_name(name)?;
    let settings = topic_settings(wanted, broker)?;
    if let Some(replicas) = settings.replicas {
        check_replicas(wanted, broker, name, replicas).await?;
    }
    let changes: Vec<Change<'_>> = wanted.configs.iter().map(|it| Change::set(it.name, it.value)).collect();
    let created = topics::create(broker, session.owner(), name, settings, &changes, validate_only).await;
    if !validate_only {
        audit::outcome(session, "created a topic", name, &created);
    }
    let config = created.map_err(|rejection| api_error(&rejection))?;
    let first = broker.log.partitions().get(name).filter(|_| !validate_only);
    Ok((first.map_or(0, |first| topic_id(broker, first.id)), config))
}

/// Rejects replica lists that name a node twice, or one that the cluster does not have.
pub(super) async fn check_nodes(broker: &Broker, lists: &[&[i32]]) -> Result<(), ApiError> {
    if lists.iter().any(|list| list.iter().collect_ordered::<BTreeSet<_>>().len() < list.len()) {
        return Err((Code::InvalidReplicaAssignment, "a replica list must not name a node twice".into()));
    }
    let unknown = || {
        let mut ids = lists.iter().copied().flatten();
        // The cast turns a negative id into a huge one that matches no node.
        broker.context.metadata.view(|state| ids.find(|id| !state.nodes.contains_key(&NodeId(**id as u64))))
    };
    if broker.context.accepts_any_replicas() || unknown().is_none() {
        return Ok(());
    }
    broker.log.catch_up().await.map_err(|rejection| api_error(&rejection))?;
    let text = |id| format!("the cluster has no node {id}; name others, or give no replica lists");
    unknown().map_or(Ok(()), |id| Err((Code::InvalidReplicaAssignment, text(id))))
}

/// Rejects a request that would create more than `--max-partitions-per-request`.
pub(super) fn check_request_size(broker: &Broker, partitions: u64) -> Result<(), ApiError> {
    match broker.context.config.max_partitions_per_request {
        Some(limit) if partitions > limit => {
            Err((Code::PolicyViolation, format!("a request may create at most {limit} partitions; send several")))
        }
        _ => Ok(()),
    }
}

/// Rejects invalid topic names.
pub(crate) fn check_name(name: &str) -> Result<(), ApiError> {
    if valid_name(name.as_bytes()) && !matches!(name, "." | "..") {
        return Ok(());
    }
    Err((Code::InvalidTopic, "a topic name must have 1 to 249 of the characters A-Z a-z 0-9 . _ -".into()))
}

async fn delete(broker: &Arc<Broker>, session: &Session, name: Guarded<'_>) -> Result<(), ApiError> {
    // As in Kafka, a client that may describe the topic but not delete it gets `UNKNOWN_TOPIC_OR_PARTITION` for a topic
    // that does not exist, instead of an authorization error.
    let resource = Resource::Topic(name.echo());
    if session.allows(Operation::Describe, resource) && !session.allows(Operation::Delete, resource) {
        let name = name.topic(session, Operation::Describe)?;
        broker.log.partition(name).await.map_err(|rejection| api_error(&rejection))?;
    }
    let name = name.topic(session, Operation::Delete)?;
    check_name(name).map_err(|(_, text)| (Code::UnknownTopicOrPartition, text))?;
    let done = topics::delete(broker, name).await;
    audit::outcome(session, "deleted a topic", name, &done);
    done.map_err(|rejection| api_error(&rejection))
}

/// Deletes a topic and returns its name.
async fn delete_by_id(broker: &Arc<Broker>, session: &Session, id: Uuid) -> Result<String, ApiError> {
    let error = |rejection: BrokerError| match rejection.kind {
        ErrorKind::UnknownTopic => (Code::UnknownTopicId, rejection.text.to_string()),
        _ => api_error(&rejection),
    };
    let first = find_topic(broker, &mut Lookup::default(), id).await.map_err(error)?;
    require(session, Operation::Delete, Resource::Topic(&first.name))?;
    let done = topics::delete_by_id(broker, &first.name, first.id).await;
    audit::outcome(session, "deleted a topic", &first.name, &done);
    done.map(|()| first.name.to_string()).map_err(error)
}
