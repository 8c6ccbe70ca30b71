//! The admin APIs for the cluster, on one node. `tests/cluster/clients/kafka_admin.rs` has the cases with several.

use kafka_protocol::messages::elect_leaders_request::TopicPartitions;
use kafka_protocol::messages::{DescribeClusterRequest, ElectLeadersRequest, MetadataRequest};
use walrus_testkit::frames::name;

use super::client::Client;
use crate::support::TestBroker;

#[test]
fn describe_cluster_agrees_with_metadata() {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    let cluster_id = client.call(&MetadataRequest::default(), 12).cluster_id;
    let described = client.call(&DescribeClusterRequest::default(), 2);
    assert_eq!((Some(described.cluster_id), *described.controller_id), (cluster_id, 1));
    assert_eq!(described.brokers[0].port, i32::from(broker.address().port()));
    let controllers = client.call(&DescribeClusterRequest::default().with_endpoint_type(2), 2);
    assert_eq!(controllers.error_code, 114, "MISMATCHED_ENDPOINT_TYPE");
}

#[test]
fn a_partition_with_a_leader_needs_no_election() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let mut client = Client::connect(&broker);
    let topic = TopicPartitions::default().with_topic(name("t")).with_partitions(vec![0, 1, -1]);
    let elected = client.call(&ElectLeadersRequest::default().with_topic_partitions(Some(vec![topic])), 2);
    let codes: Vec<i16> = elected.replica_election_results[0].partition_result.iter().map(|it| it.error_code).collect();
    assert_eq!(codes, [84, 3, 3], "ELECTION_NOT_NEEDED, UNKNOWN_TOPIC_OR_PARTITION");
    let all = client.call(&ElectLeadersRequest::default().with_topic_partitions(None), 2);
    assert_eq!((all.error_code, all.replica_election_results.len()), (0, 0));
}
