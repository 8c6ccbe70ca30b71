//! `topic alter --replicas`. Kafka has no request for a new replication factor, so this reassigns all partitions.

use kafka_protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use kafka_protocol::messages::metadata_response::{MetadataResponseBroker, MetadataResponsePartition};
use kafka_protocol::messages::{AlterPartitionReassignmentsRequest, BrokerId};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::admin::{count, parse_reply};
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, check, topic_name};
use crate::session::Session;

/// The part of the `STATE` reply that holds the factor. Kafka's metadata shows at most one replica per node.
#[derive(Deserialize)]
struct State {
    settings: Factor,
}

#[derive(Deserialize)]
struct Factor {
    replicas: usize,
}

/// The part of the cluster's status that lists its nodes.
#[derive(Deserialize)]
struct Members {
    nodes: Vec<IgnoredAny>,
}

/// Sets the replication factor, and returns once all partitions write with it. Their leaders stay.
pub(super) fn change(session: &mut Session, cluster: &mut Cluster, topic: &str, wanted: usize) -> Result<(), Failure> {
    let factor = parse_reply::<State>(session.client()?.state(topic)?)?.settings.replicas;
    let replicas = count(wanted as u64, "replica");
    let partitions = cluster.topic(topic)?.partitions;
    let is_in_effect = partitions.iter().all(|partition| partition.replica_nodes.len() == wanted);
    if is_in_effect && factor == wanted {
        return Ok(());
    }
    // The broker would see no change in the request, and keep the higher factor. It counts the nodes that are down too.
    if is_in_effect && factor > wanted && members(session)? <= wanted {
        return Err(Failure::Refused(format!(
            "--replicas: `{topic}` has {replicas} already, one per node, and gets up to {factor} as nodes are added; \
             lower the number after adding a node"
        )));
    }
    let nodes = cluster.metadata(Some(&[]))?.brokers;
    if nodes.len() < wanted {
        return Err(Failure::Refused(format!(
            "--replicas: {replicas} need as many running nodes, but the cluster has {}; start or add nodes first",
            nodes.len()
        )));
    }
    if wanted < factor {
        session.confirm(&format!("Store all records of `{topic}` with only {replicas} instead of {factor}?"))?;
    }
    cluster.retry(|cluster| reassign(cluster, topic, &nodes, wanted))?;
    session.output.note(if wanted > factor {
        "existing records are copied in the background; `cluster status` reports under-replication until then"
    } else {
        "the other replicas are deleted in the background; `cluster status` lists the partitions until then"
    });
    Ok(())
}

/// Returns the number of nodes in the cluster, whether they run or not.
fn members(session: &mut Session) -> Result<usize, Failure> {
    Ok(parse_reply::<Members>(session.client()?.cluster_status()?)?.nodes.len())
}

/// Returns the leader of a partition, and followers from among the `running` nodes.
///
/// The cluster chooses the followers, but empties the nodes that are not listed. The current ones come first, which lets a
/// retry skip the finished partitions.
fn listed(partition: &MetadataResponsePartition, running: &[MetadataResponseBroker], wanted: usize) -> Vec<BrokerId> {
    let find = |id: &BrokerId| running.iter().find(|node| node.node_id == *id);
    let rack = |id: &BrokerId| find(id)?.rack.as_ref();
    let current = &partition.replica_nodes;

    let mut replicas = vec![partition.leader_id];
    if wanted > current.len() {
        replicas.extend(current.iter().filter(|id| **id != partition.leader_id));
    }
    while replicas.len() < wanted {
        let candidates = current.iter().filter_map(find).chain(running).map(|node| node.node_id);
        let sharing_rack =
            |id: &BrokerId| replicas.iter().filter(|it| rack(id).is_some() && rack(it) == rack(id)).count();
        let Some(next) = candidates.filter(|id| !replicas.contains(id)).min_by_key(sharing_rack) else { break };
        replicas.push(next);
    }
    replicas
}

fn reassign(
    cluster: &mut Cluster,
    topic: &str,
    nodes: &[MetadataResponseBroker],
    wanted: usize,
) -> Result<(), KafkaError> {
    let assign = |partition: &MetadataResponsePartition| {
        let index = partition.partition_index;
        if partition.leader_id.0 < 0 {
            return Err(KafkaError::NoLeader { topic: topic.into(), partition: index });
        }
        let replicas = listed(partition, nodes, wanted);
        Ok(ReassignablePartition::default().with_partition_index(index).with_replicas(Some(replicas)))
    };
    let partitions = cluster.try_topic(topic)?.partitions.iter().map(assign).collect::<Result<_, _>>()?;
    let topics = vec![ReassignableTopic::default().with_name(topic_name(topic)).with_partitions(partitions)];
    let response = cluster.call(To::Any, &AlterPartitionReassignmentsRequest::default().with_topics(topics))?;
    check(response.error_code, response.error_message.as_deref())?;
    let mut results = response.responses.iter().flat_map(|topic| &topic.partitions);
    results.try_for_each(|result| check(result.error_code, result.error_message.as_deref()))
}
