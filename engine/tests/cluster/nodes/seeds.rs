//! All nodes have the same `--seeds` at every start, and no start order or disk loss founds a second cluster.

use std::time::Duration;

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

/// Starts a node, and waits until it logs that it waits for `reason`.
fn start_waiting(cluster: &mut Cluster, id: u64, reason: &str) {
    let earlier = cluster.node(id).log().len();
    cluster.node_mut(id).start(&[]);
    eventually(&format!("node {id} waits"), || cluster.node(id).log()[earlier..].contains(reason));
}

#[test]
fn one_seed_list_founds_one_cluster_and_finds_it_again_after_a_disk_loss() {
    let mut cluster = Cluster::prepare_here(4, &[FAILOVER]);
    cluster.set_seeds(&[3, 1, 2]);
    for id in [4, 2, 1] {
        start_waiting(&mut cluster, id, "only when all seeds are reachable");
    }
    cluster.node_mut(3).start(&[]);
    cluster.wait_healthy();
    cluster.register("t", &["replicas=4", "acks=all"]);
    eventually("the record is stored", || cluster.client(1).put("t", b"x").is_ok());

    // The founder loses its disk during a full stop, and is the first to come back.
    cluster.ids().into_iter().for_each(|id| cluster.node_mut(id).kill());
    cluster.node_mut(1).wipe();
    start_waiting(&mut cluster, 1, "only when all seeds are reachable");
    (2..=4).for_each(|id| cluster.node_mut(id).start(&[]));
    cluster.wait_healthy();
    let mut client = cluster.client(1);
    let first = eventually("the record is readable", || {
        client.fetch("t", 0, 1, 1 << 20, Duration::ZERO).ok()?.records.iter().next().map(<[u8]>::to_vec)
    });
    assert_eq!(first, b"x");
    let foundings = |id| cluster.node(id).log().matches("founding one").count();
    assert_eq!([1, 2, 3, 4].map(foundings), [1, 0, 0, 0]);
}

#[test]
fn a_majority_of_empty_seeds_founds_no_cluster() {
    let mut cluster = Cluster::prepare_here(3, &[FAILOVER]);
    cluster.set_seeds(&[1, 2, 3]);
    (1..=3).for_each(|id| cluster.node_mut(id).start(&[]));
    cluster.wait_healthy();
    (1..=3).for_each(|id| cluster.node_mut(id).kill());
    (1..=2).for_each(|id| cluster.node_mut(id).wipe());
    start_waiting(&mut cluster, 2, "only when all seeds are reachable");
    // Node 1 logs the answers only after it has decided to wait.
    start_waiting(&mut cluster, 1, "node 2, empty");
    assert_eq!(cluster.node(1).log().matches("founding one").count(), 1, "only the first start founds a cluster");
}

#[test]
fn seeds_that_declare_the_same_topics_serve_them_with_all_replicas() {
    let mut cluster = Cluster::prepare_here(3, &["--topic=a:3", "--topic=b:cleanup.policy=compact"]);
    cluster.set_seeds(&[1, 2, 3]);
    (1..=3).for_each(|id| cluster.node_mut(id).start(&[]));
    for id in 1..=3 {
        cluster.node_mut(id).wait_until_serving();
        for partition in ["a/2", "b"] {
            let state: serde_json::Value =
                serde_json::from_str(cluster.client(id).state(partition).expect("it exists")).expect("JSON");
            assert_eq!(state["replicas"].as_array().map(Vec::len), Some(3), "{state}");
        }
        assert!(!cluster.node(id).log().contains("differs"));
    }
}
