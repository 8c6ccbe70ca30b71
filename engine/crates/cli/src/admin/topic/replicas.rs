//! `topic alter --replicas`. Kafka has no request for a new replication factor, so this reassigns all partitions.

use kafka_protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use kafka_protocol::messages::{AlterPartitionReassignmentsRequest, BrokerId};
use serde::Deserialize;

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

/// Sets the replication factor, and returns once all partitions write with it. Their leaders stay.
pub(super) fn change(session: &mut Session, cluster: &mut Cluster, topic: &str, wanted: usize) -> Result<(), Failure> {
    let factor = parse_reply::<State>(session.client()?.state(topic)?)?.settings.replicas;
    let replicas = count(wanted as u64, "replica");
    let partitions = cluster.topic(topic)?.partitions;
    let is_in_effect = partitions.iter().all(|partition| partition.replica_nodes.len() == wanted);
    if is_in_effect && factor == wanted {
        return Ok(());
    }
    // The broker would see no change in the request, and keep the higher factor.
    if is_in_effect && factor > wanted {
        return Err(Failure::Refused(format!(
            "--replicas: `{topic}` has {replicas} already, one per node, and gets up to {factor} as nodes are added; \
             lower the number after adding a node"
        )));
    }
    let nodes: Vec<BrokerId> = cluster.metadata(Some(&[]))?.brokers.iter().map(|node| node.node_id).collect();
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

fn reassign(cluster: &mut Cluster, topic: &str, nodes: &[BrokerId], wanted: usize) -> Result<(), KafkaError> {
    let assign = |partition: &MetadataResponsePartition| {
        let index = partition.partition_index;
        if partition.leader_id.0 < 0 {
            return Err(KafkaError::NoLeader { topic: topic.into(), partition: index });
        }
        // The cluster chooses the followers. Listing the current ones first lets a retry skip finished partitions.
        let mut replicas = vec![partition.leader_id];
        for node in partition.replica_nodes.iter().chain(nodes) {
            if replicas.len() < wanted && !replicas.contains(node) {
                replicas.push(*node);
            }
        }
        Ok(ReassignablePartition::default().with_partition_index(index).with_replicas(Some(replicas)))
    };
    let partitions = cluster.try_topic(topic)?.partitions.iter().map(assign).collect::<Result<_, _>>()?;
    let topics = vec![ReassignableTopic::default().with_name(topic_name(topic)).with_partitions(partitions)];
    let response = cluster.call(To::Any, &AlterPartitionReassignmentsRequest::default().with_topics(topics))?;
    check(response.error_code, response.error_message.as_deref())?;
    let mut results = response.responses.iter().flat_map(|topic| &topic.partitions);
    results.try_for_each(|result| check(result.error_code, result.error_message.as_deref()))
}
