//! The admin APIs for the cluster, on one node. `tests/cluster/clients/kafka_admin.rs` has the cases with several.

use kafka_protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::describe_quorum_request::{PartitionData, TopicData};
use kafka_protocol::messages::elect_leaders_request::TopicPartitions;
use kafka_protocol::messages::update_features_request::FeatureUpdateKey;
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, ApiVersionsRequest, DescribeClusterRequest, DescribeConfigsRequest,
    DescribeProducersRequest, DescribeQuorumRequest, ElectLeadersRequest, MetadataRequest, UpdateFeaturesRequest,
};
use walrus_testkit::frames::{idempotent_batch, name};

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
fn a_single_node_leads_its_quorum_and_cannot_leave() {
    let broker = TestBroker::start();
    let refusal = broker.client().call("LEAVE 1");
    assert!(refusal.contains("is the last node"), "{refusal}");
    let log = TopicData::default().with_topic_name(name("__cluster_metadata"));
    let request =
        DescribeQuorumRequest::default().with_topics(vec![log.with_partitions(vec![PartitionData::default()])]);
    let response = Client::connect(&broker).call(&request, 2);
    let quorum = &response.topics[0].partitions[0];
    assert_eq!((*quorum.leader_id, quorum.current_voters.len()), (1, 1));
}

#[test]
fn a_reassignment_names_its_unknown_partitions() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let partition =
        |index, replicas| ReassignablePartition::default().with_partition_index(index).with_replicas(replicas);
    let partitions = vec![partition(0, None), partition(1, Some(vec![1.into(), 2.into()])), partition(2, None)];
    let topic = ReassignableTopic::default().with_name(name("t")).with_partitions(partitions);
    let request = AlterPartitionReassignmentsRequest::default().with_topics(vec![topic]);
    let response = Client::connect(&broker).call(&request, 1);
    let codes: Vec<i16> = response.responses[0].partitions.iter().map(|it| it.error_code).collect();
    assert_eq!(codes, [85, 3, 3], "NO_REASSIGNMENT_IN_PROGRESS, UNKNOWN_TOPIC_OR_PARTITION");
}

#[test]
fn a_node_does_not_pass_its_settings_off_as_those_of_another() {
    let broker = TestBroker::start();
    let node =
        |id: &'static str| DescribeConfigsResource::default().with_resource_type(4).with_resource_name(id.into());
    let request = DescribeConfigsRequest::default().with_resources(["", "1", "2"].map(node).into());
    let codes: Vec<i16> = Client::connect(&broker).call(&request, 4).results.iter().map(|it| it.error_code).collect();
    assert_eq!(codes, [0, 0, 42], "INVALID_REQUEST");
}

#[test]
fn a_producer_without_a_transaction_has_no_coordinator_epoch() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let mut client = Client::connect(&broker);
    assert_eq!(client.produce("t", idempotent_batch(&["x"], (7, 0, 0))).error_code, 0);
    let topic = TopicRequest::default().with_name(name("t")).with_partition_indexes(vec![0]);
    let described = client.call(&DescribeProducersRequest::default().with_topics(vec![topic]), 0);
    let producer = &described.topics[0].partitions[0].active_producers[0];
    assert_eq!((*producer.producer_id, producer.coordinator_epoch), (7, -1));
}

#[test]
fn an_invalid_topic_name_has_no_settings() {
    let broker = TestBroker::start();
    let topic = DescribeConfigsResource::default().with_resource_type(2).with_resource_name("a b".into());
    let described = Client::connect(&broker).call(&DescribeConfigsRequest::default().with_resources(vec![topic]), 4);
    assert_eq!(described.results[0].error_code, 17, "INVALID_TOPIC_EXCEPTION");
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

#[test]
fn the_feature_level_is_shown_and_raised_as_metadata_version() {
    let mut broker = TestBroker::start_with(|config| config.levels = "6".parse().expect("a range"));
    broker.config.levels = "6-7".parse().expect("a range");
    broker.restart();
    let client = &mut Client::connect(&broker);
    let levels = |client: &mut Client| {
        let found = client.call(&ApiVersionsRequest::default(), 4);
        let (supported, finalized) = (&found.supported_features[0], &found.finalized_features[0]);
        assert_eq!([&*supported.name, &*finalized.name], ["metadata.version"; 2]);
        (supported.min_version..=supported.max_version, finalized.max_version_level)
    };
    let update = |client: &mut Client, feature: &'static str, level, validate_only| {
        let update = FeatureUpdateKey::default().with_feature(feature.into()).with_max_version_level(level);
        let request = UpdateFeaturesRequest::default().with_feature_updates(vec![update]);
        client.call(&request.with_validate_only(validate_only), 2).error_code
    };
    for validate_only in [true, false] {
        assert_eq!(levels(client), (6..=7, 6));
        assert_eq!(update(client, "metadata.version", 8, validate_only), 95, "INVALID_UPDATE_VERSION");
        assert_eq!(update(client, "transaction.version", 1, validate_only), 95);
        assert_eq!(update(client, "metadata.version", 7, validate_only), 0);
    }
    assert_eq!(levels(client), (6..=7, 7));
    assert_eq!([true, false].map(|validate_only| update(client, "metadata.version", 6, validate_only)), [95; 2]);
}
