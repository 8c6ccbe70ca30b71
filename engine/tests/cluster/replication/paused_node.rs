//! A node is paused while its connections stay open. Requests that do not need it must not wait for it.

use std::time::{Duration, Instant};

use serde_json::Value;
use walrus_client::Client;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;

use super::support::start;

/// Records per segment.
const RECORDS: usize = 10;
/// Well below the timeout for requests between nodes, and well above any normal latency.
const MAX_LATENCY: Duration = Duration::from_secs(4);

#[test]
fn writes_are_not_blocked_by_a_reader_that_waits_for_a_paused_node() {
    let cluster = start(3, &[]);
    cluster.register("t", &["replicas=1", &format!("segment_entries={RECORDS}")]);
    let holder = cluster.leader(1, "t");
    put(&mut cluster.client(holder), RECORDS);
    eventually("the next segment has another leader", || cluster.leader(holder, "t") != holder);
    let leader = cluster.leader(holder, "t");
    pause(&cluster, holder, leader);
    let (mut reader, mut writer) = (cluster.client(leader), cluster.client(leader));
    std::thread::scope(|scope| {
        // The first record is on the paused node only.
        let reading = scope.spawn(move || reader.get("t", Some("g")).map(drop));
        let began = Instant::now();
        let mut longest = Duration::ZERO;
        // Long enough for the reader to be blocked while several segments roll over.
        while began.elapsed() < Duration::from_secs(1) {
            let asked = Instant::now();
            put(&mut writer, RECORDS);
            longest = longest.max(asked.elapsed());
        }
        // The reader gives up once the node counts as unreachable, which takes about as long as the loop.
        if reading.is_finished() {
            assert!(reading.join().unwrap().is_err(), "the reader did not need the paused node");
        }
        assert!(longest < MAX_LATENCY, "writes were blocked for {longest:?}");
        cluster.node(holder).resume();
    });
}

#[test]
fn a_sealed_segment_is_read_from_a_responsive_replica() {
    let cluster = start(3, &[]);
    cluster.register("t", &["replicas=2", &format!("segment_entries={RECORDS}")]);
    let state = cluster.state(1, "t");
    let holders: Vec<u64> = state["replicas"].as_array().unwrap().iter().map(|id| id.as_u64().unwrap()).collect();
    let other = (1..=3).find(|node| !holders.contains(node)).unwrap();
    put(&mut cluster.client(other), RECORDS);
    eventually("the segment is sealed", || cluster.state(other, "t")["current_segment"] != 1);
    // Pause the replica that is tried first.
    cluster.node(holders[0]).pause();
    let began = Instant::now();
    let mut client = cluster.client(other);
    let fetched = client.fetch("t", 0, 1, 1 << 20, Duration::ZERO).unwrap();
    assert_eq!(fetched.records.len(), 1);
    assert!(began.elapsed() < MAX_LATENCY, "it took {:?}", began.elapsed());
}

#[test]
fn a_fetch_forwarded_to_a_paused_leader_is_answered_by_the_new_leader() {
    let cluster = start(3, &[]);
    cluster.register("t", &[]);
    let leader = cluster.leader(1, "t");
    let mut client = cluster.client(1 + leader % 3);
    let mut at_tail = || client.fetch("t", 0, 1, 1 << 20, Duration::ZERO).map(|fetched| fetched.records.len());
    // Only the leader can confirm the end of the log. The connection to it is reused for the next fetch.
    assert_eq!(at_tail().unwrap(), 0);
    cluster.node(leader).pause();
    let began = Instant::now();
    assert_eq!(at_tail().unwrap(), 0);
    assert!(began.elapsed() < MAX_LATENCY, "it took {:?}", began.elapsed());
}

fn put(client: &mut Client, records: usize) {
    (0..records).for_each(|_| client.put("t", b"record").unwrap());
}

/// Pauses `node` and waits until `asked` sees one of its partitions fail over.
fn pause(cluster: &Cluster, node: u64, asked: u64) {
    let led = (0..100).map(|number| format!("led-{number}")).find(|topic| {
        cluster.register_at(asked, topic, &[]);
        cluster.leader(asked, topic) == node
    });
    let led = led.expect("leaders are assigned round-robin");
    cluster.node(node).pause();
    // `TOPICS` uses local metadata, so it does not block on the paused node.
    let topics = || serde_json::from_str::<Value>(cluster.client(asked).topics().unwrap()).unwrap();
    let taken_over =
        |topic: &Value| topic["topic"] == *led && topic["leader_node"].as_u64().is_some_and(|it| it != node);
    eventually("the partition fails over", || topics().as_array().unwrap().iter().any(taken_over));
}
