//! Suspect replicas: power failures lose records that were acknowledged from the page cache but never fsynced.

use std::fs::File;

use walrus_common::types::NodeId;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::process::segment_files;
use walrus_testkit::timing::FAILOVER;

use super::support::{AckLog, read_all, spawn, start};

/// Simulates a power failure on a stopped node: changes the stored boot id and cuts off the last tenth of each segment.
fn lose_tail(cluster: &Cluster, node: u64) {
    let identity = cluster.node(node).data_dir().join("store.json");
    let text = std::fs::read_to_string(&identity).unwrap();
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    assert!(text.contains(boot.trim()));
    std::fs::write(&identity, text.replace(boot.trim(), "another-boot")).unwrap();
    for path in segment_files(&cluster.node(node).data_dir()) {
        let file = File::options().write(true).open(path).unwrap();
        let length = file.metadata().unwrap().len();
        file.set_len(length * 9 / 10).unwrap();
    }
}

fn cluster_with_records(ack_log: &mut AckLog) -> Cluster {
    let cluster = start(3, &[FAILOVER, "--flush-interval-ms", "3600000"]);
    cluster.register("t", &["durability=page-cache"]);
    let mut client = cluster.client(2);
    for index in 0..500 {
        let record = format!("a record of some length, number {index}");
        // On a busy machine a lease may expire. The broker then rejects the write without storing it.
        eventually("a record is acknowledged", || ack_log.put(&mut client, "t", record.as_bytes()));
    }
    cluster
}

#[test]
fn one_suspect_replica_does_not_shorten_the_segment_and_is_repaired() {
    for lost in 1..=3 {
        let mut ack_log = AckLog::default();
        let mut cluster = cluster_with_records(&mut ack_log);
        for node in 1..=3 {
            cluster.node_mut(node).kill();
        }
        lose_tail(&cluster, lost);
        for node in 1..=3 {
            spawn(&mut cluster, node);
        }
        let mut client = cluster.client(lost);
        eventually("writes resume", || ack_log.put(&mut client, "t", b"again"));
        for node in 1..=3 {
            eventually("all acknowledged records are readable", || {
                read_all(&cluster, node, "t").len() >= ack_log.acknowledged.len()
            });
            ack_log.check(&read_all(&cluster, node, "t"));
        }
        assert_eq!(cluster.state(lost, "t")["possible_loss"], serde_json::json!([]), "no loss may be reported");
    }
}

#[test]
fn when_all_replicas_lose_their_tails_the_loss_is_reported() {
    let mut ack_log = AckLog::default();
    let mut cluster = cluster_with_records(&mut ack_log);
    for node in 1..=3 {
        cluster.node_mut(node).kill();
        lose_tail(&cluster, node);
    }
    for node in 1..=3 {
        spawn(&mut cluster, node);
    }
    let mut after = AckLog::default();
    let mut client = cluster.client(1);
    eventually("writes resume", || after.put(&mut client, "t", b"again"));
    let found = read_all(&cluster, 1, "t");
    let kept = found.len() - 1;
    assert!(kept < ack_log.acknowledged.len());
    assert_eq!(found[..kept], ack_log.acknowledged[..kept], "the surviving records are a prefix of the log");
    let lost = &cluster.state(1, "t")["possible_loss"][0];
    assert_eq!(lost["from"], kept, "the loss must be reported");
}

/// Both remaining replicas are suspect, so recovery would otherwise wait for all three.
#[test]
#[ignore = "long: the node must be unreachable for 30 s"]
fn recovery_stops_waiting_for_a_node_that_is_declared_dead() {
    let mut ack_log = AckLog::default();
    let mut cluster = cluster_with_records(&mut ack_log);
    // One of these topics has its only replica on node 3.
    for topic in ["a", "b", "c"] {
        cluster.register(topic, &["replicas=1", "durability=page-cache"]);
    }
    for node in 1..=3 {
        cluster.node_mut(node).kill();
        lose_tail(&cluster, node);
    }
    spawn(&mut cluster, 1);
    spawn(&mut cluster, 2);
    let mut client = cluster.client(1);
    eventually("node 3 is declared dead", || client.leave_lost(NodeId(3)).is_ok());
    let mut after = AckLog::default();
    eventually("writes resume", || after.put(&mut client, "t", b"again"));
    let found = read_all(&cluster, 1, "t");
    let kept = found.len() - 1;
    assert_eq!(found[..kept], ack_log.acknowledged[..kept]);
    assert_eq!(cluster.state(1, "t")["possible_loss"][0]["from"], kept, "the loss must be reported");
    for topic in ["a", "b", "c"] {
        eventually("each topic accepts writes", || after.put(&mut client, topic, b"again"));
    }
    eventually("node 3 is no longer a voter", || cluster.voters(1) == [1, 2]);
}
