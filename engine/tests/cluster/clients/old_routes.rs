//! A Kafka client that is not known to cope with a rejection is served by the former leader of its partition.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

use bytes::Bytes;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::{FetchRequest, ProduceRequest};
use kafka_protocol::records::{Compression, RecordBatchDecoder};
use walrus_common::platform::clock::now_ms;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::{
    as_known_client, batch, frame, idempotent_batch, list_offsets_request, name, produce_request, response, timed_batch,
};
use walrus_testkit::timing::{FAILOVER, NEVER_MS};

use crate::support::kafka_client::{call, configure, connect, connect_as_known_client};

const OFFSET_OUT_OF_RANGE: i16 = 1;
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
const REQUEST_TIMED_OUT: i16 = 7;
const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
const INVALID_TIMESTAMP: i16 = 32;
const OUT_OF_ORDER_SEQUENCE_NUMBER: i16 = 45;

/// Timestamps with a meaning of their own in `ListOffsets`.
const LATEST: i64 = -1;
const MAX_TIMESTAMP: i64 = -3;

const VERSION: i16 = 9;
/// The number of records after which `t` moves to the next node.
const SEGMENT: i64 = 10;

/// Creates `t`, and fills its first segment. Returns the node that led that segment, and the one that leads the next.
fn move_once(cluster: &Cluster, replicas: u32) -> (u64, u64) {
    cluster.register("t", &[&format!("replicas={replicas}"), &format!("segment_entries={SEGMENT}"), "rotate=always"]);
    let former = cluster.leader(1, "t");
    (0..SEGMENT).for_each(|_| cluster.client(former).put("t", b"x").expect("is stored"));
    (former, eventually("the leader rotates", || Some(cluster.leader(former, "t")).filter(|next| *next != former)))
}

fn connect_to(cluster: &Cluster, node: u64) -> TcpStream {
    connect(&cluster.node(node).client_address()).expect("connects")
}

fn send(stream: &mut impl Write, batch: Bytes) {
    stream.write_all(&frame(&produce_request("t", batch, -1), VERSION, 1)).expect("is sent");
}

/// Returns the error code and the base offset.
fn receive(stream: &mut impl Read) -> (i16, i64) {
    let response = response::<ProduceRequest>(stream, VERSION).expect("is answered");
    let result = &response.responses[0].partition_responses[0];
    (result.error_code, result.base_offset)
}

fn produce(stream: &mut (impl Read + Write), batch: Bytes) -> (i16, i64) {
    send(stream, batch);
    receive(stream)
}

fn plain() -> Bytes {
    batch(&["x"], Compression::None)
}

fn numbered(sequence: i32) -> Bytes {
    idempotent_batch(&["x"], (7, 0, sequence))
}

fn fetch_request(offset: i64, wait_ms: i32) -> FetchRequest {
    let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1 << 20);
    let topic = FetchTopic::default().with_topic(name("t")).with_partitions(vec![partition]);
    FetchRequest::default().with_max_wait_ms(wait_ms).with_min_bytes(1).with_topics(vec![topic])
}

fn fetch(stream: &mut TcpStream, offset: i64, version: i16) -> PartitionData {
    call(stream, &fetch_request(offset, 0), version).expect("is answered").responses.remove(0).partitions.remove(0)
}

fn offsets(data: &PartitionData) -> Vec<i64> {
    let batches = RecordBatchDecoder::decode_all(&mut data.records.clone().unwrap_or_default()).expect("batches");
    batches.iter().flat_map(|batch| &batch.records).map(|record| record.offset).collect()
}

fn forwarded_bytes(cluster: &Cluster, node: u64, request: &str) -> usize {
    let (_, page) = cluster.node(node).admin_get("/metrics").expect("is served");
    let series = format!("walrus_forwarded_bytes_total{{request=\"{request}\"}} ");
    page.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).expect("is exported")
}

#[test]
fn pipelined_batches_get_their_true_offsets_in_order_over_many_moves() {
    let cluster = Cluster::start(3);
    let (former, _) = move_once(&cluster, 3);
    let mut stream = connect_to(&cluster, former);

    let batches = (0..60).map(|n| if n % 2 == 0 { numbered(n / 2) } else { plain() });
    batches.for_each(|batch| send(&mut stream, batch));
    for offset in SEGMENT..SEGMENT + 60 {
        assert_eq!(receive(&mut stream), (0, offset));
    }
    assert_eq!(produce(&mut stream, numbered(29)), (0, SEGMENT + 58), "a retry is recognized");
    assert!(forwarded_bytes(&cluster, former, "produce") > 0);

    let mut twice = produce_request("t", plain(), -1);
    twice.topic_data = vec![twice.topic_data[0].clone(); 25];
    let response = call(&mut stream, &twice, VERSION).expect("is answered");
    let stored = response.responses.iter().map(|topic| topic.partition_responses[0].base_offset);
    assert!(stored.eq(SEGMENT + 60..SEGMENT + 85), "{response:?}");
}

