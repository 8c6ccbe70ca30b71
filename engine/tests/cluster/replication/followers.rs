//! Followers fail and return.

use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use super::support::{AckLog, read_all, spawn, start};

#[test]
fn a_failed_follower_blocks_no_writes_and_catches_up() {
    let mut cluster = start(3, &[FAILOVER]);
    cluster.register("t", &[]);
    let leader = cluster.leader(1, "t");
    let follower = cluster.running().into_iter().find(|node| *node != leader).unwrap();
    let mut ack_log = AckLog::default();
    let mut client = cluster.client(leader);
    let mut put = |ack_log: &mut AckLog, from: u32| {
        for index in from..from + 100 {
            assert!(ack_log.put(&mut client, "t", format!("record {index}").as_bytes()));
        }
    };
    put(&mut ack_log, 0);
    cluster.node_mut(follower).kill();
    put(&mut ack_log, 100);
    spawn(&mut cluster, follower);
    put(&mut ack_log, 200);
    eventually("the replica has caught up", || read_all(&cluster, follower, "t") == ack_log.acknowledged);
    // The follower that caught up now counts towards the quorum, so the other one may fail.
    let other = cluster.running().into_iter().find(|node| *node != leader && *node != follower).unwrap();
    cluster.node_mut(other).kill();
    put(&mut ack_log, 300);
    ack_log.check(&read_all(&cluster, follower, "t"));
}

/// With `acks=all`, a write can succeed during the pause only in a new segment whose replica set excludes the follower.
#[test]
fn acks_all_removes_a_paused_follower_from_the_replica_set() {
    let cluster = start(3, &[FAILOVER]);
    cluster.register("t", &["acks=all"]);
    let mut ack_log = AckLog::default();
    let set = |asked: u64| -> Vec<u64> {
        cluster.state(asked, "t")["replicas"].as_array().unwrap().iter().map(|node| node.as_u64().unwrap()).collect()
    };
    let leader = cluster.leader(1, "t");
    let paused = cluster.running().into_iter().find(|node| *node != leader).unwrap();
    let mut client = cluster.client(leader);
    assert!(ack_log.put(&mut client, "t", b"before"));
    assert!(set(leader).contains(&paused));

    cluster.node(paused).pause();
    let mut number = 0;
    eventually("writes succeed without the paused follower", || {
        number += 1;
        ack_log.put(&mut client, "t", format!("record {number}").as_bytes())
    });
    assert!(!set(leader).contains(&paused), "acknowledged although a member of the replica set is paused");

    cluster.node(paused).resume();
    eventually("the follower is back in the replica set", || set(leader).contains(&paused));
    eventually("writes succeed with all three replicas", || {
        number += 1;
        ack_log.put(&mut client, "t", format!("record {number}").as_bytes())
    });
    ack_log.check(&read_all(&cluster, paused, "t"));
}
