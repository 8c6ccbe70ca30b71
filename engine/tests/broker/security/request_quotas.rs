//! Quotas for client ids, addresses, request time and metadata changes. The tests check only lower bounds on time, or
//! use pauses far longer than a test may take.

use std::time::{Duration, Instant};

use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest, MetadataRequest, ProduceRequest,
};
use kafka_protocol::records::Compression;
use walrus_security::acl::{Operation, Resource};
use walrus_testkit::frames::{alter_request, batch, frame, name, produce_request};
use walrus_testkit::text;

use super::manage::Node;
use super::wire::Wire;

const PRODUCE: &str = "producer_byte_rate";
const TIME: &str = "request_percentage";
const MUTATIONS: &str = "controller_mutation_rate";
const THROTTLING_QUOTA_EXCEEDED: i16 = 89;

fn start() -> Node {
    let mut node = Node::start(&[]);
    node.add_user("a");
    node.add_user("b");
    node.allow("*", Operation::All, Resource::Topic("*"));
    node.allow("*", Operation::All, Resource::Group("*"));
    assert_eq!(node.text("a").text("REGISTER t"), "OK");
    node
}

/// Produces a record of `bytes`, and returns the announced pause in milliseconds.
fn produce_as(wire: &mut Wire, client_id: &str, bytes: usize) -> i32 {
    let mut request = frame(&produce_request("t", batch(&[vec![0; bytes]], Compression::None), -1), 9, 1);
    // This replaces the id `test`, so it must be as long.
    request[14..18].copy_from_slice(client_id.as_bytes());
    wire.send(&request);
    wire.receive_kafka::<ProduceRequest>(9).throttle_time_ms
}

/// Returns a request of a few kilobytes that decompresses to 4 MB.
fn zeros() -> ProduceRequest {
    produce_request("t", batch(&[vec![0; 4_000_000]], Compression::Gzip), -1)
}

fn creation(topics: &[&str], partitions: i32) -> CreateTopicsRequest {
    let topic = CreatableTopic::default().with_num_partitions(partitions).with_replication_factor(-1);
    CreateTopicsRequest::default().with_topics(topics.iter().map(|it| topic.clone().with_name(name(it))).collect())
}

#[test]
fn each_client_id_of_each_user_has_its_own_rate() {
    let mut node = start();
    node.set_entity_quota(&[("client-id", None)], PRODUCE, Some(1.0));
    node.set_entity_quota(&[("user", Some("a")), ("client-id", Some("fast"))], PRODUCE, Some(1e9));
    let mut wire = node.kafka("a");
    // With a shared bucket, each of these would wait for the first.
    assert!(produce_as(&mut wire, "app1", 10_000) > 1_000_000);
    assert!(produce_as(&mut wire, "app2", 10_000) > 1_000_000);
    assert!(produce_as(&mut node.kafka("b"), "app1", 10_000) > 1_000_000);
    assert_eq!(produce_as(&mut wire, "fast", 10_000), 0);
}

#[test]
fn a_new_connection_waits_for_the_debt_of_its_client_id() {
    let mut node = start();
    node.set_entity_quota(&[("client-id", Some("slow"))], PRODUCE, Some(1000.0));
    let began = Instant::now();
    for _ in 0..2 {
        produce_as(&mut node.kafka("a"), "slow", 2000);
    }
    assert!(began.elapsed() >= Duration::from_secs(1), "{:?}", began.elapsed());
}

#[test]
fn a_byte_rate_counts_a_hundredth_of_what_was_decompressed() {
    let mut node = start();
    node.set_quota(Some("a"), PRODUCE, Some(1.0));
    let pause_s = node.kafka("a").kafka(&zeros(), 9).throttle_time_ms / 1000;
    assert!((39_000..41_000).contains(&pause_s), "{pause_s}");
}

#[test]
fn request_time_pauses_both_protocols_but_not_admin() {
    let mut node = start();
    // A millisecond of work takes 100 seconds to pay.
    node.set_quota(None, TIME, Some(0.001));
    assert!(node.kafka("b").kafka(&MetadataRequest::default().with_topics(None), 9).throttle_time_ms > 0);
    let mut kafka = node.kafka("a");
    assert!(kafka.kafka(&zeros(), 9).throttle_time_ms > 10_000);
    kafka.send(&frame(&creation(&["by-kafka"], 1), 7, 1));
    let mut paused = node.text("a");
    paused.send(&text::frame(b"REGISTER by-text"));
    // These later requests win both names.
    let mut admin = Wire::admin(&node.broker, &node.files);
    assert_eq!(admin.text("REGISTER by-kafka partitions=2"), "OK");
    assert_eq!(admin.text("REGISTER by-text partitions=2"), "OK");

    node.set_quota(None, TIME, None);
    assert_eq!(kafka.receive_kafka::<CreateTopicsRequest>(7).throttle_time_ms, 0);
    assert_eq!(paused.receive_text(), "OK");
}

