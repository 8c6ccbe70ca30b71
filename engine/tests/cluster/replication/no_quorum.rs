//! A node without a quorum responds to clients, serves sealed segments, rejects writes and shuts down cleanly.

use std::time::Duration;

use walrus_client::ClientError;
use walrus_client::protocol::ErrorCode;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use super::support::{AckLog, read_all, spawn, start};

#[test]
fn a_node_without_a_quorum_is_not_ready_and_serves_no_records() {
    let mut cluster = start(3, &[FAILOVER, "--max-segment-entries", "10"]);
    cluster.register("t", &[]);
    let mut ack_log = AckLog::default();
    let mut client = cluster.client(1);
    for index in 0..25 {
        assert!(ack_log.put(&mut client, "t", format!("record {index}").as_bytes()));
    }
    for node in 1..=3 {
        cluster.node_mut(node).kill();
    }
    spawn(&mut cluster, 2);
    let mut client = cluster.client(2);
    client.ping().unwrap();
    let rejected = client.put("t", b"alone").unwrap_err();
    assert!(matches!(&rejected, ClientError::Rejected { code: ErrorCode::NotReady, .. }), "{rejected}");
    let metrics: serde_json::Value = serde_json::from_str(client.metrics().unwrap()).unwrap();
    assert_eq!(metrics["walrus"]["ready"], false);
    let rejected = client.fetch("t", 0, 20, 1 << 20, Duration::ZERO).unwrap_err();
    assert_eq!(rejected.code(), Some(ErrorCode::NotReady), "the others may have deleted the records");
    // Waiting for a quorum must not block shutdown.
    cluster.node_mut(2).stop();
    for node in 1..=3 {
        spawn(&mut cluster, node);
    }
    let mut client = cluster.client(2);
    eventually("writes resume", || ack_log.put(&mut client, "t", b"together"));
    ack_log.rejected = 0;
    ack_log.check(&read_all(&cluster, 3, "t"));
}

#[test]
fn a_node_waiting_to_join_shuts_down_cleanly() {
    let mut cluster = Cluster::prepare_here(2, &[FAILOVER]);
    spawn(&mut cluster, 1);
    eventually("node 1 has founded the cluster", || cluster.voters(1) == [1]);
    cluster.node_mut(1).kill();
    // The only node that it knows is down, so node 2 keeps trying to join.
    spawn(&mut cluster, 2);
    eventually("node 2 has tried to join", || cluster.node(2).log().contains("not joined yet"));
    cluster.node_mut(2).stop();
}
