//! `Metadata`: describes the brokers, the topics, and the leader and replicas of each partition.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::sync::Arc;

use walrus_broker::{Broker, topics};
use walrus_common::types::NodeId;
use walrus_context::Context;
use walrus_context::access::{Operation, Resource, Session};
use walrus_context::error::ErrorKind;
use walrus_coordinators::internal_topic::is_internal;
use walrus_metadata::state::{PartitionInfo, State};
use walrus_partitions::in_sync::ReplicaStates;
use walrus_server::connection::Close;
use walrus_server::kafka::authorize::Guarded;
use walrus_server::kafka::errors::Code;
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::leaders::{NO_EPOCH, endpoint, leader_epoch};
use walrus_server::kafka::lookup::Lookup;
use walrus_server::kafka::messages::topics::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker, MetadataResponsePartition,
    MetadataResponseTopic,
};
use walrus_server::kafka::topic_ids::{find_topic, topic_id};
use walrus_server::kafka::wire::{Malformed, Uuid, broker_id};

use super::admin::topics::check_name;

/// From this version on, a request may name topics by id.
const TOPIC_ID_VERSION: i16 = 12;
const ALL_PARTITIONS: Range<usize> = 0..usize::MAX;

/// A topic of the request.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Wanted<'a> {
    Name(Guarded<'a>),
    Id(Uuid),
}

impl<'a> Wanted<'a> {
    fn new(topic: &MetadataRequestTopic<'a>, version: i16) -> Result<Self, Malformed> {
        if version >= TOPIC_ID_VERSION && topic.topic_id != 0 {
            return Ok(Wanted::Id(topic.topic_id));
        }
        topic.name.map(Wanted::Name).ok_or(Malformed)
    }
}

pub(crate) async fn metadata(
    context: &RequestContext<'_>,
    request: MetadataRequest<'_>,
) -> Result<MetadataResponse, Close> {
    let version = context.version;
    // In version 0, an empty list requests all topics.
    let topics = request.topics.filter(|topics| version > 0 || !topics.is_empty());
    let wanted = topics.map(|topics| topics.iter().map(|topic| Wanted::new(topic, version)).collect()).transpose()?;

    let RequestContext { broker, session, .. } = context;
    let listener = &context.port.name;
    let mut unreachable = broker.unusable_nodes(listener);
    let mut topics = describe_all(broker, session, wanted, request.allow_auto_topic_creation, &mut unreachable).await;

    if version < TOPIC_ID_VERSION {
        // Omit the leader epochs. A client this old cannot use leader hints, so it does not need them, and they could
        // do harm: if its bootstrap address came to point at another cluster, it would have no topic ids to notice
        // that, and would ignore that cluster's lower epochs as stale.
        topics.iter_mut().flat_map(|topic| &mut topic.partitions).for_each(|it| it.leader_epoch = NO_EPOCH);
    }
    if request.include_topic_authorized_operations {
        for topic in topics.iter_mut().filter(|topic| topic.error_code != Code::TopicAuthorizationFailed) {
            if let Some(name) = &topic.name {
                topic.topic_authorized_operations = session.authorized_operations(Resource::Topic(name));
            }
        }
    }

    let nodes = broker.context.metadata.view(|state| nodes(state, listener)).into_iter();
    Ok(MetadataResponse {
        // Omit unreachable nodes, so that clients do not try to connect to them.
        brokers: nodes.filter(|(id, _)| !unreachable.contains(id)).map(|(_, node)| node).collect(),
        cluster_id: broker.context.metadata.member().cluster_id,
        controller_id: controller_id(&broker.context, &unreachable),
        topics,
        cluster_authorized_operations: cluster_operations(session, request.include_cluster_authorized_operations),
        ..Default::default()
    })
}

/// Returns the nodes that have `listener`, with its addresses.
pub(crate) fn nodes(state: &State, listener: &str) -> Vec<(NodeId, MetadataResponseBroker)> {
    state.nodes.iter().filter_map(|(node_id, node)| Some((*node_id, endpoint(*node_id, node, listener)?))).collect()
}

