//! Byte rate quotas. The tests check only lower bounds on time, or use pauses far longer than a test may take.

use std::time::{Duration, Instant};

use kafka_protocol::messages::{FetchRequest, ProduceRequest};
use kafka_protocol::records::Compression;
use walrus_security::acl::{Operation, Resource};
use walrus_testkit::frames::{batch, frame, produce_request};
use walrus_testkit::{eventually, text};

use super::manage::Node;
use super::wire::Wire;
use crate::kafka::client::fetch_request;

const PRODUCE: &str = "producer_byte_rate";
const CONSUME: &str = "consumer_byte_rate";

fn start(flags: &[&str]) -> Node {
    let mut node = Node::start(flags);
    node.add_user("a");
    node.add_user("b");
    node.allow("*", Operation::All, Resource::Topic("t"));
    node.allow("*", Operation::All, Resource::Group("*"));
    assert_eq!(node.text("a").text("REGISTER t"), "OK");
    node
}

fn produce(bytes: usize) -> ProduceRequest {
    produce_request("t", batch(&[vec![b'x'; bytes]], Compression::None), -1)
}

#[test]
fn new_connections_of_both_protocols_share_their_users_rate() {
    let mut node = start(&[]);
    node.set_quota(None, PRODUCE, Some(100_000.0));
    let began = Instant::now();
    for _ in 0..2 {
        assert_eq!(node.kafka("a").kafka(&produce(100_000), 9).responses[0].partition_responses[0].error_code, 0);
        assert_eq!(node.text("a").text(&format!("PUT t {}", "x".repeat(100_000))), "OK");
    }
    // The first request is the burst, and the last one is not waited for.
    assert!(began.elapsed() >= Duration::from_secs(2), "{:?}", began.elapsed());
    assert_eq!(node.kafka("b").kafka(&produce(90_000), 9).throttle_time_ms, 0, "the default is per user");
}

#[test]
fn take_counts_against_the_consumer_rate() {
    let mut node = start(&[]);
    let mut text = node.text("a");
    assert_eq!(text.text("TAKE t workers 1"), "OK 0\n");
    assert_eq!(text.text(&format!("PUT t {}", "x".repeat(200_000))), "OK");
    node.set_quota(Some("a"), CONSUME, Some(100_000.0));
    let began = Instant::now();
    text.send(&text::frame(b"TAKE t workers 1"));
    assert!(text.receive(u32::from_le_bytes).len() > 200_000);
    assert_eq!(text.text("TAKE t workers 1"), "OK 0\n");
    assert!(began.elapsed() >= Duration::from_secs(1), "{:?}", began.elapsed());
}

#[test]
fn consumers_of_both_protocols_are_delayed() {
    let mut node = start(&[]);
    let (mut kafka, mut text) = (node.kafka("a"), node.text("a"));
    (0..2).for_each(|_| assert_eq!(text.text(&format!("PUT t {}", "x".repeat(50_000))), "OK"));
    node.set_quota(Some("a"), CONSUME, Some(100_000.0));
    let began = Instant::now();
    for request in ["GET t", "GET t", "FETCH t 0 1"] {
        text.send(&text::frame(request.as_bytes()));
        assert!(text.receive(u32::from_le_bytes).len() > 50_000);
    }
    for _ in 0..3 {
        let response = kafka.kafka(&fetch_request("t", 1, 0), 11);
        assert!(response.responses[0].partitions[0].records.as_ref().is_some_and(|batch| batch.len() > 50_000));
    }
    assert!(began.elapsed() >= Duration::from_millis(1500), "{:?}", began.elapsed());

    node.set_quota(Some("a"), CONSUME, Some(10.0));
    assert!(kafka.kafka(&fetch_request("t", 1, 0), 11).throttle_time_ms > 4_000_000);
    kafka.send(&frame(&fetch_request("t", 1, 0), 11, 1));
    node.set_quota(Some("a"), CONSUME, None);
    assert_eq!(kafka.receive_kafka::<FetchRequest>(11).throttle_time_ms, 0);
}

#[test]
fn a_paused_connection_holds_no_memory_outlasts_the_frame_timeout_and_resumes_when_the_quota_is_removed() {
    let mut node = start(&["--frame-timeout-ms", "1000"]);
    let mut admin = Wire::admin(&node.broker, &node.files);
    let mut held_bytes = || {
        let metrics: serde_json::Value = serde_json::from_str(&admin.text("METRICS")).expect("JSON");
        metrics["walrus"]["connection_buffer_bytes"].as_u64().expect("a number")
    };
    let (mut kafka, mut text) = (node.kafka("a"), node.text("a"));
    let idle_bytes = held_bytes();
    node.set_quota(Some("a"), PRODUCE, Some(1.0));
    assert!(kafka.kafka(&produce(1000), 9).throttle_time_ms > 1_000_000);
    assert_eq!(text.text("PING"), "OK", "only writes are paused");
    kafka.send(&frame(&produce(40_000), 9, 1));
    text.send(&text::frame(format!("PUT t {}", "x".repeat(40_000)).as_bytes()));
    // The timeout of another connection shows that the time has passed.
    let mut stalled = node.text("b");
    stalled.send(&text::frame(b"PUT t x")[..6]);
    assert!(stalled.receive_text().starts_with("ERR"));
    eventually("the memory is free", || held_bytes() <= idle_bytes);
    assert!(node.text("b").text("FETCH t 1 10").starts_with("OK 1 0"), "a paused request was stored");

    node.set_quota(Some("a"), PRODUCE, None);
    assert_eq!(kafka.receive_kafka::<ProduceRequest>(9).responses[0].partition_responses[0].error_code, 0);
    assert_eq!(text.receive_text(), "OK");
}

#[test]
fn a_paused_connection_ends_after_its_client_has_left() {
    let mut node = start(&["--frame-timeout-ms", "1000"]);
    node.set_quota(Some("a"), PRODUCE, Some(1.0));
    let (mut admin, mut kafka) = (Wire::admin(&node.broker, &node.files), node.kafka("a"));
    assert!(kafka.kafka(&produce(1000), 9).throttle_time_ms > 1_000_000);
    // More than the broker reads, so that the end of the input is hidden behind unread bytes.
    kafka.send(&frame(&produce(40_000), 9, 1));
    drop(kafka);
    eventually("only the connections of admin remain", || {
        let metrics: serde_json::Value = serde_json::from_str(&admin.text("METRICS")).expect("JSON");
        metrics["walrus"]["connections"] == 2
    });
    assert!(node.text("b").text("FETCH t 1 10").starts_with("OK 1 0"), "the paused request was stored");
}

#[test]
fn a_shutdown_ends_a_pause() {
    let mut node = start(&[]);
    node.set_quota(Some("a"), PRODUCE, Some(1.0));
    let mut text = node.text("a");
    assert_eq!(text.text(&format!("PUT t {}", "x".repeat(1000))), "OK");
    text.send(&[text::frame(b"PING"), text::frame(b"PUT t x")].concat());
    assert_eq!(text.receive_text(), "OK");
    node.broker.process.signal(libc::SIGTERM);
    // The request is answered, whether or not the node still leads the partition.
    text.receive_text();
    text.expect_closed();
}
