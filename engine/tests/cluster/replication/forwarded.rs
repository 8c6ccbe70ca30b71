//! Requests that are forwarded to the leader.
//!
//! A forwarded write may arrive after its sender has abandoned it and sent newer records from the same connection.
//! Storing it then would reorder the records.

use std::io::Write;
use std::net::TcpStream;

use walrus_common::types::{Epoch, PartitionId, SegmentUid};
use walrus_metadata::state::SegmentAt;
use walrus_peer::service::Purpose;
use walrus_testkit::eventually;

use super::peer::{Peer, WriteOutcome, last_at};
use super::support::{read_all, start};

#[test]
fn a_forwarded_write_is_stored_only_in_the_segment_that_it_names() {
    let cluster = start(1, &[]);
    cluster.register("t", &["segment_entries=2"]);
    let first = last_at(&cluster, 1, "t");
    let mut peer = Peer::connect(&cluster, 1, 1, Purpose::Forward);
    assert_eq!(peer.write(0, "t", first, b"1"), WriteOutcome::Stored);

    let SegmentAt { uid: SegmentUid { partition_id, number }, epoch } = first;
    let other = |partition_id, number, epoch| SegmentAt { uid: SegmentUid { partition_id, number }, epoch };
    let others = [
        other(PartitionId(partition_id.0 + 1), number, epoch),
        other(partition_id, number + 1, epoch),
        other(partition_id, number, epoch.next()),
        other(partition_id, number, Epoch(epoch.0 - 1)),
    ];
    for at in others {
        assert_eq!(peer.write(0, "t", at, b"elsewhere"), WriteOutcome::Moved, "{at:?}");
    }

    assert_eq!(peer.write(0, "t", first, b"2"), WriteOutcome::Stored);
    eventually("the next segment is open", || cluster.state(1, "t")["phase"] == "open");
    let second = last_at(&cluster, 1, "t");
    assert_ne!(second, first);
    assert_eq!(peer.write(0, "t", second, b"3"), WriteOutcome::Stored);
    // The same node still leads, but it has already stored newer records in the next segment.
    assert_eq!(peer.write(0, "t", first, b"late"), WriteOutcome::Moved);
    assert_eq!(read_all(&cluster, 1, "t"), [b"1", b"2", b"3"]);
}

/// Only the leader counts them, not the node that forwards them.
#[test]
fn forwarded_records_are_counted_once() {
    let cluster = start(3, &[]);
    cluster.register("t", &[]);
    let leader = cluster.leader(1, "t");
    let mut client = cluster.client(1 + leader % 3);
    (0..5).for_each(|n: u8| client.put("t", &[n]).unwrap());
    let records_in = |node| {
        let metrics: serde_json::Value = serde_json::from_str(cluster.client(node).metrics().unwrap()).unwrap();
        metrics["walrus"]["records_in"].as_u64().unwrap()
    };
    for node in 1..=3 {
        assert_eq!(records_in(node), if node == leader { 5 } else { 0 }, "node {node}, led by {leader}");
    }
}

/// Shutdown cancels forwarded long polls just like local ones.
#[test]
fn a_forwarded_long_poll_does_not_delay_shutdown() {
    let mut cluster = start(3, &[]);
    cluster.register("t", &[]);
    let node = 1 + cluster.leader(1, "t") % 3;
    let mut reader = TcpStream::connect(cluster.node(node).client_address()).unwrap();
    let mut observer = cluster.client(node);
    let mut bytes_in = || {
        let metrics: serde_json::Value = serde_json::from_str(observer.metrics().unwrap()).unwrap();
        metrics["walrus"]["bytes_in"].as_u64().unwrap()
    };
    // The observer's own requests count as well.
    let (first, second) = (bytes_in(), bytes_in());
    let body = b"FETCH t 0 10 1000 60000";
    reader.write_all(&(body.len() as u32).to_le_bytes()).unwrap();
    reader.write_all(body).unwrap();
    let mut others = second;
    eventually("the node has read the request", || {
        others += second - first;
        bytes_in() == others + 4 + body.len() as u64
    });
    cluster.node_mut(node).stop();
    let log = cluster.node(node).log();
    assert!(!log.contains("timed out sending the last replies"), "{log}");
}

/// The forwarding node reserves memory for the reply before the leader moves the cursor.
#[test]
fn large_records_are_read_once_through_any_node() {
    const RECORD_BYTES: usize = 3 << 20;
    let cluster = start(3, &[]);
    cluster.register("t", &[]);
    let record = |n: u8| vec![n; RECORD_BYTES];
    let mut client = cluster.client(1);
    (0..3).for_each(|n| client.put("t", &record(n)).unwrap());
    let leader = cluster.leader(1, "t");
    for n in 0..3 {
        let node = 1 + (leader + u64::from(n)) % 3;
        let mut client = cluster.client(node);
        assert_eq!(client.get("t", Some("g")).unwrap(), Some(record(n).as_slice()), "at node {node}");
    }
    assert_eq!(cluster.client(leader).get("t", Some("g")).unwrap(), None);
    for node in 1..=3 {
        assert_eq!(read_all(&cluster, node, "t"), [record(0), record(1), record(2)], "from node {node}");
    }
}

#[test]
fn an_abandoned_write_is_not_stored_after_newer_writes_of_its_sender() {
    let cluster = start(1, &[]);
    cluster.register("t", &[]);
    let at = last_at(&cluster, 1, "t");
    let connect = |incarnation| Peer::connect(&cluster, 1, incarnation, Purpose::Forward);
    // Both connections belong to one sender. The write on the older connection arrives late.
    let (mut old, mut new) = (connect(1), connect(1));
    assert_eq!(old.write(0, "t", at, b"1"), WriteOutcome::Stored);
    assert_eq!(new.write(1, "t", at, b"2"), WriteOutcome::Stored);
    assert_eq!(old.write(0, "t", at, b"late"), WriteOutcome::Moved);
    // Only the old generation is rejected, not the connection.
    assert_eq!(old.write(1, "t", at, b"3"), WriteOutcome::Stored);
    assert_eq!(
        connect(2).write(0, "t", at, b"4"),
        WriteOutcome::Stored,
        "a new incarnation starts again at generation 0"
    );
    assert_eq!(read_all(&cluster, 1, "t"), [b"1", b"2", b"3", b"4"]);
}