#[test]
fn topic_changes_over_the_quota_are_rejected_in_new_versions_and_wait_in_old_ones() {
    let mut node = start();
    node.set_quota(None, MUTATIONS, Some(0.001));
    let mut wire = node.kafka("a");
    let created = wire.kafka(&creation(&["first", "second"], 3), 7);
    assert_eq!([created.topics[0].error_code, created.topics[1].error_code], [0, THROTTLING_QUOTA_EXCEEDED]);
    assert!(created.throttle_time_ms > 2_000_000, "each partition takes 1,000 seconds");
    assert_eq!(wire.kafka(&creation(&["second"], 1).with_validate_only(true), 7).topics[0].error_code, 0);
    let deletion = DeleteTopicsRequest::default().with_topic_names(vec![name("t")]);
    assert_eq!(wire.kafka(&deletion, 5).responses[0].error_code, THROTTLING_QUOTA_EXCEEDED);
    let growth = CreatePartitionsTopic::default().with_assignments(None).with_name(name("t")).with_count(2);
    let growth = CreatePartitionsRequest::default().with_topics(vec![growth]);
    assert_eq!(wire.kafka(&growth, 3).results[0].error_code, THROTTLING_QUOTA_EXCEEDED);
    assert_eq!(produce_as(&mut wire, "test", 1), 0, "other requests continue");

    wire.send(&frame(&creation(&["second"], 1), 4, 1));
    assert_eq!(node.text("b").text("REGISTER other"), "OK");
    assert!(node.admin.kafka(&creation(&["x", "y"], 1), 7).topics.iter().all(|topic| topic.error_code == 0));
    assert!(node.text("b").text("STATE second").starts_with("ERR"));
    node.set_quota(None, MUTATIONS, None);
    assert_eq!(wire.receive_kafka::<CreateTopicsRequest>(4).topics[0].error_code, 0);
}

#[test]
fn cursors_settings_and_deletions_count_as_mutations() {
    let mut node = start();
    let changes: [fn(&Node); 4] = [
        |node| assert_eq!(node.text("a").text("SEEK t g 0"), "OK"),
        |node| drop(node.kafka("a").kafka(&alter_request("t", "retention.ms", Some("1000000")), 1)),
        |node| assert_eq!(node.text("a").text("DELETE t"), "OK"),
        |node| assert_eq!(node.text("a").text("REGISTER t"), "OK"),
    ];
    for (change, rate) in changes.into_iter().zip([0.001, 0.002, 0.001, 0.002]) {
        // A new rate forgives the debt of the previous change.
        node.set_quota(Some("a"), MUTATIONS, Some(rate));
        change(&node);
        assert_eq!(node.kafka("a").kafka(&creation(&["u"], 1), 7).topics[0].error_code, THROTTLING_QUOTA_EXCEEDED);
    }
}

#[test]
fn only_an_administrator_can_make_tiny_segments() {
    let node = start();
    let mut user = node.text("a");
    for request in ["REGISTER x segment_entries=1", "REGISTER y segment_bytes=10000"] {
        assert!(user.text(request).contains("AlterConfigs on the cluster"), "{request}");
        assert_eq!(Wire::admin(&node.broker, &node.files).text(request), "OK");
        assert_eq!(user.text(request), "OK", "the topic exists");
    }
    assert_eq!(user.text("REGISTER z retention_bytes=1"), "OK");
    (0..3).for_each(|_| assert_eq!(user.text("PUT z x"), "OK"));
    let state: serde_json::Value = serde_json::from_str(&user.text("STATE z")).expect("JSON");
    assert_eq!(state["current_segment"], 1);
}

#[test]
fn an_address_connects_no_faster_than_its_rate() {
    let mut node = start();
    node.set_entity_quota(&[("ip", Some("127.0.0.1"))], "connection_creation_rate", Some(2.0));
    let began = Instant::now();
    (0..5).for_each(|_| drop(node.text("a")));
    assert!(began.elapsed() >= Duration::from_millis(1500), "{:?}", began.elapsed());
}
