//! All nodes stop at once and restart. Every acknowledged record survives, and writes resume.

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::history::History;
use walrus_testkit::timing::FAILOVER;

use crate::support::load::Load;

#[test]
fn killing_all_nodes_under_load_loses_nothing() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("t", &["segment_entries=1500"]);
    let load = Load::start(&cluster, "t");
    load.wait_acked(4_000);
    cluster.ids().iter().for_each(|id| cluster.node_mut(*id).kill());
    cluster.ids().iter().for_each(|id| cluster.start_node(*id));
    cluster.wait_healthy();
    load.wait_acked(2_000);
    let history = load.finish();
    cluster.verify("t", history);
}

#[test]
fn a_graceful_shutdown_of_all_nodes_loses_nothing() {
    let mut cluster = Cluster::start(3);
    cluster.register("t", &["segment_entries=1500"]);
    let mut history = History::default();
    for _ in 0..2 {
        let load = Load::start(&cluster, "t");
        load.wait_acked(2_000);
        history.merge(load.finish());
        let leader = cluster.leader(1, "t");
        let next = cluster.state(leader, "t")["next_offset"].as_u64().expect("an offset");
        cluster.ids().iter().for_each(|id| cluster.node(*id).ask_to_stop());
        cluster
            .ids()
            .iter()
            .for_each(|id| assert!(cluster.node_mut(*id).wait().success(), "node {id} must exit successfully"));
        cluster.ids().iter().for_each(|id| cluster.start_node(*id));
        cluster.wait_healthy();
        let sealed = eventually("the previously open segment is sealed", || {
            let state = cluster.state(1, "t");
            (state["phase"] == "open").then(|| state["last_sealed_entry_offset"].as_u64())
        });
        assert_eq!(sealed, Some(next), "a graceful shutdown keeps every record");
    }
    cluster.verify("t", history);
}
