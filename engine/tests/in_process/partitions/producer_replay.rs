//! Tests that producer state survives leader changes.

use std::io::{Read, Write};
use std::net::TcpStream;

use bytes::Buf;
use tempfile::tempdir;
use walrus_broker::topics;
use walrus_common::platform::clock::now_ms;
use walrus_common::records::kafka;
use walrus_common::types::Offset;
use walrus_metadata::state::{Closing, Command};
use walrus_partitions::append::{BatchOptions, Payload};
use walrus_partitions::partition::Route;
use walrus_partitions::producer_replay::{from_summary, load, read_ahead};
use walrus_testkit::frames;

use crate::nodes::{RECORDS, Running, eventually};

/// Position of the error code in a `Produce` response for one partition of a topic with a one-letter name.
const CODE_AT: usize = 19;

/// Sends a record of producer 7. Returns `None` if the node does not store it.
fn produce(node: &Running, number: i32) -> Option<()> {
    (send(node, number).0 == 0).then_some(())
}

/// Sends a record of producer 7. Returns the error code and the offset.
fn send(node: &Running, number: i32) -> (i16, i64) {
    let mut stream = TcpStream::connect(node.node.client_address()).expect("connects");
    let request = frames::produce_request("t", frames::idempotent_batch(&["x"], (7, 0, number)), -1);
    stream.write_all(&frames::frame(&request, 7, number)).expect("sent");
    let mut length = [0; 4];
    stream.read_exact(&mut length).expect("answered");
    let mut reply = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut reply).expect("answered");
    let mut partition = &reply[CODE_AT..];
    (partition.get_i16(), partition.get_i64())
}

/// Sends a record until a node stores it, and returns its offset. Panics on an error that clients do not retry.
fn produce_to_leader(nodes: &[Running], number: i32) -> i64 {
    let attempt = |node| {
        let (code, offset) = send(node, number);
        assert!([0, 3, 6, 7].contains(&code), "sequence {number} got the fatal error {code}");
        (code == 0).then_some(offset)
    };
    eventually("a node leads", || nodes.iter().find_map(attempt))
}

/// Deletes the records before `upto` and waits until all nodes have applied that. Returns the index of the leader.
fn delete_records(nodes: &[Running], upto: u64) -> usize {
    let delete =
        |node: &Running| node.runtime.block_on(topics::delete_records(node.broker(), "t", Some(Offset(upto)))).is_ok();
    let leader = eventually("the leader deletes", || nodes.iter().position(delete));
    let has_applied = |node: &Running| {
        node.log().partitions().get("t").is_some_and(|partition| partition.offsets().log_start_offset.0 >= upto)
    };
    eventually("all nodes have applied it", || nodes.iter().all(has_applied).then_some(()));
    leader
}

/// The followers have read the first segment ahead. The producer's later batches are deleted before they read on.
#[test]
fn a_producer_survives_deleted_records_and_a_failover() {
    let dirs = [(); 3].map(|()| tempdir().expect("a directory"));
    let mut nodes = Running::start_failover_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    nodes[0].client().call_raw(b"REGISTER t rotate=load").expect("registered");
    let next = RECORDS as i32 + 3;
    (0..next).for_each(|number| assert_eq!(produce_to_leader(&nodes, number), i64::from(number)));
    for node in &nodes {
        eventually("it leads or has read ahead", || {
            let partition = node.log().partitions().get("t")?;
            node.runtime.block_on(read_ahead(node.log(), &partition)).ok()?;
            let open = partition.chain().opened();
            (open.number > 1 && (partition.is_led_here() || partition.producers().reaches(open))).then_some(())
        });
    }
    nodes[0].client().put("t", b"keeps the second segment in the log").expect("stored");
    drop(nodes.remove(delete_records(&nodes, next as u64)));
    let offset = produce_to_leader(&nodes, next);
    assert_eq!(produce_to_leader(&nodes, next), offset, "a retry is deduplicated");
}

/// Leadership rotates with each segment, so the first leader returns with the table of the first segment.
#[test]
fn a_producer_survives_deleted_records_and_the_return_of_an_earlier_leader() {
    let dirs = [(); 3].map(|()| tempdir().expect("a directory"));
    // The last batch waits for its deleted predecessors, for a time that grows with the lease.
    let nodes = Running::start_failover_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    nodes[0].client().call_raw(b"REGISTER t rotate=always").expect("registered");
    let next = RECORDS as i32 + 3;
    (0..next).for_each(|number| assert_eq!(produce_to_leader(&nodes, number), i64::from(number)));
    delete_records(&nodes, next as u64);
    let mut client = nodes[0].client();
    (next as u64..3 * RECORDS).for_each(|_| client.put("t", b"from another writer").expect("stored"));
    assert_eq!(produce_to_leader(&nodes, next), 3 * RECORDS as i64);
}

