//! State that clients create is bounded, and a request beyond a limit gets an error.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, CreatePartitionsRequest, CreateTopicsRequest, DeleteGroupsRequest,
    FindCoordinatorRequest, GroupId, JoinGroupRequest, MetadataRequest, OffsetCommitRequest, OffsetFetchRequest,
};
use kafka_protocol::protocol::StrBytes;
use walrus_testkit::eventually;
use walrus_testkit::frames::name;

use super::client::Client;
use crate::support::TestBroker;

const INVALID_COMMIT_OFFSET_SIZE: i16 = 28;
const INVALID_REQUEST: i16 = 42;
const MEMBER_ID_REQUIRED: i16 = 79;
const GROUP_MAX_SIZE_REACHED: i16 = 81;

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// Connects and waits until the group coordinators exist.
fn connect(broker: &TestBroker) -> Client {
    let mut client = Client::connect(broker);
    let find = FindCoordinatorRequest::default().with_key(text("g"));
    eventually("there is a coordinator", || client.call(&find, 2).error_code == 0);
    client
}

/// Commits an offset with 4,000 bytes of metadata for group `g`. Returns the error code.
fn commit(client: &mut Client, topic: &str, partition: i32) -> i16 {
    let partition = OffsetCommitRequestPartition::default()
        .with_partition_index(partition)
        .with_committed_metadata(Some(text(&"m".repeat(4000))));
    let topic = OffsetCommitRequestTopic::default().with_name(name(topic)).with_partitions(vec![partition]);
    let request = OffsetCommitRequest::default().with_group_id(GroupId(text("g"))).with_topics(vec![topic]);
    let mut code = 0;
    eventually("the coordinator has loaded", || {
        code = client.call(&request, 7).topics[0].partitions[0].error_code;
        code != 16
    });
    code
}

#[test]
fn committed_offsets_have_a_budget_and_existing_ones_can_still_be_updated() {
    let mut broker = TestBroker::start_with(|config| config.budgets.group_state_bytes = 1 << 20);
    for topic in ["t", "u"] {
        broker.client().call(format!("REGISTER {topic} partitions=20"));
    }
    let client = &mut connect(&broker);
    let codes: Vec<i16> = (0..20).map(|partition| commit(client, "t", partition)).collect();
    assert_eq!((codes[9], codes[19]), (0, INVALID_COMMIT_OFFSET_SIZE), "{codes:?}");
    assert_eq!(commit(client, "missing", 0), 3, "UNKNOWN_TOPIC_OR_PARTITION");
    broker.restart();
    let client = &mut connect(&broker);
    assert_eq!((commit(client, "t", 0), commit(client, "t", 19)), (0, INVALID_COMMIT_OFFSET_SIZE));
    client.call(&DeleteGroupsRequest::default().with_groups_names(vec![GroupId(text("g"))]), 1);
    assert_eq!((0..20).map(|partition| commit(client, "t", partition)).collect::<Vec<_>>(), codes);
    broker.client().call("DELETE t");
    eventually("the offsets of a deleted topic are released", || commit(client, "u", 0) == 0);
}

/// Returns the number of events in all partitions of `__consumer_offsets`.
fn group_events(broker: &TestBroker) -> u64 {
    let mut client = broker.client();
    let end = |number| client.json(&format!("STATE __consumer_offsets/{number}"))["next_offset"].as_u64();
    (0..16).map(end).sum::<Option<u64>>().expect("all partitions exist")
}

#[test]
fn a_commit_that_changes_nothing_writes_nothing() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t partitions=2");
    let client = &mut connect(&broker);
    assert_eq!(commit(client, "t", 0), 0);
    let before = group_events(&broker);
    assert_eq!([(); 5].map(|()| commit(client, "t", 0)), [0; 5]);
    assert_eq!(group_events(&broker), before);
    assert_eq!(commit(client, "t", 1), 0);
    assert_eq!(group_events(&broker), before + 1);
}

