//! API version negotiation, and the encoding of each supported version.

use bytes::Bytes;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopic};
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    self, ApiVersionsRequest, CreateTopicsRequest, DescribeGroupsRequest, FetchRequest, FindCoordinatorRequest,
    GroupId, HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest, ListGroupsRequest, ListOffsetsRequest,
    MetadataRequest, OffsetCommitRequest, OffsetFetchRequest, ProduceRequest, SyncGroupRequest,
};
use kafka_protocol::protocol::{Request, StrBytes};
use kafka_protocol::records::Compression;
use walrus_testkit::eventually;
use walrus_testkit::frames::{batch, name, produce_request};

use super::client::{Client, fetch_request, raw_request, records};
use crate::support::TestBroker;

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

fn group(name: &str) -> GroupId {
    GroupId(text(name))
}

/// Returns a client of a broker that has a topic `t` and coordinates groups.
fn coordinated(broker: &TestBroker) -> Client {
    broker.client().call("REGISTER t");
    let mut client = Client::connect(broker);
    let find = FindCoordinatorRequest::default().with_key(text("g"));
    eventually("there is a coordinator", || client.call(&find, 2).error_code == 0);
    eventually("all coordinators run", || client.call(&ListGroupsRequest::default(), 2).error_code == 0);
    client
}

#[test]
fn every_version_of_the_core_apis_works() {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    let offered = client.call(&ApiVersionsRequest::default(), 0).api_keys;
    for version in client.versions::<ApiVersionsRequest>() {
        assert_eq!(client.call(&ApiVersionsRequest::default(), version).api_keys, offered, "version {version}");
    }
    let topic = MetadataRequestTopic::default().with_name(Some(name("t")));
    let metadata = MetadataRequest::default().with_topics(Some(vec![topic]));
    for version in client.versions::<MetadataRequest>() {
        let found = client.call(&metadata, version);
        assert_eq!(found.brokers[0].port, i32::from(broker.address().port()), "version {version}");
        assert_eq!((found.topics[0].error_code, *found.topics[0].partitions[0].leader_id), (0, 1), "version {version}");
    }
    assert_eq!(client.versions::<ProduceRequest>(), 3..=12);
    for (index, version) in client.versions::<ProduceRequest>().enumerate() {
        let request = produce_request("t", batch(&["a"], Compression::None), 1);
        let answer = client.call(&request, version);
        assert_eq!(answer.responses[0].partition_responses[0].base_offset, index as i64, "version {version}");
    }
    let mut fetch = fetch_request("t", 0, 0);
    fetch.topics[0].topic_id = client.call(&metadata, 12).topics[0].topic_id;
    for version in client.versions::<FetchRequest>() {
        let found = client.call(&fetch, version);
        assert_eq!(records(&found.responses[0].partitions[0]).len(), 10, "version {version}");
    }
    for version in client.versions::<ListOffsetsRequest>() {
        let partition = ListOffsetsPartition::default().with_timestamp(-1);
        let topic = ListOffsetsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
        let found = client.call(&ListOffsetsRequest::default().with_topics(vec![topic]), version);
        assert_eq!(found.topics[0].partitions[0].offset, 10, "version {version}");
    }
    for version in client.versions::<CreateTopicsRequest>() {
        let topic = CreatableTopic::default().with_name(name(&format!("made-by-{version}")));
        let topic = topic.with_num_partitions(1).with_replication_factor(1);
        let made = client.call(&CreateTopicsRequest::default().with_topics(vec![topic]), version);
        assert_eq!(made.topics[0].error_code, 0, "version {version}");
    }
}

#[test]
fn list_offsets_finds_the_largest_timestamp_and_no_tiered_records() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let mut client = Client::connect(&broker);
    let find = |client: &mut Client, timestamp| {
        let partition = ListOffsetsPartition::default().with_timestamp(timestamp);
        let topic = ListOffsetsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
        let found = client.call(&ListOffsetsRequest::default().with_topics(vec![topic]), 11);
        let found = &found.topics[0].partitions[0];
        (found.error_code, found.timestamp, found.offset)
    };
    assert_eq!(find(&mut client, -3), (0, -1, -1), "the partition is empty");
    // The timestamps are 1000, 1001, 1002 and 1000.
    client.produce("t", batch(&["a", "b", "c"], Compression::None));
    client.produce("t", batch(&["d"], Compression::None));
    let found = [-3, -4, -5, -6, -7].map(|timestamp| find(&mut client, timestamp));
    assert_eq!(found, [(0, 1002, 2), (0, -1, 0), (0, -1, -1), (0, -1, -1), (35, -1, -1)]);
}