/// After a failover, producers must not wait for the new leader to replay the whole retry window.
#[test]
fn followers_preload_the_producer_state() {
    let dirs = [tempdir().expect("a directory"), tempdir().expect("a directory"), tempdir().expect("a directory")];
    let nodes = Running::start_cluster(&[dirs[0].path(), dirs[1].path(), dirs[2].path()]);
    nodes[0].client().call_raw(b"REGISTER t rotate=load").expect("registered");
    for number in 0..3 * RECORDS as i32 {
        eventually("a node leads", || nodes.iter().find_map(|node| produce(node, number)));
    }
    let partition = |node: &Running| eventually("it knows the topic", || node.log().partitions().get("t"));
    let follows = |node: &&Running| matches!(partition(node).route(), Route::Node(_));
    eventually("two followers have replayed the sealed segments", || {
        let knows = |node: &Running| {
            let partition = partition(node);
            node.runtime.block_on(read_ahead(node.log(), &partition)).expect("read");
            let open = partition.chain().opened();
            open.number > 2 && partition.producers().reaches(open)
        };
        (nodes.iter().filter(follows).filter(|node| knows(node)).count() == 2).then_some(())
    });
}

/// A new producer's first batch was rejected and will be retried. Its second batch must not be accepted as the first.
#[test]
fn a_producer_cannot_start_with_a_batch_sent_after_a_rejected_one() {
    let dir = tempdir().expect("a directory");
    let node = Running::start(1, dir.path(), &[]);
    node.client().call_raw(b"REGISTER t").expect("registered");
    let partition = node.log().partitions().get("t").expect("it is there");
    node.runtime.block_on(load(node.log(), &partition)).expect("read");
    let is_taken = |number, is_behind| {
        let bytes = frames::idempotent_batch(&["x"], (7, 0, number));
        let batch = kafka::RecordBatch::parse(&bytes).expect("a valid batch");
        node.log()
            .append(&partition, Payload::Batch { batch, options: BatchOptions { is_behind, ..BatchOptions::INTERNAL } })
            .is_ok()
    };
    assert!(!is_taken(1, true) && is_taken(0, false) && is_taken(1, true));
}

/// The first segment's records are corrupt, so only its summary can tell what the producer has stored.
#[test]
fn producer_state_is_loaded_without_reading_records() {
    let dir = tempdir().expect("a directory");
    let node = Running::start(1, dir.path(), &[]);
    node.client().call_raw(b"REGISTER t durability=page-cache").expect("registered");
    let partition = node.log().partitions().get("t").expect("it is there");
    let first = partition.chain().last().segment.clone().expect("it is open");
    let last = RECORDS as i32 - 1;
    (0..=last).for_each(|number| eventually("it is stored", || produce(&node, number)));
    assert!(node.runtime.block_on(first.finished()));
    let path = dir.path().join("segments").join(format!("{:016x}-{:010}.seg", partition.id, 1));
    let records = walrus_store::format::DATA_START as usize..first.size_bytes() as usize;
    drop((first, partition, node));
    let mut bytes = std::fs::read(&path).expect("it is there");
    bytes[records].fill(0);
    std::fs::write(&path, bytes).expect("it is written");
    let nodes = [Running::start(1, dir.path(), &[])];
    assert_eq!(produce_to_leader(&nodes, last - 4), i64::from(last - 4), "a retry is deduplicated");
}

/// With one replica and rotating leaders, a new leader has no replica of the previous segment.
#[test]
fn a_node_without_a_replica_gets_the_summary_from_another_node() {
    let dirs = [(); 2].map(|()| tempdir().expect("a directory"));
    let nodes = Running::start_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    nodes[0].client().call_raw(b"REGISTER t replicas=1 rotate=always").expect("registered");
    (0..=RECORDS as i32).for_each(|number| assert_eq!(produce_to_leader(&nodes, number), i64::from(number)));
    for node in &nodes {
        let partition = eventually("it knows the seal", || {
            node.log().partitions().get("t").filter(|partition| partition.chain().last().number > 1)
        });
        let stretch = node.runtime.block_on(from_summary(node.log(), &partition, Offset(0), &mut None));
        let last = stretch.expect("a summary").batches.pop().map(|(offset, sequence)| (offset, sequence.last));
        assert_eq!(last, Some((Offset(RECORDS - 1), RECORDS as i32 - 1)));
    }
}

#[test]
fn a_retry_after_hours_is_recognized_by_a_leader_that_has_not_replayed_its_original() {
    let dir = tempdir().expect("a directory");
    let nodes = [Running::start(1, dir.path(), &[])];
    nodes[0].client().call_raw(b"REGISTER t").expect("is registered");
    assert_eq!([0, 1].map(|number| produce_to_leader(&nodes, number)), [0, 1]);

    let partition = nodes[0].log().partitions().get("t").expect("is open");
    let bytes = partition.led_segment().expect("is led here").size_bytes();
    let closings = vec![Closing::new(partition.last_at(), 2, bytes)];
    let hours_ago = Command::SealAndOpen { closings, at_ms: now_ms() - 5 * 3_600_000 };
    nodes[0].runtime.block_on(nodes[0].context().metadata.propose(hours_ago)).expect("is sealed");
    drop((partition, nodes));

    let nodes = [Running::start(1, dir.path(), &[])];
    assert_eq!([0, 1, 2].map(|number| produce_to_leader(&nodes, number)), [0, 1, 2]);
}
