//! Topic settings that change on a live cluster.

use bytes::Bytes;
use kafka_protocol::records::Compression;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_defaults_request, alter_request, batch, idempotent_batch, produce_request};
use walrus_testkit::text::{RawClient, frame};
use walrus_testkit::timing::FAILOVER;

use super::support::{read_all, spawn, start};
use crate::support::kafka_client::{call, connect};

/// `NOT_ENOUGH_REPLICAS` and `NOT_ENOUGH_REPLICAS_AFTER_APPEND`.
const REJECTED: i16 = 19;
const UNDER_REPLICATED: i16 = 20;

pub fn set(cluster: &Cluster, node: u64, name: &str, value: &str) {
    let request = alter_request("t", name, Some(value));
    let mut stream = connect(&cluster.node(node).client_address()).unwrap();
    let mut code = || call(&mut stream, &request, 0).unwrap().responses[0].error_code;
    eventually("the setting is changed", || code() == 0);
}

/// Sends a batch to the leader until it gives an answer other than `NOT_LEADER_OR_FOLLOWER` or `REQUEST_TIMED_OUT`.
fn produce(cluster: &Cluster, through: u64, batch: &Bytes, acks: i16) -> i16 {
    eventually("the leader answers", || {
        let mut stream = connect(&cluster.node(cluster.leader(through, "t")).client_address()).ok()?;
        let response = call(&mut stream, &produce_request("t", batch.clone(), acks), 7).ok()?;
        Some(response.responses[0].partition_responses[0].error_code).filter(|code| ![6, 7].contains(code))
    })
}

/// Retries an idempotent batch until it is acknowledged.
fn store(cluster: &Cluster, through: u64, batch: &Bytes) {
    eventually("the batch is acknowledged", || produce(cluster, through, batch, -1) == 0);
}

#[test]
fn no_write_is_acknowledged_by_fewer_than_min_insync_replicas() {
    let mut cluster = start(3, &[FAILOVER]);
    cluster.register("t", &["rotate=load"]);
    let idempotent = |sequence: i32| idempotent_batch(&[sequence.to_string()], (7, 0, sequence));
    store(&cluster, 1, &idempotent(0));
    set(&cluster, 1, "min.insync.replicas", "3");
    store(&cluster, 1, &idempotent(1));
    let survivor = cluster.leader(1, "t");
    let follower = survivor % 3 + 1;
    // A paused follower stays connected, so the batch is appended, and the recovery keeps it on two replicas.
    cluster.node(follower).pause();
    let code = produce(&cluster, survivor, &idempotent(2), -1);
    assert!([UNDER_REPLICATED, REJECTED].contains(&code), "{code}");
    cluster.node_mut(follower).kill();
    let code = produce(&cluster, survivor, &idempotent(2), -1);
    assert!([UNDER_REPLICATED, REJECTED].contains(&code), "the retry got {code}");
    assert!(cluster.client(survivor).put("t", b"text").is_err());
    assert_eq!(produce(&cluster, survivor, &batch(&["acks=1"], Compression::None), 1), 0);
    assert!(read_all(&cluster, survivor, "t").contains(&b"acks=1".to_vec()), "reads continue");

    set(&cluster, survivor, "min.insync.replicas", "2");
    store(&cluster, survivor, &idempotent(2));
    set(&cluster, survivor, "min.insync.replicas", "3");
    assert_eq!(produce(&cluster, survivor, &idempotent(3), -1), REJECTED);
    spawn(&mut cluster, follower);
    store(&cluster, survivor, &idempotent(3));
}

#[test]
fn every_node_rejects_only_the_oversized_record_of_a_pipeline() {
    let cluster = start(3, &[]);
    cluster.register("t", &["rotate=load"]);
    set(&cluster, 1, "max.message.bytes", "4");
    for node in 1..=3 {
        let mut client = RawClient::connect(cluster.node(node).client_address().parse().unwrap());
        let puts = ["PUT t a", "PUT t large", "PUT t b"];
        client.send_bytes(&puts.map(|put| frame(put.as_bytes())).concat());
        assert_eq!(puts.map(|_| client.receive_text() == "OK"), [true, false, true], "node {node}");
    }
    assert_eq!(read_all(&cluster, 1, "t").concat(), b"ababab");
}

#[test]
fn all_nodes_act_on_the_same_defaults_whatever_their_flags() {
    let mut cluster = start(3, &["--topic-default=max.message.bytes=4"]);
    cluster.register("t", &["partitions=3"]);
    // Each node leads one of the partitions at first.
    let accepted = |cluster: &Cluster| {
        let put = |index| cluster.client(1).put(&format!("t/{index}"), b"large");
        (0..3).flat_map(put).count()
    };
    for node in 1..=3 {
        let limit = || cluster.state(node, "t")["settings"]["append"]["max_batch_bytes"].as_u64();
        eventually("the node has the old default", || limit() == Some(4));
        assert_eq!(accepted(&cluster), 0);
        cluster.node_mut(node).stop();
        cluster.node_mut(node).flags.retain(|flag| !flag.starts_with("--topic-default"));
        cluster.node_mut(node).flags.push("--topic-default=max.message.bytes=5".into());
        spawn(&mut cluster, node);
        cluster.wait_healthy();
    }
    eventually("the new default applies", || accepted(&cluster) == 3);
    let mut stream = connect(&cluster.node(2).client_address()).unwrap();
    let request = alter_defaults_request("message.max.bytes", Some("3"));
    eventually("the default is changed", || call(&mut stream, &request, 0).unwrap().responses[0].error_code == 0);
    assert_eq!(accepted(&cluster), 0);
}