#[test]
fn every_version_of_the_other_apis_gets_a_well_formed_response() {
    fn check<R: Request + Default>(client: &mut Client) {
        client.versions::<R>().for_each(|version| drop(client.call(&R::default(), version)));
    }
    let broker = TestBroker::start();
    let client = &mut Client::connect(&broker);
    check::<messages::AddOffsetsToTxnRequest>(client);
    check::<messages::AddPartitionsToTxnRequest>(client);
    check::<messages::EndTxnRequest>(client);
    check::<messages::DescribeTransactionsRequest>(client);
    check::<messages::ListTransactionsRequest>(client);
    check::<messages::AlterConfigsRequest>(client);
    check::<messages::AlterClientQuotasRequest>(client);
    check::<messages::AlterUserScramCredentialsRequest>(client);
    check::<messages::CreateAclsRequest>(client);
    check::<messages::DeleteAclsRequest>(client);
    check::<messages::DescribeClientQuotasRequest>(client);
    check::<messages::DescribeUserScramCredentialsRequest>(client);
    check::<messages::AlterPartitionReassignmentsRequest>(client);
    check::<messages::ConsumerGroupDescribeRequest>(client);
    check::<messages::ConsumerGroupHeartbeatRequest>(client);
    check::<messages::ShareGroupHeartbeatRequest>(client);
    check::<messages::ShareGroupDescribeRequest>(client);
    check::<messages::ShareFetchRequest>(client);
    check::<messages::ShareAcknowledgeRequest>(client);
    check::<messages::DescribeShareGroupOffsetsRequest>(client);
    check::<messages::AlterShareGroupOffsetsRequest>(client);
    check::<messages::DeleteShareGroupOffsetsRequest>(client);
    check::<messages::CreatePartitionsRequest>(client);
    check::<messages::DeleteGroupsRequest>(client);
    check::<messages::DeleteRecordsRequest>(client);
    check::<messages::DeleteTopicsRequest>(client);
    check::<messages::DescribeAclsRequest>(client);
    check::<messages::DescribeClusterRequest>(client);
    check::<messages::DescribeConfigsRequest>(client);
    check::<messages::DescribeLogDirsRequest>(client);
    check::<messages::DescribeProducersRequest>(client);
    check::<messages::DescribeQuorumRequest>(client);
    check::<messages::ElectLeadersRequest>(client);
    check::<messages::IncrementalAlterConfigsRequest>(client);
    check::<messages::InitProducerIdRequest>(client);
    check::<messages::ListPartitionReassignmentsRequest>(client);
    check::<messages::OffsetDeleteRequest>(client);
    check::<messages::UpdateFeaturesRequest>(client);
    check::<messages::WriteTxnMarkersRequest>(client);
}

#[test]
fn every_version_of_the_offset_apis_works() {
    let broker = TestBroker::start();
    let mut client = coordinated(&broker);
    let port = i32::from(broker.address().port());
    for version in client.versions::<FindCoordinatorRequest>() {
        if version < 4 {
            assert_eq!(client.call(&FindCoordinatorRequest::default().with_key(text("g")), version).port, port);
        } else {
            let find = FindCoordinatorRequest::default().with_coordinator_keys(vec![text("g"), text("h")]);
            let found = client.call(&find, version).coordinators;
            assert_eq!(found.iter().map(|it| (&*it.key, it.port)).collect::<Vec<_>>(), [("g", port), ("h", port)]);
        }
    }
    for version in client.versions::<OffsetCommitRequest>() {
        let partition = OffsetCommitRequestPartition::default().with_committed_offset(version.into());
        let topic = OffsetCommitRequestTopic::default().with_name(name("t")).with_partitions(vec![partition]);
        let commit = OffsetCommitRequest::default().with_group_id(group("g")).with_topics(vec![topic]);
        assert_eq!(client.call(&commit, version).topics[0].partitions[0].error_code, 0, "version {version}");
    }
    for version in client.versions::<OffsetFetchRequest>() {
        if version < 8 {
            let topic = OffsetFetchRequestTopic::default().with_name(name("t")).with_partition_indexes(vec![0]);
            let request = OffsetFetchRequest::default().with_group_id(group("g")).with_topics(Some(vec![topic]));
            assert_eq!(client.call(&request, version).topics[0].partitions[0].committed_offset, 9, "version {version}");
        } else {
            let all = |name| OffsetFetchRequestGroup::default().with_group_id(group(name)).with_topics(None);
            let request = OffsetFetchRequest::default().with_groups(vec![all("h"), all("g"), all("g")]);
            let found = client.call(&request, version).groups;
            assert_eq!((found.len(), found[0].topics.len()), (2, 0), "version {version}");
            assert_eq!(found[1].topics[0].partitions[0].committed_offset, 9, "version {version}");
        }
    }
    for (state, kind, count) in
        [("Empty", "classic", 1), ("EMPTY", "Classic", 1), ("Stable", "classic", 0), ("Empty", "share", 0)]
    {
        let request = ListGroupsRequest::default().with_states_filter(vec![text(state)]);
        let listed = client.call(&request.with_types_filter(vec![text(kind)]), 5).groups;
        assert_eq!(listed.len(), count, "{state}, {kind}");
        assert!(listed.iter().all(|group| &*group.group_type == "classic"));
    }
    let unknown = DescribeGroupsRequest::default().with_groups(vec![group("h")]);
    assert_eq!(
        [5, 6].map(|version| client.call(&unknown, version).groups[0].error_code),
        [0, 69],
        "GROUP_ID_NOT_FOUND"
    );
}

