//! API version negotiation, and the encoding of each supported version.

use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{
    ApiVersionsRequest, CreateTopicsRequest, FindCoordinatorRequest, GroupId, InitProducerIdRequest, ListGroupsRequest,
    ListOffsetsRequest, MetadataRequest, OffsetCommitRequest, OffsetFetchRequest,
};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::Compression;
use walrus_testkit::eventually;
use walrus_testkit::frames::{batch, name, produce_request};

use super::client::{Client, fetch_request, records};
use crate::support::TestBroker;

#[test]
fn advertised_versions_of_the_core_apis_work() {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    let offered = client.call(&ApiVersionsRequest::default(), 0).api_keys;
    let range = |key: i16| {
        let served = offered.iter().find(|served| served.api_key == key).expect("it is offered");
        served.min_version..=served.max_version
    };
    for version in range(18) {
        assert_eq!(client.call(&ApiVersionsRequest::default(), version).api_keys, offered, "version {version}");
    }
    let topic = MetadataRequestTopic::default().with_name(Some(name("t")));
    for version in range(3) {
        let request = MetadataRequest::default().with_topics(Some(vec![topic.clone()]));
        let found = client.call(&request, version);
        assert_eq!(found.brokers[0].port, i32::from(broker.address().port()), "version {version}");
        assert_eq!((found.topics[0].error_code, *found.topics[0].partitions[0].leader_id), (0, 1), "version {version}");
    }
    // Produce versions below 3 are advertised but rejected.
    for (index, version) in range(0).filter(|version| *version >= 3).enumerate() {
        let request = produce_request("t", batch(&["a"], Compression::None), 1);
        let answer = client.call(&request, version);
        assert_eq!(answer.responses[0].partition_responses[0].base_offset, index as i64, "version {version}");
    }
    for version in range(1) {
        let found = client.call(&fetch_request("t", 0, 0), version);
        assert_eq!(records(&found.responses[0].partitions[0]).len(), 6, "version {version}");
    }
    for version in range(2) {
        let partition = ListOffsetsPartition::default().with_timestamp(-1);
        let topic = ListOffsetsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
        let found = client.call(&ListOffsetsRequest::default().with_topics(vec![topic]), version);
        assert_eq!(found.topics[0].partitions[0].offset, 6, "version {version}");
    }
    assert_eq!(range(19), 2..=7);
    for version in range(19) {
        let topic = CreatableTopic::default().with_name(name(&format!("made-by-{version}")));
        let topic = topic.with_num_partitions(1).with_replication_factor(1);
        let made = client.call(&CreateTopicsRequest::default().with_topics(vec![topic]), version);
        assert_eq!(made.topics[0].error_code, 0, "version {version}");
    }
}

/// Some clients skip `ApiVersions` and choose versions by the Kafka release that they are configured for.
#[test]
fn newer_versions_work_for_clients_that_skip_negotiation() {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    let text = |text: &'static str| StrBytes::from_static_str(text);
    let topic = MetadataRequestTopic::default().with_name(Some(name("t")));
    for version in 9..=10 {
        let found = client.call(&MetadataRequest::default().with_topics(Some(vec![topic.clone()])), version);
        assert_eq!(found.brokers[0].port, i32::from(broker.address().port()), "version {version}");
        assert_eq!((found.topics[0].error_code, *found.topics[0].partitions[0].leader_id), (0, 1), "version {version}");
        assert_eq!(client.call(&MetadataRequest::default().with_topics(None), version).topics.len(), 1);
    }
    for version in 2..=4 {
        assert_eq!(
            client.call(&InitProducerIdRequest::default().with_transactional_id(None), version).error_code,
            0,
            "version {version}"
        );
    }
    // The first lookup creates the internal topic.
    let find = FindCoordinatorRequest::default().with_key(text("g"));
    eventually("there is a coordinator", || client.call(&find, 2).error_code == 0);
    let partition = OffsetCommitRequestPartition::default().with_committed_offset(5);
    let positions = OffsetCommitRequestTopic::default().with_name(name("t")).with_partitions(vec![partition]);
    let commit = OffsetCommitRequest::default().with_group_id(GroupId(text("g"))).with_topics(vec![positions]);
    eventually("the data is stored", || client.call(&commit, 7).topics[0].partitions[0].error_code == 0);
    let topic = OffsetFetchRequestTopic::default().with_name(name("t")).with_partition_indexes(vec![0]);
    for version in 6..=7 {
        let request = OffsetFetchRequest::default().with_group_id(GroupId(text("g")));
        let found = client.call(&request.with_topics(Some(vec![topic.clone()])), version);
        assert_eq!((found.error_code, found.topics[0].partitions[0].committed_offset), (0, 5), "version {version}");
    }
    for (version, state, count) in [(3, None, 1), (4, Some("Empty"), 1), (4, Some("Stable"), 0)] {
        let request = ListGroupsRequest::default().with_states_filter(state.into_iter().map(text).collect());
        assert_eq!(client.call(&request, version).groups.len(), count, "version {version}, {state:?}");
    }
}

