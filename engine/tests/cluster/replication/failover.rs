//! Leader failover: the segment is sealed at the correct length, and another node continues the partition.

use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use super::support::{AckLog, get_all, read_all, spawn, start};

#[test]
fn acknowledged_records_survive_the_death_of_the_leader() {
    let mut cluster = start(3, &[FAILOVER]);
    cluster.register("t", &[]);
    let leader = cluster.leader(1, "t");
    let other = cluster.running().into_iter().find(|node| *node != leader).unwrap();
    let mut ack_log = AckLog::default();
    let mut client = cluster.client(leader);
    for index in 0..200 {
        assert!(ack_log.put(&mut client, "t", format!("before {index}").as_bytes()));
    }
    cluster.node_mut(leader).kill();
    let mut client = cluster.client(other);
    let mut index = 0;
    eventually("writes resume", || {
        index += 1;
        ack_log.put(&mut client, "t", format!("after {index}").as_bytes())
    });
    for node in cluster.running() {
        ack_log.check(&read_all(&cluster, node, "t"));
    }
    ack_log.check(&get_all(&cluster, other, "t", "g"));
    assert_ne!(cluster.leader(other, "t"), leader);
    assert_eq!(cluster.state(other, "t")["possible_loss"], serde_json::json!([]));
}

/// The write quorum needs both replicas, and there is no third node to take over.
#[test]
fn a_two_node_cluster_recovers_after_its_leader_restarts() {
    let mut cluster = start(2, &[FAILOVER]);
    cluster.register("t", &[]);
    let leader = cluster.leader(1, "t");
    let (mut ack_log, mut client) = (AckLog::default(), cluster.client(leader));
    for index in 0..20 {
        assert!(ack_log.put(&mut client, "t", format!("before {index}").as_bytes()));
    }
    cluster.node_mut(leader).kill();
    spawn(&mut cluster, leader);
    eventually("writes resume", || {
        cluster.client(leader).ping().is_ok() && ack_log.put(&mut cluster.client(leader), "t", b"after")
    });
    ack_log.check(&read_all(&cluster, 1, "t"));
}

#[test]
fn repeated_leader_failures_lose_nothing() {
    let mut cluster = start(3, &[FAILOVER]);
    cluster.register("t", &[]);
    let mut ack_log = AckLog::default();
    for round in 0..4 {
        let node = cluster.running()[round % cluster.running().len()];
        let leader = cluster.leader(node, "t");
        // Write through a follower, so that the producer's connection survives the kill.
        let through = cluster.running().into_iter().find(|node| *node != leader).unwrap();
        let mut client = cluster.client(through);
        for index in 0..100 {
            ack_log.put(&mut client, "t", format!("{round} before {index}").as_bytes());
        }
        cluster.node_mut(leader).kill();
        let mut flows = 0;
        for index in 0.. {
            flows += u32::from(ack_log.put(&mut client, "t", format!("{round} after {index}").as_bytes()));
            if flows == 50 {
                break;
            }
        }
        spawn(&mut cluster, leader);
        eventually("the node serves again", || cluster.client(leader).ping().is_ok());
    }
    for node in cluster.running() {
        ack_log.check(&read_all(&cluster, node, "t"));
    }
    println!(
        "{} acknowledged, {} unknown, {} rejected",
        ack_log.acknowledged.len(),
        ack_log.unknown.len(),
        ack_log.rejected
    );
}

#[test]
fn a_full_stop_and_start_loses_nothing() {
    let mut cluster = start(3, &[FAILOVER]);
    let topics = ["a", "b", "c"];
    let mut ack_log = vec![AckLog::default(); topics.len()];
    for (topic, ack_log) in topics.iter().zip(&mut ack_log) {
        cluster.register(topic, &[]);
        let mut client = cluster.client(2);
        for index in 0..50 {
            assert!(ack_log.put(&mut client, topic, format!("{topic} {index}").as_bytes()));
        }
    }
    for node in 1..=3 {
        cluster.node_mut(node).kill();
    }
    for node in 1..=3 {
        spawn(&mut cluster, node);
    }
    for (topic, ack_log) in topics.iter().zip(&mut ack_log) {
        let mut client = cluster.client(3);
        eventually("writes resume", || ack_log.put(&mut client, topic, b"again"));
        ack_log.rejected = 0;
        for node in 1..=3 {
            ack_log.check(&read_all(&cluster, node, topic));
        }
    }
}
