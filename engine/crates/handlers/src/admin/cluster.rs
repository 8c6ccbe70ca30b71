//! The admin APIs for the cluster as a whole: `DescribeCluster` and `DescribeQuorum`.

use bytes::Bytes;
use tokio::time::timeout;
use walrus_broker::{Broker, RETRY_INTERVAL};
use walrus_metadata::state::State;
use walrus_partitions::rpc::call;
use walrus_partitions::rpc::messages::{ReplicaRequest, ReplicaResponse};
use walrus_raft::{QuorumMember, QuorumStatus};
use walrus_server::kafka::errors::{ApiError, Code};
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::leaders::address_of;
use walrus_server::kafka::messages::cluster::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse, DescribeQuorumRequest,
    DescribeQuorumResponse, QuorumListener, QuorumNode, QuorumPartition, QuorumTopic, ReplicaState,
};
use walrus_server::kafka::messages::topics::MetadataResponseBroker;
use walrus_server::kafka::wire::{Uuid, broker_id};

use crate::metadata::{cluster_operations, controller_id, nodes};
use crate::requirement::Reject;

/// The endpoint type of brokers. Kafka's other type is for dedicated controllers.
const BROKERS: i8 = 1;
/// Kafka's name for its metadata log, which clients send in `DescribeQuorum`.
const METADATA_TOPIC: &str = "__cluster_metadata";

/// Lists the brokers and the controller. A node that is unreachable is reported as a fenced broker.
pub(crate) async fn describe_cluster(
    context: &RequestContext<'_>,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse<'static> {
    let DescribeClusterRequest {
        include_cluster_authorized_operations: with_operations,
        endpoint_type,
        include_fenced_brokers,
    } = request;
    if endpoint_type != BROKERS {
        return DescribeClusterResponse {
            error_code: Code::MismatchedEndpointType,
            error_message: Some("Walrus has no separate controllers; connect with --bootstrap-server"),
            ..Default::default()
        };
    }
    let broker = &context.broker;
    let listener = &context.port.name;
    let unreachable = broker.unusable_nodes(listener);
    let brokers = broker.context.metadata.view(|state| nodes(state, listener)).into_iter().map(|(id, node)| {
        let MetadataResponseBroker { node_id, host, port, rack } = node;
        DescribeClusterBroker { broker_id: node_id, host, port, rack, is_fenced: unreachable.contains(&id) }
    });
    DescribeClusterResponse {
        cluster_id: broker.context.metadata.member().cluster_id,
        controller_id: controller_id(&broker.context, &unreachable),
        brokers: brokers.filter(|node| include_fenced_brokers || !node.is_fenced).collect(),
        cluster_authorized_operations: cluster_operations(&context.session, with_operations),
        ..Default::default()
    }
}

/// Describes the Raft group. Offsets are indices of Raft entries, and the leader epoch is the term.
pub(crate) async fn describe_quorum<'a>(
    context: &RequestContext<'_>,
    request: DescribeQuorumRequest<'a>,
) -> DescribeQuorumResponse<'a> {
    let broker = &context.broker;
    let is_metadata_log = matches!(&request.topics[..], [topic] if topic.topic_name == METADATA_TOPIC
        && matches!(&topic.partitions[..], [partition] if partition.partition_index == 0));
    if !is_metadata_log {
        let text = "the only quorum is partition 0 of __cluster_metadata";
        return request.reject((Code::UnknownTopicOrPartition, text.to_owned()));
    }
    let limit = broker.context.request_timeout();
    let Ok(status) = timeout(limit, ask_raft_leader(broker)).await else {
        let text = "no Raft leader responded; check that a majority of the voters runs";
        return request.reject((Code::RequestTimedOut, text.to_owned()));
    };
    broker.context.metadata.view(|state| describe(state, &status))
}

impl<'a> Reject<DescribeQuorumResponse<'a>> for DescribeQuorumRequest<'a> {
    fn reject(self, (error_code, text): ApiError) -> DescribeQuorumResponse<'a> {
        DescribeQuorumResponse { error_code, error_message: Some(text), ..Default::default() }
    }
}

/// Retries until a Raft leader responds.
async fn ask_raft_leader(broker: &Broker) -> QuorumStatus {
    loop {
        if let Some(leader) = broker.context.metadata.leader()
            && let Ok((ReplicaResponse::Quorum(Some(status)), _)) =
                call(&broker.log, leader, ReplicaRequest::Quorum, &Bytes::new()).await
        {
            return status;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn describe(state: &State, status: &QuorumStatus) -> DescribeQuorumResponse<'static> {
    let replica = |member: &QuorumMember| {
        let disk_id = state.nodes.get(&member.node_id).and_then(|node| Uuid::from_str_radix(&node.disk_id, 16).ok());
        ReplicaState {
            replica_id: broker_id(member.node_id),
            replica_directory_id: disk_id.unwrap_or_default(),
            log_end_offset: member.log_end.map_or(-1, |end| end as i64),
            ..Default::default()
        }
    };
    let partition = QuorumPartition {
        leader_id: broker_id(status.leader),
        leader_epoch: i32::try_from(status.term).unwrap_or(i32::MAX),
        high_watermark: status.committed_end as i64,
        current_voters: status.members.iter().filter(|member| member.is_voter).map(replica).collect(),
        observers: status.members.iter().filter(|member| !member.is_voter).map(replica).collect(),
        ..Default::default()
    };
    let nodes = state.nodes.iter().map(|(node_id, node)| {
        let (host, port) = address_of(&node.peer_address);
        let listeners = vec![QuorumListener { name: "PEER", host, port: port as u16 }];
        QuorumNode { node_id: broker_id(*node_id), listeners }
    });
    let topics = vec![QuorumTopic { topic_name: METADATA_TOPIC, partitions: vec![partition] }];
    DescribeQuorumResponse { topics, nodes: nodes.collect(), ..Default::default() }
}
