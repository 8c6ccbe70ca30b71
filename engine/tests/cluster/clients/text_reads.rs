//! What `GET` and `FETCH` return at a node that does not lead the partition.

use std::time::Duration;

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::text::RawClient;
use walrus_testkit::timing::FAILOVER;

use crate::support::verdict::cli;

fn connect(cluster: &Cluster, id: u64) -> RawClient {
    RawClient::connect(cluster.node(id).client_address().parse().expect("an address"))
}

/// Returns a topic with five records, its leader, and another node. Neither leads Raft.
fn filled(cluster: &Cluster) -> (String, u64, u64) {
    let raft_leader = cluster.raft_leader();
    let topic = cluster.register_led_by(&["rotate=never"], |leader| leader != raft_leader);
    let leader = cluster.leader(1, &topic);
    (0..5).for_each(|number| cluster.client(leader).put(&topic, number.to_string().as_bytes()).expect("is stored"));
    (topic, leader, cluster.other_than(&[leader, raft_leader]))
}

#[test]
fn a_forwarded_get_is_delivered_again_if_its_client_or_its_node_dies() {
    let mut cluster = Cluster::start(3);
    let (topic, leader, other) = filled(&cluster);
    let get = format!("GET {topic}");
    let mut reader = connect(&cluster, leader);
    let mut dying = connect(&cluster, other);
    dying.send_without_reading(&[&get]);
    assert_eq!(reader.get_all(&topic, 4), ["1", "2", "3", "4"]);
    drop(dying);
    assert_eq!(reader.get_all(&topic, 1), ["0"]);

    // The client is gone before its reply exists, so its connection ends like that of `nc -N`.
    for kills_node in [false, true] {
        assert_eq!(reader.call(format!("PUT {topic} late")), "OK");
        cluster.node(leader).pause();
        connect(&cluster, other).send(&get);
        std::thread::sleep(Duration::from_millis(300));
        if kills_node {
            cluster.node_mut(other).kill();
        }
        cluster.node(leader).resume();
        // Let the abandoned request take the record first.
        std::thread::sleep(Duration::from_millis(300));
        assert_eq!(reader.get_all(&topic, 1), ["late"]);
    }
}

#[test]
fn a_forwarded_get_is_delivered_again_before_the_level_is_raised() {
    let cluster = Cluster::start_with(3, &["--test-levels=7"]);
    let (topic, leader, other) = filled(&cluster);
    let mut reader = connect(&cluster, leader);
    assert_eq!(reader.get_all(&topic, 5).len(), 5);
    assert_eq!(reader.call(format!("PUT {topic} unread")), "OK");
    let mut dying = connect(&cluster, other);
    dying.send_without_reading(&[&format!("GET {topic}")]);
    drop(dying);
    assert_eq!(reader.get_all(&topic, 1), ["unread"]);
}

#[test]
fn every_node_rejects_trimmed_offsets_at_once_and_names_the_true_end() {
    let cluster = Cluster::start(3);
    cluster.register("t", &["replicas=1"]);
    (0..5).for_each(|_| cluster.client(1).put("t", b"x").expect("is stored"));
    assert!(cli(cluster.node(1), "topic trim t --before 3").status.success());
    let expected = connect(&cluster, cluster.leader(1, "t")).call("FETCH t 0 1");
    assert!(expected.starts_with("ERR OffsetOutOfRange 3 ") && expected.contains('5'), "{expected}");
    for id in cluster.ids() {
        assert_eq!(connect(&cluster, id).call("FETCH t 0 1"), expected, "node {id}");
    }
}

#[test]
fn a_node_that_was_paused_serves_no_record_of_a_deleted_topic() {
    let cluster = Cluster::start_with(3, &[FAILOVER]);
    let (topic, leader, paused) = filled(&cluster);
    let fetch = format!("FETCH {topic} 0 1");
    let mut reader = connect(&cluster, paused);
    eventually("the node has the records", || reader.call(&fetch).starts_with("OK 1 1"));

    cluster.node(paused).pause();
    cluster.client(leader).delete(&topic).expect("is deleted");
    reader.send(&fetch);
    cluster.node(paused).resume();
    let reply = reader.receive_text();
    assert!(reply.starts_with("ERR "), "{reply}");
}