/// Returns the node to which clients send admin requests. That is the Raft leader, but any node can serve them.
pub(crate) fn controller_id(node: &Context, unreachable: &BTreeSet<NodeId>) -> i32 {
    let usable = |leader| if unreachable.contains(&leader) { node.config.node_id } else { leader };
    node.metadata.leader().map(usable).map_or(-1, broker_id)
}

/// Returns the `cluster_authorized_operations` field. As in Kafka, it is empty without Describe on the cluster.
pub(crate) fn cluster_operations(session: &Session, is_requested: bool) -> i32 {
    if !is_requested {
        i32::MIN
    } else if session.allows(Operation::Describe, Resource::Cluster) {
        session.authorized_operations(Resource::Cluster)
    } else {
        0
    }
}

/// Describes the wanted topics, or all that the client may describe if `wanted` is `None`. Adds their replicas
/// that do not respond to `unreachable`.
async fn describe_all(
    broker: &Arc<Broker>,
    session: &Session,
    wanted: Option<Vec<Wanted<'_>>>,
    may_create: bool,
    unreachable: &mut BTreeSet<NodeId>,
) -> Vec<MetadataResponseTopic> {
    let Some(mut wanted) = wanted else {
        let mut all: Vec<String> = broker.context.metadata.view(|state| state.topics.keys().cloned().collect());
        all.retain(|name| session.allows(Operation::Describe, Resource::Topic(name)));
        let states = broker.recent_replica_lag(&all.iter().map(String::as_str).collect::<Vec<_>>(), unreachable).await;
        return all.iter().filter_map(|name| describe(broker, name, ALL_PARTITIONS, unreachable, &states)).collect();
    };

    // Repeating a large topic must not multiply the size of the response.
    let mut seen = HashSet::new();
    wanted.retain(|topic| seen.insert(*topic));
    let mut names = Vec::with_capacity(wanted.len());
    let mut lookup = Lookup::default();
    for topic in &wanted {
        names.push(match *topic {
            Wanted::Name(name) => find_or_create(broker, session, &mut lookup, name, may_create).await.map(Arc::from),
            Wanted::Id(topic_id) => find_by_id(broker, session, &mut lookup, topic_id).await,
        });
    }

    let found: Vec<&str> = names.iter().flatten().map(Arc::as_ref).collect();
    let states = broker.recent_replica_lag(&found, unreachable).await;
    let described = wanted.into_iter().zip(names).map(|(topic, name)| {
        let found = name.map(|name| describe(broker, &name, ALL_PARTITIONS, unreachable, &states));
        let failed = |error_code| MetadataResponseTopic { error_code, ..Default::default() };
        match topic {
            Wanted::Name(name) => found
                .and_then(|topic| topic.ok_or(Code::UnknownTopicOrPartition))
                .unwrap_or_else(|code| MetadataResponseTopic { name: Some(name.echo().to_owned()), ..failed(code) }),
            // The topic may have been deleted and re-created since its name was looked up, so compare the id again.
            Wanted::Id(topic_id) => found
                .and_then(|topic| topic.filter(|it| it.topic_id == topic_id).ok_or(Code::UnknownTopicId))
                .unwrap_or_else(|code| MetadataResponseTopic { topic_id, ..failed(code) }),
        }
    });
    described.collect()
}

/// Checks that a topic with this id exists and that the client may describe it. Returns its name.
async fn find_by_id(broker: &Broker, session: &Session, lookup: &mut Lookup, topic_id: Uuid) -> Result<Arc<str>, Code> {
    let first = find_topic(broker, lookup, topic_id).await.map_err(|rejection| match rejection.kind {
        ErrorKind::UnknownTopic => Code::UnknownTopicId,
        kind => code_of(kind),
    })?;
    session.require(Operation::Describe, Resource::Topic(&first.name)).map_err(|rejection| code_of(rejection.kind))?;
    Ok(Arc::clone(&first.name))
}

/// Checks that the client may describe a topic and that it exists. Creates it if the client, the broker and the ACLs
/// allow that. Returns its name.
pub(crate) async fn find_or_create<'a>(
    broker: &Broker,
    session: &Session,
    lookup: &mut Lookup,
    name: Guarded<'a>,
    may_create: bool,
) -> Result<&'a str, Code> {
    let name =
        check_name(name.echo()).and_then(|()| name.topic(session, Operation::Describe)).map_err(|(code, _)| code)?;
    match lookup.partition(&broker.log, name).await {
        Err(rejection)
            if rejection.kind == ErrorKind::UnknownTopic && may_create && broker.context.config.kafka_auto_create =>
        {
            create(broker, session, name).await.map(|()| name)
        }
        found => found.map(|_| name).map_err(|rejection| code_of(rejection.kind)),
    }
}

