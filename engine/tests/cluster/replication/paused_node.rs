//! A node is paused while its connections stay open. Requests that do not need it must not wait for it.

use std::time::Duration;

use walrus_client::Client;
use walrus_testkit::eventually;
use walrus_testkit::timing::SLOW_FAILOVER;

use super::support::start;
use crate::support::kafka_client::configure;

/// Records per segment.
const RECORDS: usize = 10;

#[test]
fn writes_are_not_blocked_by_a_reader_that_waits_for_a_paused_node() {
    let cluster = start(3, &["--request-timeout-ms=1h"]);
    let raft_leader = cluster.raft_leader();
    let settings = ["replicas=1", &format!("segment_entries={RECORDS}")];
    let topic = &cluster.register_led_by(&settings, |leader| leader != raft_leader);
    let holder = cluster.leader(1, topic);
    put(&mut cluster.client(holder), topic, RECORDS);
    let leader = eventually("the leader rotates", || Some(cluster.leader(holder, topic)).filter(|it| *it != holder));
    configure(&cluster, topic, &[("walrus.rotation", "never")]);
    eventually("the leader has the setting", || cluster.state(leader, topic)["settings"]["rotation"] == "never");

    cluster.node(holder).pause();
    let mut reader = cluster.client(leader);
    std::thread::scope(|scope| {
        // The first record is on the paused node only.
        let reading = scope.spawn(move || reader.get(topic, Some("g")).map(|record| record.is_some()));
        put(&mut cluster.client(leader), topic, 10 * RECORDS);
        assert!(!reading.is_finished(), "the reader did not need the paused node");
        cluster.node(holder).resume();
        assert!(reading.join().unwrap().unwrap());
    });
}

#[test]
fn a_sealed_segment_is_read_from_a_responsive_replica() {
    let cluster = start(3, &[]);
    cluster.register("t", &["replicas=2", &format!("segment_entries={RECORDS}")]);
    let state = cluster.state(1, "t");
    let holders: Vec<u64> = state["replicas"].as_array().unwrap().iter().map(|id| id.as_u64().unwrap()).collect();
    let other = (1..=3).find(|node| !holders.contains(node)).unwrap();
    put(&mut cluster.client(other), "t", RECORDS);
    eventually("the segment is sealed", || cluster.state(other, "t")["current_segment"] != 1);
    // Pause the replica that is tried first.
    cluster.node(holders[0]).pause();
    let mut client = cluster.client(other);
    let fetched = client.fetch("t", 0, 1, 1 << 20, Duration::ZERO).unwrap();
    assert_eq!(fetched.records.len(), 1);
}

#[test]
fn a_fetch_forwarded_to_a_paused_leader_is_answered_by_the_new_leader() {
    let cluster = start(3, &[SLOW_FAILOVER, "--request-timeout-ms=1h"]);
    cluster.register("t", &[]);
    let leader = cluster.leader(1, "t");
    let mut client = cluster.client(1 + leader % 3);
    let mut at_tail = || client.fetch("t", 0, 1, 1 << 20, Duration::ZERO).map(|fetched| fetched.records.len());
    // Only the leader can confirm the end of the log. The connection to it is reused for the next fetch.
    assert_eq!(at_tail().unwrap(), 0);
    cluster.node(leader).pause();
    assert_eq!(at_tail().unwrap(), 0);
}

fn put(client: &mut Client, topic: &str, records: usize) {
    (0..records).for_each(|_| client.put(topic, b"record").unwrap());
}