/// Sarama until 1.41 (offset commits) and kafka-go until 0.4.48 (creating and deleting topics) hard-code versions that
/// Kafka 4 no longer advertises.
#[test]
fn old_versions_work_for_clients_that_hard_code_them() {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    let text = |text: &str| [&(text.len() as i16).to_be_bytes()[..], text.as_bytes()].concat();
    let (one, none, zero, timeout) =
        (1i32.to_be_bytes(), 0i32.to_be_bytes(), 0i32.to_be_bytes(), 1000i32.to_be_bytes());
    // One topic with one partition and one replica, without assignments or configs.
    let create = [&one[..], &text("t"), &one, &1i16.to_be_bytes(), &none, &none, &timeout].concat();
    assert_eq!(client.call_raw(19, 0, &create), [&one[..], &text("t"), &0i16.to_be_bytes()].concat());
    let find = FindCoordinatorRequest::default().with_key(StrBytes::from_static_str("g"));
    eventually("there is a coordinator", || client.call(&find, 2).error_code == 0);
    // Commit offset 5 with a timestamp and metadata. The group has no members, so the generation is -1.
    let position = [&zero[..], &5i64.to_be_bytes(), &7i64.to_be_bytes(), &text("n")].concat();
    let commit = [&text("g")[..], &(-1i32).to_be_bytes(), &text(""), &one, &text("t"), &one, &position].concat();
    let stored = [&one[..], &text("t"), &one, &zero, &0i16.to_be_bytes()].concat();
    eventually("the data is stored", || client.call_raw(8, 1, &commit) == stored);
    let delete = [&one[..], &text("t"), &timeout].concat();
    assert_eq!(client.call_raw(20, 0, &delete), [&one[..], &text("t"), &0i16.to_be_bytes()].concat());
}

#[test]
fn an_unsupported_api_versions_request_gets_the_supported_range() {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    client.send(&ApiVersionsRequest::default(), 4);
    let answer = client.receive::<ApiVersionsRequest>(0);
    assert_eq!(answer.error_code, 35, "UNSUPPORTED_VERSION");
    assert!(answer.api_keys.iter().any(|served| served.api_key == 18 && served.max_version == 3));
    assert_eq!(client.call(&ApiVersionsRequest::default(), 3).error_code, 0, "on the same connection");
}

#[test]
fn auto_creation_needs_the_consent_of_broker_and_client() {
    let broker = TestBroker::start_with(|config| config.kafka_auto_create = false);
    let mut client = Client::connect(&broker);
    let ask = |client: &mut Client, topic: &str, may_create: bool| {
        let topic = MetadataRequestTopic::default().with_name(Some(name(topic)));
        let request = MetadataRequest::default().with_topics(Some(vec![topic]));
        client.call(&request.with_allow_auto_topic_creation(may_create), 8).topics[0].error_code
    };
    assert_eq!(ask(&mut client, "t", true), 3, "the broker does not allow it");
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    assert_eq!(ask(&mut client, "t", false), 3, "the client does not want it");
    assert_eq!(ask(&mut client, "no such name", true), 17, "INVALID_TOPIC_EXCEPTION");
    assert_eq!(ask(&mut client, "t", true), 0);
    let all = client.call(&MetadataRequest::default().with_topics(None), 8);
    assert_eq!(all.topics.len(), 1);
    assert_eq!(client.call(&MetadataRequest::default().with_topics(Some(Vec::new())), 8).topics.len(), 0);
}