#[test]
fn the_newest_membership_versions_check_the_protocol_and_keep_a_static_leaders_assignment() {
    let broker = TestBroker::start();
    let mut client = coordinated(&broker);
    let join = JoinGroupRequest::default()
        .with_group_id(group("g"))
        .with_session_timeout_ms(60_000)
        .with_group_instance_id(Some(text("static")))
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name(text("range"))]);
    let joined = client.call(&join, 9);
    assert_eq!(
        (joined.error_code, joined.protocol_type.as_deref(), joined.skip_assignment),
        (0, Some("consumer"), false)
    );
    let assignment = SyncGroupRequestAssignment::default().with_member_id(joined.member_id.clone());
    let sync = SyncGroupRequest::default()
        .with_group_id(group("g"))
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id)
        .with_protocol_type(Some(text("consumer")))
        .with_assignments(vec![assignment.with_assignment(Bytes::from("mine"))]);
    let wrong = client.call(&sync.clone().with_protocol_name(Some(text("sticky"))), 5);
    assert_eq!(wrong.error_code, 23, "INCONSISTENT_GROUP_PROTOCOL");
    let synced = client.call(&sync.with_protocol_name(Some(text("range"))), 5);
    assert_eq!((synced.protocol_name.as_deref(), &synced.assignment[..]), (Some("range"), &b"mine"[..]));

    let restarted = client.call(&join, 9);
    assert_eq!((restarted.generation_id, restarted.skip_assignment), (joined.generation_id, true));
    let heartbeat = HeartbeatRequest::default().with_group_id(group("g")).with_generation_id(restarted.generation_id);
    assert_eq!(client.call(&heartbeat.with_member_id(restarted.member_id.clone()), 4).error_code, 0);
    let described = client.call(&DescribeGroupsRequest::default().with_groups(vec![group("g")]), 6);
    assert_eq!(described.groups[0].members[0].member_assignment, "mine");
    let member = MemberIdentity::default().with_member_id(restarted.member_id).with_reason(Some(text("closing")));
    let leave = LeaveGroupRequest::default().with_group_id(group("g")).with_members(vec![member]);
    assert_eq!(client.call(&leave, 5).members[0].error_code, 0);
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
    client.send_raw(&raw_request(18, 99, 0, &[]));
    let answer = client.receive::<ApiVersionsRequest>(0);
    assert_eq!(answer.error_code, 35, "UNSUPPORTED_VERSION");
    assert!(answer.api_keys.iter().any(|served| served.api_key == 18 && served.max_version == 5));
    assert_eq!(client.call(&ApiVersionsRequest::default(), 3).error_code, 0, "on the same connection");
}

#[test]
fn a_client_that_expects_another_node_or_cluster_must_bootstrap_again() {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    let own = client.call(&MetadataRequest::default(), 12).cluster_id.expect("a cluster id");
    for (cluster_id, node_id, code) in [(&*own, 1, 0), (&*own, 2, 129), ("other", 1, 129)] {
        let expected = Some(StrBytes::from_string(cluster_id.to_owned()));
        let request = ApiVersionsRequest::default().with_cluster_id(expected).with_node_id(node_id);
        assert_eq!(client.call(&request, 5).error_code, code, "node {node_id} of {cluster_id}");
    }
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
