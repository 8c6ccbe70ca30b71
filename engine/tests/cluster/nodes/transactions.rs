//! Coordinators and leaders are killed while transactions are committed, aborted, delayed and fenced, and while
//! one of their topics is compacted.

use walrus_testkit::cluster::Cluster;
use walrus_testkit::timing::FAILOVER;

use crate::support::transactional_load::TransactionalLoad;

const PARTITIONS: [&str; 4] = ["rotating", "pair", "pair/1", "compacted"];
/// Number of committed transactions that counts as progress.
const PROGRESS: usize = 20;

#[test]
fn transactions_stay_atomic_while_nodes_are_killed() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER, "--monitor-check-ms", "300"]);
    cluster.register("rotating", &["segment_entries=50"]);
    cluster.register("pair", &["partitions=2", "segment_entries=200", "durability=synced"]);
    cluster.register("compacted", &["segment_entries=30"]);
    let load = TransactionalLoad::start(&cluster, &PARTITIONS, &["compacted"]);
    load.wait_committed(PROGRESS);
    for victim in cluster.ids() {
        cluster.node_mut(victim).kill();
        load.wait_committed(PROGRESS);
        cluster.start_node(victim);
        cluster.wait_healthy();
    }
    cluster.ids().into_iter().for_each(|id| cluster.node_mut(id).kill());
    cluster.ids().into_iter().for_each(|id| cluster.start_node(id));
    cluster.wait_healthy();
    load.wait_committed(PROGRESS);
    load.wait_compacted();
    load.verify(&cluster);
    for partition in PARTITIONS {
        assert_eq!(cluster.reported_loss(partition), None);
    }
}
