//! Decommissioning: a node is removed only after its replicas have moved to other nodes.

use walrus_client::protocol::ErrorCode;
use walrus_client::{Client, ClientError};
use walrus_common::types::NodeId;
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use super::support::{AckLog, read_all, spawn, start};

/// Returns true if the node's Raft membership consists of exactly these voters and no learners.
fn members_are(client: &mut Client, voters: &[u64]) -> bool {
    let metrics: serde_json::Value = serde_json::from_str(client.metrics().unwrap()).unwrap();
    let membership = &metrics["membership_config"]["membership"];
    let nodes = membership["nodes"].as_object().map_or(0, serde_json::Map::len);
    membership["configs"] == serde_json::json!([voters]) && nodes == voters.len()
}

#[test]
fn decommissioning_keeps_writes_available_and_segments_fully_replicated() {
    let mut cluster = start(4, &[FAILOVER, "--max-segment-entries", "10"]);
    cluster.register("t", &[]);
    let mut ack_log = AckLog::default();
    let mut client = cluster.client(1);
    for index in 0..55 {
        assert!(ack_log.put(&mut client, "t", format!("record {index}").as_bytes()));
    }
    client.leave(NodeId(3)).unwrap();
    eventually("the node is no longer a member", || {
        assert!(ack_log.put(&mut client, "t", b"meanwhile"), "writes must succeed during decommissioning");
        members_are(&mut client, &[1, 2, 4])
    });
    eventually("node 3 logs that it can be stopped", || {
        cluster.node(3).log().contains("this node has left the cluster and can be stopped")
    });
    cluster.node_mut(3).stop();
    // Every segment has three replicas on the remaining nodes, so any one of them may fail.
    cluster.node_mut(2).kill();
    let found = read_all(&cluster, 4, "t");
    assert_eq!(found, ack_log.acknowledged);
    let mut client = cluster.client(4);
    eventually("writes succeed", || client.put("t", b"after").is_ok());
    let rejected = client.leave(NodeId(3)).unwrap_err();
    assert!(matches!(&rejected, ClientError::Rejected { code: ErrorCode::BadRequest, .. }), "{rejected}");
}

/// Repair waits while the departing node is removed from the replica sets, so that must not take a commit per segment.
#[test]
#[ignore = "long"]
fn the_segments_of_a_departing_node_share_raft_entries() {
    const SEGMENTS: u64 = 200;
    let cluster = start(3, &["--max-segment-entries", "1"]);
    cluster.register("t", &[]);
    let mut client = cluster.client(1);
    let segments = || cluster.state(1, "t")["current_segment"].as_u64().expect("a number");
    while segments() <= SEGMENTS {
        eventually("the record is stored", || client.put("t", b"x").is_ok());
    }
    let entries = || eventually("node 1 answers", || cluster.node(1).metrics()?["last_log_index"].as_u64());
    let before = entries();
    client.leave(NodeId(3)).unwrap();
    eventually("the node is no longer a member", || members_are(&mut client, &[1, 2]));
    let used = entries() - before;
    assert!(used < SEGMENTS / 2, "{used} entries");
}

/// The machine may be reused for another cluster.
#[test]
fn a_decommissioned_node_is_no_longer_contacted() {
    let mut cluster = start(3, &["--max-segment-entries", "10"]);
    cluster.register("t", &[]);
    let mut client = cluster.client(1);
    // After 35 records, every node has led a segment and replicated it to the others.
    (0..35).for_each(|_| client.put("t", b"x").map(drop).unwrap());
    client.leave(NodeId(3)).unwrap();
    eventually("the node is no longer a member", || members_are(&mut client, &[1, 2]));
    cluster.node_mut(3).stop();
    std::fs::remove_dir_all(cluster.node(3).data_dir()).unwrap();
    cluster.start_joining(3, &[]);
    eventually("node 3 forms its own cluster", || members_are(&mut cluster.client(3), &[3]));
}

/// One of three replicas is incomplete because its node was down. The other two must be kept until it is repaired.
#[test]
fn decommissioning_waits_until_the_other_replicas_are_complete() {
    let mut cluster = start(3, &[FAILOVER, "--max-segment-entries", "10"]);
    cluster.register("t", &[]);
    let mut ack_log = AckLog::default();
    let mut client = cluster.client(1);
    (0..5).for_each(|index| assert!(ack_log.put(&mut client, "t", format!("all have {index}").as_bytes())));
    // Kill a follower, so that the segment is sealed by its leader and not by a recovery.
    let (short, leaving) = if cluster.leader(1, "t") == 3 { (2, 3) } else { (3, 2) };
    cluster.node_mut(short).kill();
    (0..5).for_each(|index| assert!(ack_log.put(&mut client, "t", format!("one lacks {index}").as_bytes())));
    eventually("the segment is sealed", || cluster.state(1, "t")["sealed_segments"]["1"] == 10);
    client.leave(NodeId(leaving)).unwrap();
    let waits = format!("node {short} has not shown an intact replica");
    eventually("node 1 has checked the other replicas", || cluster.node(1).log().contains(&waits));
    let has_replica = |node| {
        let files = std::fs::read_dir(cluster.node(node).data_dir().join("segments")).unwrap();
        files.flatten().any(|file| file.file_name().to_string_lossy().ends_with("-0000000001.seg"))
    };
    assert!(has_replica(leaving), "one of the two complete replicas was removed");
    spawn(&mut cluster, short);
    eventually("the node is no longer a member", || members_are(&mut client, &[1, short]));
    cluster.node_mut(leaving).stop();
    assert_eq!(read_all(&cluster, short, "t"), ack_log.acknowledged);
}