async fn create(broker: &Broker, session: &Session, name: &str) -> Result<(), Code> {
    match topics::auto_create(broker, session, name).await {
        // Another client has just created the topic with different settings.
        Err(rejection) if rejection.kind == ErrorKind::TopicExists => Ok(()),
        created => created.map_err(|rejection| code_of(rejection.kind)),
    }
}

/// Returns the code for a topic that cannot be described. Transient errors become `LEADER_NOT_AVAILABLE`, because
/// librdkafka treats other codes as permanent and fails all messages queued for the topic.
fn code_of(kind: ErrorKind) -> Code {
    match kind.into() {
        code @ (Code::UnknownTopicOrPartition
        | Code::InvalidTopic
        | Code::InvalidRequest
        | Code::PolicyViolation
        | Code::TopicAuthorizationFailed) => code,
        _ => Code::LeaderNotAvailable,
    }
}

/// Pads a partition's `replicas` to its replication factor with other nodes, which appear as out of sync. A node that is
/// down comes first, because it is the likely cause, and then come those of the open segment.
fn pad(replicas: &mut Vec<NodeId>, state: &State, info: &PartitionInfo, unreachable: &BTreeSet<NodeId>) {
    let target = state.target_replicas(&state.topic_of(info).config);
    for node_id in unreachable.iter().copied().chain(info.last().nodes()).chain(state.nodes.keys().copied()) {
        if replicas.len() >= target {
            return;
        }
        if !replicas.contains(&node_id) && !state.leaving.contains(&node_id) {
            replicas.push(node_id);
        }
    }
}

/// Describes the partitions of a topic that have these indexes. Returns `None` if the topic does not exist.
pub(crate) fn describe(
    broker: &Broker,
    name: &str,
    indexes: Range<usize>,
    unreachable: &BTreeSet<NodeId>,
    states: &ReplicaStates,
) -> Option<MetadataResponseTopic> {
    let (first, partitions) = broker.context.metadata.view(|state| {
        let describe = |info: &PartitionInfo| {
            let mut replicas = states.replicas(state, info);
            pad(&mut replicas, state, info, unreachable);
            let in_sync = states.in_sync(state, info).into_iter().filter(|id| !unreachable.contains(id));
            let offline = replicas.iter().copied().filter(|id| unreachable.contains(id));
            // Read the leader and its epoch from the same metadata state. A client that got the new epoch with the old
            // leader would ignore the hint that names the new leader. During a recovery this reports the previous
            // leader, which redirects the client once there is a new one.
            let leader = info.last().leader;
            let has_leader = leader != NodeId::NONE && !unreachable.contains(&leader);
            MetadataResponsePartition {
                error_code: if has_leader { Code::None } else { Code::LeaderNotAvailable },
                partition_index: info.index as i32,
                leader_id: if has_leader { broker_id(leader) } else { -1 },
                leader_epoch: leader_epoch(info),
                isr_nodes: in_sync.map(broker_id).collect(),
                offline_replicas: offline.map(broker_id).collect(),
                replica_nodes: replicas.into_iter().map(broker_id).collect(),
            }
        };
        let partitions = state.partitions_of(name).take(indexes.end).skip(indexes.start);
        Some((state.topics.get(name)?.id, partitions.map(describe).collect()))
    })?;
    Some(MetadataResponseTopic {
        name: Some(name.to_owned()),
        topic_id: topic_id(broker, first),
        is_internal: is_internal(name),
        partitions,
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transient_errors_map_to_codes_that_producers_retry() {
        for kind in [ErrorKind::NotReady, ErrorKind::Timeout, ErrorKind::DiskFull, ErrorKind::Internal] {
            assert_eq!(code_of(kind), Code::LeaderNotAvailable);
        }
        assert_eq!(code_of(ErrorKind::UnknownTopic), Code::UnknownTopicOrPartition);
    }
}