#[test]
fn only_a_former_leader_forwards_and_only_for_an_unknown_client() {
    let cluster = Cluster::start(3);
    let (former, leader) = move_once(&cluster, 1);
    let mut known = connect_as_known_client(&cluster.node(former).client_address()).expect("connects");
    let mut stranger = connect_to(&cluster, cluster.other_than(&[former, leader]));
    for stream in [&mut known, &mut stranger] {
        assert_eq!(produce(stream, plain()).0, NOT_LEADER_OR_FOLLOWER);
        assert_eq!(fetch(stream, SEGMENT, 11).error_code, NOT_LEADER_OR_FOLLOWER);
    }

    let mut stream = connect_to(&cluster, former);
    assert_eq!(produce(&mut stream, plain()), (0, SEGMENT));
    assert_eq!(forwarded_bytes(&cluster, former, "produce"), plain().len());

    // A client that never reads would not notice a signal, and one that never reconnects would not survive it.
    stream.write_all(&frame(&produce_request("t", plain(), 0), VERSION, 1)).expect("is sent");
    for offset in SEGMENT + 2..SEGMENT + 6 {
        assert_eq!(produce(&mut stream, plain()), (0, offset));
    }
}

#[test]
fn the_leader_applies_the_topics_rules_to_a_forwarded_batch() {
    let cluster = Cluster::start(3);
    let (former, _) = move_once(&cluster, 1);
    let mut stream = connect_to(&cluster, former);

    let request = produce_request("t", timed_batch(&[i64::MAX / 2], Compression::Gzip), -1);
    configure(&cluster, "t", &[("message.timestamp.after.max.ms", "1000")]);
    let rejected = eventually("the batch is rejected", || {
        let result = call(&mut stream, &request, VERSION).ok()?.responses.remove(0).partition_responses.remove(0);
        (result.error_code == INVALID_TIMESTAMP).then_some(result)
    });
    assert_eq!(rejected.record_errors.len(), 1);

    configure(&cluster, "t", &[("message.timestamp.type", "LogAppendTime")]);
    eventually("the response has the leader's time", || {
        let response = call(&mut stream, &request, VERSION).expect("is answered");
        response.responses[0].partition_responses[0].log_append_time_ms > 0
    });
}

#[test]
fn a_batch_on_the_new_route_does_not_overtake_one_on_the_old() {
    let cluster = Cluster::start(3);
    let (former, leader) = move_once(&cluster, 1);
    let mut old = connect_to(&cluster, former);
    let mut new = connect_to(&cluster, leader);

    // The leader does not know the producer in the first round, and knows it in the second.
    for (sequence, offset) in [(0, SEGMENT), (2, SEGMENT + 2)] {
        send(&mut new, numbered(sequence + 1));
        assert_eq!(produce(&mut old, numbered(sequence)), (0, offset));
        let second = receive(&mut new);
        // On a stalled machine, the first batch can be later than the leader waits.
        let second = if second.0 == 0 { second } else { produce(&mut new, numbered(sequence + 1)) };
        assert_eq!(second, (0, offset + 1));
    }
}

#[test]
fn batches_whose_predecessor_never_comes_are_rejected() {
    let cluster = Cluster::start_with(3, &[FAILOVER]);
    let (_, leader) = move_once(&cluster, 1);
    let mut stream = connect_to(&cluster, leader);
    assert_eq!(produce(&mut stream, numbered(5)), (0, SEGMENT), "as after the topic was created again");

    (10..70).for_each(|sequence| send(&mut stream, numbered(sequence)));
    (10..70).for_each(|_| assert_eq!(receive(&mut stream).0, OUT_OF_ORDER_SEQUENCE_NUMBER));
}

#[test]
fn a_batch_is_not_forwarded_after_its_client_has_given_up() {
    let cluster = Cluster::start(3);
    let (former, leader) = move_once(&cluster, 1);
    let mut stream = connect_to(&cluster, former);

    // The long poll holds the batch back until the client has closed the connection and written to the leader.
    stream.write_all(&frame(&fetch_request(SEGMENT, 20_000), 11, 1)).expect("is sent");
    send(&mut stream, plain());
    stream.shutdown(Shutdown::Write).expect("is connected");
    assert_eq!(produce(&mut connect_to(&cluster, leader), plain()), (0, SEGMENT));

    response::<FetchRequest>(&mut stream, 11).expect("is answered");
    assert_eq!(receive(&mut stream).0, NOT_LEADER_OR_FOLLOWER);
}

#[test]
fn a_dead_leader_does_not_delay_the_other_partitions_of_an_old_route() {
    let cluster = Cluster::start_with(3, &[FAILOVER, "--request-timeout-ms=1h"]);
    let (former, leader) = move_once(&cluster, 1);
    let mut stream = connect_to(&cluster, former);
    call(&mut stream, &produce_request("other", plain(), -1), VERSION).expect("is answered");

    cluster.node(leader).pause();
    eventually("the batch is rejected", || produce(&mut stream, plain()).0 == NOT_LEADER_OR_FOLLOWER);
}

