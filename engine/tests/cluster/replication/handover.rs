//! Leadership moves away from a node that shuts down or is paused.

use std::sync::atomic::{AtomicBool, Ordering};

use walrus_testkit::cluster::client_config;
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use super::support::{AckLog, read_all, spawn, start};

#[test]
fn a_rolling_restart_fails_no_request_of_clients_on_the_other_nodes() {
    let mut cluster = start(3, &[]);
    for topic in ["a", "b", "c", "d", "e", "f"] {
        cluster.register(topic, &[]);
    }
    for node in 1..=3 {
        let through = 1 + node % 3;
        let stop = AtomicBool::new(false);
        let address = cluster.node(through).client_address();
        let ack_log = std::thread::scope(|scope| {
            let producer = scope.spawn(|| {
                let mut client = walrus_client::Client::with_config(client_config(&address)).unwrap();
                let mut ack_log = AckLog::default();
                for index in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let topic = ["a", "b", "c", "d", "e", "f"][index % 6];
                    ack_log.put(&mut client, topic, format!("{node} {index}").as_bytes());
                }
                ack_log
            });
            cluster.node_mut(node).stop();
            spawn(&mut cluster, node);
            eventually("the node serves again", || {
                let mut client = cluster.client(node);
                client.state("a").is_ok()
            });
            stop.store(true, Ordering::Relaxed);
            producer.join().unwrap()
        });
        assert_eq!((ack_log.rejected, ack_log.unknown.len()), (0, 0), "while node {node} was restarted");
        assert!(!ack_log.acknowledged.is_empty());
    }
    let all: usize = ["a", "b", "c", "d", "e", "f"].iter().map(|topic| read_all(&cluster, 2, topic).len()).sum();
    assert!(all >= 3);
}

#[test]
fn a_paused_leader_acknowledges_nothing_that_is_lost() {
    let cluster = start(3, &[FAILOVER]);
    cluster.register("t", &[]);
    let leader = cluster.leader(1, "t");
    let other = cluster.running().into_iter().find(|node| *node != leader).unwrap();
    let mut ack_log = AckLog::default();
    let mut at_leader = cluster.client(leader);
    for index in 0..100 {
        assert!(ack_log.put(&mut at_leader, "t", format!("before {index}").as_bytes()));
    }
    cluster.node(leader).pause();
    let mut client = cluster.client(other);
    let mut index = 0;
    eventually("another node takes over", || {
        index += 1;
        ack_log.put(&mut client, "t", format!("meanwhile {index}").as_bytes())
    });
    cluster.node(leader).resume();
    // The deposed leader must forward these writes instead of storing them.
    for index in 0..100 {
        ack_log.put(&mut at_leader, "t", format!("after {index}").as_bytes());
    }
    for node in 1..=3 {
        let found = read_all(&cluster, node, "t");
        ack_log.check(&found);
    }
}
