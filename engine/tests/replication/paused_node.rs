//! A node stands still and says nothing, while its connections stay open: nobody waits for it who need not.

use std::time::{Duration, Instant};

use serde_json::Value;
use walrus_client::Client;

use crate::support::{Cluster, eventually};

/// Records in a segment.
const RECORDS: usize = 10;
/// Far less than a node waits for another one's answer, and far more than anything takes here.
const SOON: Duration = Duration::from_secs(4);

#[test]
fn writes_do_not_wait_for_a_reader_who_waits_for_a_paused_node() {
    let cluster = Cluster::start(3, &[]);
    cluster.register(1, "t", &format!("replicas=1 segment_entries={RECORDS}"));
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
        // The reader has long begun to wait when this ends, and segments fill up all the time.
        while began.elapsed() < Duration::from_secs(1) {
            let asked = Instant::now();
            put(&mut writer, RECORDS);
            longest = longest.max(asked.elapsed());
        }
        assert!(!reading.is_finished(), "nobody waits for the paused node");
        assert!(longest < SOON, "writes stood still for {longest:?}");
        cluster.signal(holder, libc::SIGCONT);
    });
}

#[test]
fn records_of_a_sealed_segment_come_from_a_node_that_answers() {
    let cluster = Cluster::start(3, &[]);
    cluster.register(1, "t", &format!("replicas=2 segment_entries={RECORDS}"));
    let state = cluster.state(1, "t");
    let holders: Vec<u64> = state["replicas"].as_array().unwrap().iter().map(|id| id.as_u64().unwrap()).collect();
    let other = (1..=3).find(|node| !holders.contains(node)).unwrap();
    put(&mut cluster.client(other), RECORDS);
    eventually("the segment is sealed", || cluster.state(other, "t")["current_segment"] != 1);
    // It is asked first.
    cluster.signal(holders[0], libc::SIGSTOP);
    let began = Instant::now();
    let mut client = cluster.client(other);
    let fetched = client.fetch("t", 0, 1, 1 << 20, Duration::ZERO).unwrap();
    assert_eq!(fetched.records.len(), 1);
    assert!(began.elapsed() < SOON, "it took {:?}", began.elapsed());
}

#[test]
fn a_question_to_a_paused_leader_is_answered_by_the_next_one() {
    let cluster = Cluster::start(3, &[]);
    cluster.register(1, "t", "");
    let leader = cluster.leader(1, "t");
    let mut client = cluster.client(1 + leader % 3);
    let mut at_tail = || client.fetch("t", 0, 1, 1 << 20, Duration::ZERO).map(|fetched| fetched.records.len());
    // Only the leader can say that there is nothing. Its connection is kept for the next question.
    assert_eq!(at_tail().unwrap(), 0);
    cluster.signal(leader, libc::SIGSTOP);
    let began = Instant::now();
    assert_eq!(at_tail().unwrap(), 0);
    assert!(began.elapsed() < SOON, "it took {:?}", began.elapsed());
}

fn put(client: &mut Client, records: usize) {
    (0..records).for_each(|_| client.put("t", b"record").unwrap());
}

/// Pauses a node, and returns once it has lost what it led.
fn pause(cluster: &Cluster, node: u64, asked: u64) {
    let led = (0..100).map(|number| format!("led-{number}")).find(|topic| {
        cluster.register(asked, topic, "");
        cluster.leader(asked, topic) == node
    });
    let led = led.expect("leaders of new topics go round");
    cluster.signal(node, libc::SIGSTOP);
    // What this node knows by itself.
    let topics = || serde_json::from_str::<Value>(cluster.client(asked).topics().unwrap()).unwrap();
    let taken_over =
        |topic: &Value| topic["topic"] == *led && topic["leader_node"].as_u64().is_some_and(|it| it != node);
    eventually("others have taken over", || topics().as_array().unwrap().iter().any(taken_over));
}