#[test]
fn an_unknown_outcome_is_a_timeout_and_is_not_sent_again() {
    let cluster = Cluster::start_with(3, &[FAILOVER]);
    let (former, leader) = move_once(&cluster, 1);
    let mut stream = connect_to(&cluster, former);
    assert_eq!(produce(&mut stream, plain()), (0, SEGMENT));

    cluster.node(leader).pause();
    let first = produce(&mut stream, plain()).0;
    assert!(matches!(first, REQUEST_TIMED_OUT | NOT_LEADER_OR_FOLLOWER), "{first}");
    let second = produce(&mut stream, plain()).0;
    assert_eq!(second, NOT_LEADER_OR_FOLLOWER, "there is no route to the leader");

    cluster.node(leader).resume();
    let next = eventually("the partition takes writes", || {
        Some(produce(&mut stream, plain())).filter(|(code, _)| *code == 0).map(|(_, offset)| offset)
    });
    let stored = next - (SEGMENT + 1);
    assert!(stored <= i64::from(first == REQUEST_TIMED_OUT), "{stored} batches were stored after error {first}");
}

#[test]
fn a_consumer_at_a_node_without_a_replica_gets_the_leaders_answers() {
    let cluster = Cluster::start(3);
    let (former, leader) = move_once(&cluster, 1);
    let mut at_leader = connect_to(&cluster, leader);
    let later_ms = now_ms() as i64 + 60_000;
    assert_eq!(produce(&mut at_leader, timed_batch(&[later_ms], Compression::None)).0, 0);

    let mut stream = connect_to(&cluster, former);
    for version in [4, 11] {
        let sealed = fetch(&mut stream, 0, version);
        assert_eq!(
            (offsets(&sealed)[0], sealed.high_watermark, sealed.last_stable_offset),
            (0, SEGMENT + 1, SEGMENT + 1)
        );
        assert_eq!(offsets(&fetch(&mut stream, SEGMENT, version)), [SEGMENT]);
        let end = fetch(&mut stream, SEGMENT + 1, version);
        assert_eq!((end.error_code, end.high_watermark, offsets(&end)), (0, SEGMENT + 1, vec![]));
        assert_eq!(fetch(&mut stream, SEGMENT + 2, version).error_code, OFFSET_OUT_OF_RANGE);
    }
    assert!(forwarded_bytes(&cluster, former, "fetch") > 0);

    for (time_ms, expected) in
        [(LATEST, SEGMENT + 1), (MAX_TIMESTAMP, SEGMENT), (later_ms, SEGMENT), (later_ms + 1, -1)]
    {
        let response = call(&mut stream, &list_offsets_request("t", time_ms), 7).expect("is answered");
        let found = &response.topics[0].partitions[0];
        assert_eq!((found.error_code, found.offset), (0, expected), "at {time_ms}");
    }
}

#[test]
fn a_long_poll_at_an_old_route_ends_with_each_record_over_many_moves() {
    let cluster = Cluster::start_with(4, &["--max-fetch-wait-ms=1h"]);
    let (former, _) = move_once(&cluster, 2);
    let mut stream = connect_to(&cluster, former);
    let mut producer = cluster.client(former);

    let mut session = (0, 0);
    for offset in SEGMENT..6 * SEGMENT {
        let request =
            fetch_request(offset, NEVER_MS.cast_signed()).with_session_id(session.0).with_session_epoch(session.1);
        stream.write_all(&frame(&request, 11, 1)).expect("is sent");
        producer.put("t", b"x").expect("is stored");

        let response = response::<FetchRequest>(&mut stream, 11).expect("is answered");
        let data = &response.responses[0].partitions[0];
        assert_eq!((data.error_code, offsets(data)), (0, vec![offset]));
        session = (response.session_id, session.1 + 1);
    }
}

#[test]
fn a_forwarded_batch_keeps_its_user_and_a_login_keeps_the_clients_name() {
    let cluster = Cluster::start_secure(3, &[]);
    let (former, leader) = move_once(&cluster, 1);
    let mut admin = cluster.node(former).connect_as_admin().expect("connects");
    assert_eq!(produce(&mut admin, numbered(0)), (0, SEGMENT));
    for node in [former, leader] {
        let code = produce(&mut connect_to(&cluster, node), numbered(1)).0;
        assert_eq!(code, TOPIC_AUTHORIZATION_FAILED, "another user has the producer id");
    }

    let mut known = cluster.node(former).connect_as_admin_reporting(&as_known_client()).expect("connects");
    assert_eq!(produce(&mut known, numbered(1)).0, NOT_LEADER_OR_FOLLOWER);
    assert_eq!(produce(&mut admin, numbered(1)), (0, SEGMENT + 1));
}
