//! `Metadata`: describes the brokers, the topics, and the leader and replicas of each partition.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::BufMut;
use walrus_common::types::{NodeId, Rotation, TopicSettings, partition_name};
use walrus_metadata::state::{PartitionInfo, State};

use super::connection::{Connection, Request};
use super::errors::Code;
use super::topics::check_name;
use super::wire::{Encoding, begin_reply, broker_id, end_reply};
use crate::broker::{Broker, topics};
use crate::error::ErrorKind;
use crate::groups::kafka;
use crate::log::in_sync::ReplicaStates;
use crate::log::partition::Route;
use crate::server::connection::Close;

/// The value of `authorized_operations` that means "not reported".
const NO_OPERATIONS: i32 = i32::MIN;
/// The first version that has topic ids.
const TOPIC_ID_VERSION: i16 = 10;

/// One topic of the response.
struct TopicMetadata {
    name: String,
    code: Code,
    partitions: Vec<PartitionMetadata>,
}

struct PartitionMetadata {
    /// The leader's node id, or [`NodeId::NONE`] if there is no reachable leader.
    leader: NodeId,
    replicas: Vec<NodeId>,
    /// The ISR: see [`crate::log::in_sync`].
    in_sync: Vec<NodeId>,
    /// The replicas on unreachable nodes.
    offline: Vec<NodeId>,
}

impl Connection {
    pub(super) async fn metadata(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let encoding = body.encoding;
        let names = body.nullable_list(|body| {
            if version >= TOPIC_ID_VERSION {
                body.uuid()?;
            }
            let name = body.string()?;
            body.end()?;
            Ok(name)
        })?;
        // In version 0, an empty list requests all topics.
        let names = names.filter(|names| version > 0 || !names.is_empty());
        let may_create = if version >= 4 { body.bool()? } else { true };
        let broker = Arc::clone(&self.channel.broker);
        let listener = Arc::clone(&self.channel.listener);
        let unreachable =
            self.channel.send_while(Box::pin(broker.unreachable.for_listener(&broker.log, &listener))).await?;
        let described =
            self.channel.send_while(Box::pin(describe_all(&broker, names, may_create, &unreachable))).await?;
        // Omit unreachable nodes, so that clients do not try to connect to them.
        let nodes = broker.log.metadata.view(|state| nodes(state, &listener, &unreachable));
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        encoding.put_end(out);
        if version >= 3 {
            out.put_i32(0);
        }
        encoding.put_count(out, nodes.len());
        for (node_id, host, port) in &nodes {
            out.put_i32(*node_id);
            encoding.put_string(out, host);
            out.put_i32(*port);
            if version >= 1 {
                // No rack.
                encoding.put_null_string(out);
            }
            encoding.put_end(out);
        }
        if version >= 2 {
            encoding.put_string(out, &broker.log.metadata.member().cluster_id);
        }
        if version >= 1 {
            // Admin clients connect to the controller, and any node can serve their requests.
            let usable = |leader| if unreachable.contains(&leader) { broker.log.config.node_id } else { leader };
            out.put_i32(broker.log.metadata.leader().map(usable).map_or(-1, broker_id));
        }
        encoding.put_count(out, described.len());
        described.iter().for_each(|topic| put_topic(out, topic, version, encoding));
        if version >= 8 {
            out.put_i32(NO_OPERATIONS);
        }
        encoding.put_end(out);
        end_reply(out, start, 0);
        Ok(())
    }
}

/// Splits `host:port`, and removes the brackets of an IPv6 address.
pub(super) fn address_of(address: &str) -> (String, i32) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    (host.trim_matches(['[', ']']).to_owned(), port.parse().unwrap_or(0))
}

/// Returns the id, client host and client port of each reachable node.
fn nodes(state: &State, listener: &str, unreachable: &BTreeSet<NodeId>) -> Vec<(i32, String, i32)> {
    let answering = state.nodes.iter().filter(|(node_id, _)| !unreachable.contains(node_id));
    let nodes = answering.filter_map(|(id, node)| Some((broker_id(*id), address_of(node.address_of(listener)?))));
    nodes.map(|(node_id, (host, port))| (node_id, host, port)).collect()
}

/// Describes the named topics, or all topics if `names` is `None`. Creates missing topics if auto-creation is allowed.
async fn describe_all(
    broker: &Arc<Broker>,
    names: Option<Vec<&str>>,
    may_create: bool,
    unreachable: &BTreeSet<NodeId>,
) -> Vec<TopicMetadata> {
    let states = broker.recent_replica_states().await;
    let Some(names) = names else {
        let all: Vec<String> = broker.log.metadata.view(|state| state.topics.keys().cloned().collect());
        return all.iter().map(|name| describe(broker, name, unreachable, &states)).collect();
    };
    let mut described = Vec::with_capacity(names.len());
    for name in names {
        if check_name(name).is_err() {
            described.push(TopicMetadata { name: name.to_owned(), code: Code::InvalidTopic, partitions: Vec::new() });
            continue;
        }
        let found = match broker.log.partition(name).await {
            Err(rejection)
                if rejection.kind == ErrorKind::UnknownTopic && may_create && broker.log.config.kafka_auto_create =>
            {
                create(broker, name).await
            }
            found => found.map(drop).map_err(|rejection| code_of(rejection.kind)),
        };
        described.push(match found {
            Ok(()) => describe(broker, name, unreachable, &states),
            Err(code) => TopicMetadata { name: name.to_owned(), code, partitions: Vec::new() },
        });
    }
    described
}