#[test]
fn a_commit_that_changes_nothing_keeps_its_offset_from_expiring() {
    const RETENTION: Duration = Duration::from_millis(800);
    let broker = TestBroker::start_with(|config| config.group_retention_ms = Some(RETENTION.as_millis() as u64));
    broker.client().call("REGISTER t partitions=2");
    let client = &mut connect(&broker);
    let mut committed_at = Instant::now();
    assert_eq!([0, 1].map(|partition| commit(client, "t", partition)), [0, 0]);

    let all = OffsetFetchRequest::default().with_group_id(GroupId(text("g"))).with_topics(None);
    eventually("only the abandoned offset expires", || {
        let topics = client.call(&all, 5).topics;
        let kept: Vec<i32> = topics.iter().flat_map(|it| &it.partitions).map(|it| it.partition_index).collect();
        // On a busy machine, the test itself may pause for longer than the retention.
        assert!(kept.contains(&0) || committed_at.elapsed() > RETENTION, "the offset expired while in use");
        committed_at = Instant::now();
        assert_eq!(commit(client, "t", 0), 0);
        !kept.contains(&1)
    });
}

#[test]
fn groups_that_only_have_a_pending_member_count_against_the_budget() {
    let broker = TestBroker::start_with(|config| config.budgets.group_state_bytes = 1 << 20);
    let client = &mut connect(&broker);
    let mut join = |number: usize| {
        let protocol = JoinGroupRequestProtocol::default().with_name(text("range")).with_metadata(Bytes::new());
        let request = JoinGroupRequest::default()
            .with_group_id(GroupId(text(&format!("{number:030000}"))))
            .with_session_timeout_ms(600_000)
            .with_protocol_type(text("consumer"))
            .with_protocols(vec![protocol]);
        client.call(&request, 5).error_code
    };
    let codes: Vec<i16> = (0..100).map(&mut join).collect();
    let admitted = codes.iter().filter(|code| **code == MEMBER_ID_REQUIRED).count();
    assert!((1..35).contains(&admitted) && codes.contains(&GROUP_MAX_SIZE_REACHED), "{codes:?}");
}

fn member_bytes(broker: &TestBroker) -> u64 {
    broker.client().json("METRICS")["walrus"]["group_member_bytes"].as_u64().expect("a number")
}

/// Joins a KIP-848 group with a subscription to 1,000 topics whose names start with `prefix`. Returns the error code.
fn join_with_topics(client: &mut Client, group: &str, member: usize, prefix: &str) -> i16 {
    let request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(GroupId(text(group)))
        .with_member_id(text(&member.to_string()))
        .with_rebalance_timeout_ms(60_000)
        .with_subscribed_topic_names(Some((0..1000).map(|number| name(&format!("{prefix}-{number}"))).collect()));
    client.call(&request, 1).error_code
}

/// Joins a classic group with `bytes` of metadata. Returns the error code.
fn join_classic(broker: &TestBroker, group: &str, bytes: usize) -> i16 {
    let protocol = JoinGroupRequestProtocol::default().with_name(text("range")).with_metadata(vec![0; bytes].into());
    let request = JoinGroupRequest::default()
        .with_group_id(GroupId(text(group)))
        .with_session_timeout_ms(600_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol]);
    connect(broker).call(&request, 3).error_code
}

#[test]
fn the_members_of_one_group_leave_memory_for_other_groups() {
    let broker = TestBroker::start_with(|config| config.budgets.group_member_bytes = 1 << 20);
    let client = &mut connect(&broker);
    let codes: Vec<i16> = (0..8).map(|member| join_with_topics(client, "large", member, &member.to_string())).collect();
    assert_eq!(codes[..4], [0, 0, 0, GROUP_MAX_SIZE_REACHED]);
    assert_eq!(join_with_topics(client, "large", 0, "0"), 0, "a member that does not grow can join again");
    assert_eq!(join_classic(&broker, "classic", 400_000), GROUP_MAX_SIZE_REACHED);
    assert_eq!(join_classic(&broker, "classic", 200_000), 0);
    assert_eq!(join_with_topics(client, "small", 0, "0"), 0);
}

