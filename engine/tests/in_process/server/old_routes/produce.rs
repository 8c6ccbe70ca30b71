//! A former leader forwards batches in order, and never one whose client may have sent it elsewhere.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;

use bytes::Bytes;
use futures_util::FutureExt;
use kafka_protocol::messages::{FetchRequest, MetadataRequest, ProduceRequest};
use kafka_protocol::records::Compression;
use tempfile::{TempDir, tempdir};
use walrus_config::Config;
use walrus_testkit::frames::{
    API_VERSIONS_VERSION, as_known_client, batch, call, frame, idempotent_batch, produce_request, response,
};
use walrus_testkit::timing::NEVER_MS;

use super::{Moved, NOT_LEADER_OR_FOLLOWER, connect, fetch_request, partition, send};
use crate::nodes::{Running, config_in, eventually};

const REQUEST_TIMED_OUT: i16 = 7;
const MESSAGE_TOO_LARGE: i16 = 10;
const NOT_ENOUGH_REPLICAS: i16 = 19;
const VERSION: i16 = 9;

fn plain() -> Bytes {
    batch(&["x"], Compression::None)
}

/// Returns the error code and the base offset of each partition.
fn receive(stream: &mut TcpStream) -> Vec<(i16, i64)> {
    let topics = response::<ProduceRequest>(stream, VERSION).expect("is answered").responses;
    topics.iter().map(|topic| &topic.partition_responses[0]).map(|it| (it.error_code, it.base_offset)).collect()
}

fn produce(stream: &mut TcpStream, batch: Bytes, acks: i16) -> (i16, i64) {
    send(stream, &produce_request("t", batch, acks), VERSION);
    receive(stream)[0]
}

fn connect_as_known_client(node: &Running) -> TcpStream {
    let mut stream = connect(node);
    call(&mut stream, &as_known_client(), API_VERSIONS_VERSION).expect("is answered");
    stream
}

/// Sends a batch behind a long poll, which holds it back until `meanwhile` has run and a record has arrived at `end`.
fn produce_after(moved: &Moved, end: i64, meanwhile: impl FnOnce(&TcpStream)) -> i16 {
    let mut stream = connect(&moved.former);
    let poll = frame(&fetch_request(&[("t", end)], NEVER_MS), 4, 1);
    stream.write_all(&[poll, frame(&produce_request("t", plain(), -1), VERSION, 1)].concat()).expect("is sent");
    eventually("the poll waits", || moved.former.log().questions_asked() >= 2);

    meanwhile(&stream);
    moved.put("t");
    response::<FetchRequest>(&mut stream, 4).expect("is answered");
    receive(&mut stream)[0].0
}

#[test]
fn batches_that_are_pipelined_to_a_former_leader_are_stored_once_and_in_order() {
    let dirs: Vec<TempDir> = (0..3).map(|_| tempdir().expect("a directory")).collect();
    let nodes = Running::start_cluster(&dirs.iter().map(TempDir::path).collect::<Vec<_>>());
    nodes[0].client().call_raw(b"REGISTER t replicas=3 segment_entries=10 rotate=always").expect("is registered");
    let leads = |node: &&Running| node.log().partitions().get("t").is_some_and(|partition| partition.is_led_here());
    let first_leader = eventually("a node leads", || nodes.iter().find(leads));
    let mut stream = TcpStream::connect(first_leader.node.client_address()).expect("connects");

    // The partition moves after every ten records. The last batch is a retry.
    let numbered = |sequence| idempotent_batch(&["x"], (7, 0, sequence));
    let batches = (0..24).map(|n| if n % 2 == 0 { numbered(n / 2) } else { batch(&["x"], Compression::None) });
    for batch in batches.chain([numbered(11)]) {
        stream.write_all(&frame(&produce_request("t", batch, -1), VERSION, 1)).expect("is sent");
    }

    for offset in (0..24).chain([22]) {
        let topics = response::<ProduceRequest>(&mut stream, VERSION).expect("is answered").responses;
        let result = &topics[0].partition_responses[0];
        assert_eq!((result.error_code, result.base_offset), (0, offset));
    }
}

fn small_window(dir: &Path) -> Config {
    let mut config = Config { max_frame_bytes: 256 << 10, ..config_in(dir) };
    config.budgets.request_memory_bytes = 1 << 20;
    config
}

/// Returns a request whose batch for `b` does not fit into one message with that for `a`.
fn request_in_two_parts(moved: &Moved) -> ProduceRequest {
    let over_half = batch(&[vec![0; moved.former.broker().forwards.window_bytes() / 2]], Compression::None);
    let mut request = produce_request("a", over_half.clone(), -1);
    request.topic_data.extend(produce_request("b", over_half, -1).topic_data);
    request.with_timeout_ms(NEVER_MS.cast_signed())
}

#[test]
fn a_request_that_exceeds_the_window_is_forwarded_in_parts() {
    let moved = Moved::start_as(small_window);
    let ends = ["a", "b", "c"].map(|topic| moved.topic(topic, 1));
    let mut request = request_in_two_parts(&moved);
    request.topic_data.extend(produce_request("c", plain(), -1).topic_data);

    let mut stream = connect(&moved.former);
    send(&mut stream, &request, VERSION);
    assert_eq!(receive(&mut stream), ends.map(|end| (0, end)));
}