async fn create(broker: &Broker, name: &str) -> Result<(), Code> {
    check_name(name).map_err(|(code, _)| code)?;
    let (partitions, rotation) = (Some(broker.log.config.kafka_partitions), Some(Rotation::Balance));
    let settings = TopicSettings { partitions, rotation, ..TopicSettings::default() };
    match topics::register(broker, name, settings).await {
        // Another client has just created the topic with different settings.
        Err(rejection) if rejection.kind == ErrorKind::TopicExists => Ok(()),
        created => created.map_err(|rejection| code_of(rejection.kind)),
    }
}

/// Returns the code for a topic that cannot be described. Transient errors become `LEADER_NOT_AVAILABLE`, because
/// librdkafka treats other codes as permanent and fails all messages queued for the topic.
fn code_of(kind: ErrorKind) -> Code {
    match kind.into() {
        code @ (Code::UnknownTopicOrPartition | Code::InvalidTopic | Code::InvalidRequest) => code,
        _ => Code::LeaderNotAvailable,
    }
}

fn describe(broker: &Broker, name: &str, unreachable: &BTreeSet<NodeId>, states: &ReplicaStates) -> TopicMetadata {
    let mut partitions: Vec<PartitionMetadata> = broker.log.metadata.view(|state| {
        let describe = |info: &PartitionInfo| {
            let last = info.last();
            let mut replicas: Vec<NodeId> = last.replicas.iter().map(|replica| replica.node_id).collect();
            // If the segment has too few replicas, pad the list with other nodes, which appear as out of sync.
            let lacking = state.target_replicas(&state.topic_of(info).config).saturating_sub(replicas.len());
            let others = state.nodes.keys().filter(|id| !state.leaving.contains(id)).copied();
            let others: Vec<NodeId> = others.filter(|id| !replicas.contains(id)).take(lacking).collect();
            replicas.extend(others);
            let reachable = states.in_sync(state, info).into_iter().filter(|id| !unreachable.contains(id));
            let in_sync = reachable.collect();
            let offline = replicas.iter().copied().filter(|id| unreachable.contains(id)).collect();
            PartitionMetadata { leader: last.leader, replicas, in_sync, offline }
        };
        state.partitions_of(name).map(describe).collect()
    });
    for (number, partition) in partitions.iter_mut().enumerate() {
        let route = broker.log.partitions.get(&partition_name(name, number as u32)).map(|topic| topic.chain().route());
        match route {
            Some(Route::Here) => partition.leader = broker.log.config.node_id,
            Some(Route::Node(node_id)) => partition.leader = node_id,
            // Keep the last leader, which will redirect the client once there is a new one.
            Some(Route::Wait | Route::Deleted) | None => {}
        }
        if unreachable.contains(&partition.leader) {
            partition.leader = NodeId::NONE;
        }
    }
    let code = if partitions.is_empty() { Code::UnknownTopicOrPartition } else { Code::None };
    TopicMetadata { name: name.to_owned(), code, partitions }
}

fn put_topic(out: &mut Vec<u8>, topic: &TopicMetadata, version: i16, encoding: Encoding) {
    out.put_i16(topic.code as i16);
    encoding.put_string(out, &topic.name);
    if version >= TOPIC_ID_VERSION {
        // Topic ids are not exposed to clients.
        out.put_u128(0);
    }
    if version >= 1 {
        out.put_u8(u8::from(topic.name == kafka::TOPIC));
    }
    encoding.put_count(out, topic.partitions.len());
    for (index, partition) in topic.partitions.iter().enumerate() {
        put_partition(out, index as i32, partition, version, encoding);
    }
    if version >= 8 {
        out.put_i32(NO_OPERATIONS);
    }
    encoding.put_end(out);
}

fn put_nodes(out: &mut Vec<u8>, nodes: &[NodeId], encoding: Encoding) {
    encoding.put_count(out, nodes.len());
    nodes.iter().for_each(|node_id| out.put_i32(broker_id(*node_id)));
}

fn put_partition(out: &mut Vec<u8>, index: i32, partition: &PartitionMetadata, version: i16, encoding: Encoding) {
    let has_leader = partition.leader != NodeId::NONE;
    out.put_i16(if has_leader { Code::None } else { Code::LeaderNotAvailable } as i16);
    out.put_i32(index);
    out.put_i32(if has_leader { broker_id(partition.leader) } else { -1 });
    if version >= 7 {
        // Leader epochs are not exposed to clients.
        out.put_i32(-1);
    }
    put_nodes(out, &partition.replicas, encoding);
    put_nodes(out, &partition.in_sync, encoding);
    if version >= 5 {
        put_nodes(out, &partition.offline, encoding);
    }
    encoding.put_end(out);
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
