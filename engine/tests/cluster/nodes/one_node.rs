//! A single node is killed under load, and its history is checked like that of any cluster.

use walrus_testkit::cluster::Cluster;
use walrus_testkit::timing::FAILOVER;

use crate::support::load::Load;

#[test]
fn killing_a_single_node_under_load_loses_nothing() {
    let mut cluster = Cluster::start_with(1, &[FAILOVER]);
    cluster.register("t", &["segment_entries=700"]);
    let load = Load::start(&cluster, "t");
    for _ in 0..2 {
        load.wait_acked(1_500);
        cluster.node_mut(1).kill();
        cluster.start_node(1);
        cluster.wait_healthy();
    }
    load.wait_acked(1_500);
    let history = load.finish();
    cluster.verify("t", history);
}