#[test]
fn a_waiting_batch_follows_a_topic_that_is_created_again() {
    let moved = Moved::start_as(small_window);
    let [end_of_a, _] = ["a", "b"].map(|topic| moved.topic(topic, 1));
    let forwards = &moved.former.broker().forwards;
    let try_enter = |bytes| forwards.enter_window(moved.leader.context().config.node_id, bytes).now_or_never();
    let half = try_enter(forwards.window_bytes() / 2).expect("nothing is in flight");

    let mut stream = connect(&moved.former);
    send(&mut stream, &request_in_two_parts(&moved), VERSION);
    // The window admits messages in order.
    eventually("the first part waits", || try_enter(1).is_none());
    moved.former.client().call_raw(b"DELETE b").expect("is deleted");
    for node in [&moved.former, &moved.leader] {
        eventually("the topic is gone", || node.log().partitions().get("b").is_none());
    }
    let end_of_b = moved.topic("b", 1);

    drop(half);
    assert_eq!(receive(&mut stream), [(0, end_of_a), (0, end_of_b)]);
}

#[test]
fn a_known_client_is_rejected_unless_that_would_lose_its_batch_and_then_it_is_signalled() {
    let moved = Moved::start();
    let end = moved.topic("t", 1);
    let mut stream = connect_as_known_client(&moved.former);
    assert_eq!(produce(&mut stream, plain(), -1).0, NOT_LEADER_OR_FOLLOWER);

    send(&mut stream, &produce_request("t", plain(), 0), VERSION);
    eventually("the batch is stored", || moved.end("t") == end + 1);
    eventually("the connection is closed", || call(&mut stream, &MetadataRequest::default(), 8).is_err());

    // This one is sent again after the connection has been closed.
    let mut stream = connect_as_known_client(&moved.former);
    send(&mut stream, &produce_request("t", idempotent_batch(&["x"], (7, 0, 0)), 0), VERSION);
    stream.read_to_end(&mut Vec::new()).expect("is closed");
    assert_eq!(moved.end("t"), end + 1);
}

#[test]
fn only_a_batch_with_acks_all_needs_the_minimum_of_replicas() {
    let moved = Moved::start();
    let end = moved.topic("t", 3);
    moved.configure("t", "min.insync.replicas", "3");
    let mut stream = connect(&moved.former);
    assert_eq!(produce(&mut stream, plain(), -1).0, NOT_ENOUGH_REPLICAS);
    assert_eq!(produce(&mut stream, plain(), 1), (0, end));
}

/// The partition does not know the producer, and would take any sequence number for its first.
#[test]
fn a_batch_does_not_overtake_one_that_the_leader_has_rejected() {
    let moved = Moved::start();
    let end = moved.topic("t", 1);
    moved.configure("t", "max.message.bytes", "1000");
    let mut stream = connect(&moved.former);
    let batches = [idempotent_batch(&[[0; 2000]], (7, 0, 0)), idempotent_batch(&["x"], (7, 0, 1))];
    let requests = batches.map(|batch| frame(&produce_request("t", batch, -1), VERSION, 1));
    stream.write_all(&requests.concat()).expect("is sent");

    assert_eq!(receive(&mut stream)[0].0, MESSAGE_TOO_LARGE);
    assert_ne!(receive(&mut stream)[0].0, 0);
    assert_eq!(produce(&mut stream, idempotent_batch(&["x"], (7, 0, 0)), -1), (0, end));
}

#[test]
fn a_batch_is_not_forwarded_after_its_client_has_given_up() {
    let moved = Moved::start();
    let end = moved.topic("t", 1);
    let code = produce_after(&moved, end, |stream| stream.shutdown(Shutdown::Write).expect("is connected"));
    assert_eq!((code, moved.end("t")), (NOT_LEADER_OR_FOLLOWER, end + 1));
}

#[test]
fn a_node_without_a_lease_forwards_nothing() {
    let moved = Moved::start_as(|dir: &Path| Config { request_timeout_ms: 100, ..config_in(dir) });
    let end = moved.topic("t", 1);
    let mut stream = connect(&moved.former);
    assert_eq!(produce(&mut stream, plain(), -1), (0, end));

    moved.former.context().lease.revoke();
    assert_eq!(produce(&mut stream, plain(), -1).0, NOT_LEADER_OR_FOLLOWER);
    assert_eq!(moved.end("t"), end + 1);
}

/// After a rejection, the client would take it that the batch was not stored.
#[test]
fn the_outcome_is_a_timeout_if_the_leader_dies_with_the_batch() {
    let moved = Moved::start();
    moved.topic("t", 2);
    moved.put("t");
    let segment = partition(&moved.leader, "t").led_segment().expect("is open");
    let mut stream = connect(&moved.former);

    let _stall = moved.former_disk.hang();
    send(&mut stream, &produce_request("t", plain(), -1), VERSION);
    eventually("the leader has the batch", || segment.next_index() == 2);
    drop(moved.leader);
    assert_eq!(receive(&mut stream)[0].0, REQUEST_TIMED_OUT);
}