#[test]
fn a_member_keeps_its_topics_if_there_is_no_memory_for_a_new_match() {
    let broker = TestBroker::start_with(|config| config.budgets.group_member_bytes = 1 << 20);
    let client = &mut connect(&broker);
    let mut heartbeat = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(GroupId(text("g")))
        .with_member_id(text("pattern"))
        .with_rebalance_timeout_ms(60_000)
        .with_subscribed_topic_regex(Some(text("new")));
    heartbeat.member_epoch = client.call(&heartbeat, 1).member_epoch;
    assert_eq!([1, 2, 3].map(|member| join_with_topics(client, "g", member, &member.to_string())), [0; 3]);
    assert_eq!(join_classic(&broker, "other", 300_000), 0);
    let bytes = member_bytes(&broker);
    assert_eq!(broker.client().call("REGISTER new"), "OK");
    assert_eq!((client.call(&heartbeat, 1).error_code, member_bytes(&broker)), (0, bytes));
}

#[test]
fn members_with_equal_subscriptions_share_one_copy_also_after_a_restart() {
    let mut broker = TestBroker::start_with(|config| config.budgets.group_member_bytes = 1 << 20);
    let client = &mut connect(&broker);
    for member in 0..20 {
        assert_eq!(join_with_topics(client, "g", member, "t"), 0, "member {member}");
    }
    let bytes = member_bytes(&broker);
    assert!((170_000..200_000).contains(&bytes), "{bytes} bytes");
    broker.restart();
    eventually("the members are loaded", || member_bytes(&broker) == bytes);
}

#[test]
fn the_number_of_partitions_is_limited_however_they_are_created() {
    let broker = TestBroker::start_with(|config| (config.max_partitions, config.auto_create) = (4, true));
    let (text_client, client) = (&mut broker.client(), &mut Client::connect(&broker));
    assert_eq!(text_client.call("REGISTER t partitions=3"), "OK");
    assert!(text_client.call("REGISTER u partitions=2").contains("--max-partitions"));
    assert_eq!(text_client.call("REGISTER u"), "OK");
    assert_eq!(text_client.call("REGISTER u"), "OK", "an existing topic needs no new partition");
    assert!(text_client.call("PUT v x").contains("--max-partitions"));
    let topic = MetadataRequestTopic::default().with_name(Some(name("v")));
    let auto_create = MetadataRequest::default().with_topics(Some(vec![topic]));
    assert_eq!(client.call(&auto_create, 8).topics[0].error_code, INVALID_REQUEST);
    let grow = CreatePartitionsTopic::default().with_assignments(None).with_name(name("t")).with_count(4);
    let grow = CreatePartitionsRequest::default().with_topics(vec![grow]);
    assert_eq!(client.call(&grow, 1).results[0].error_code, INVALID_REQUEST);
    assert_eq!(client.call(&grow.clone().with_validate_only(true), 1).results[0].error_code, INVALID_REQUEST);
    let topic = CreatableTopic::default().with_name(name("v")).with_num_partitions(1).with_replication_factor(-1);
    let validate = CreateTopicsRequest::default().with_topics(vec![topic]).with_validate_only(true);
    assert_eq!(client.call(&validate, 4).topics[0].error_code, INVALID_REQUEST);
    assert_eq!(text_client.call("DELETE u"), "OK");
    assert_eq!(client.call(&validate, 4).topics[0].error_code, 0);
    assert_eq!(client.call(&grow, 1).results[0].error_code, 0);
    // The internal topic is exempt.
    connect(&broker);
}

#[test]
fn the_number_of_cursors_is_limited_across_topics() {
    let broker = TestBroker::start_with(|config| config.max_cursors = 2);
    let client = &mut broker.client();
    for topic in ["t", "u", "empty"] {
        client.call(format!("REGISTER {topic}"));
    }
    assert_eq!([client.call("SEEK t a first"), client.call("SEEK u b first")], ["OK", "OK"]);
    eventually("a new group is rejected", || client.call("GET empty c").contains("--max-cursors"));
    assert!(client.call("SEEK empty c first").starts_with("ERR Overloaded"));
    assert_eq!([client.call("SEEK t a last"), client.call("DELETE u")], ["OK", "OK"]);
    eventually("there is capacity again", || client.call("SEEK empty c first") == "OK");
}
