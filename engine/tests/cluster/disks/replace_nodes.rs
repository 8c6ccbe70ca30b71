//! Every node's disk is replaced in turn, trusting only `/readyz`: no acknowledged record is lost.

use walrus_testkit::cluster::Cluster;
use walrus_testkit::timing::FAILOVER;

use crate::support::load::Load;

/// The load includes an idempotent Kafka producer.
fn replace_every_node(nodes: u64, replicas: &str) {
    let mut cluster = Cluster::start_with(nodes, &[FAILOVER]);
    // All of its records are in a segment that no write will close.
    cluster.register("idle", &["durability=synced", replicas]);
    let load = Load::start(&cluster, "idle");
    load.wait_acked(100);
    let idle_history = load.finish();
    cluster.register("t", &["segment_entries=500", replicas]);
    let load = Load::start(&cluster, "t");
    load.wait_acked(3_000);
    for id in cluster.ids() {
        cluster.replace_disk(id);
        cluster.node(id).wait_ready();
    }
    load.wait_acked(500);
    for (topic, history) in [("t", load.finish()), ("idle", idle_history)] {
        let verdict = cluster.verdict(topic, history);
        assert_eq!(verdict.missing, 0, "acknowledged records are lost; {}", verdict.summary);
        assert!(verdict.violations.is_empty(), "{topic}: {}", verdict.violations[0]);
        assert_eq!(cluster.reported_loss(topic), None);
    }
}

#[test]
#[ignore = "long"]
fn three_nodes_are_replaced_in_turn() {
    replace_every_node(3, "replicas=3");
}

#[test]
#[ignore = "long: five replacements, in which other nodes restore most replicas"]
fn five_nodes_are_replaced_in_turn() {
    replace_every_node(5, "replicas=3");
    // Any two neighbours hold all replicas of some segment, so one early replacement loses records.
    replace_every_node(5, "replicas=2");
}
