//! A node restarts with an empty disk, rejoins and is repaired. A wiped node 1 does not found a second cluster.

use std::time::Duration;

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::secure::SecurityFiles;
use walrus_testkit::timing::FAILOVER;

use crate::support::load::Load;

#[test]
fn a_follower_comes_back_with_an_empty_disk() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    let topic = cluster.register_led_by(&["segment_entries=1000"], |leader| leader != 3);
    let load = Load::start(&cluster, &topic);
    load.wait_acked(3_000);
    cluster.node_mut(3).kill();
    cluster.node_mut(3).wipe();
    load.wait_acked(1_000);
    cluster.start_node(3);
    cluster.wait_healthy();
    load.wait_acked(1_000);
    let history = load.finish();
    cluster.verify(&topic, history);
}

#[test]
#[ignore = "long: waits for full replication after each disk loss"]
fn every_disk_is_replaced_in_turn_without_loss() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("t", &["segment_entries=500"]);
    // No write closes this topic's segment, so it must be sealed for repair.
    cluster.register("idle", &["durability=synced"]);
    cluster.client(1).put("idle", b"x").expect("PUT");
    let load = Load::start(&cluster, "t");
    load.wait_acked(3_000);
    for victim in cluster.ids() {
        cluster.node_mut(victim).kill();
        cluster.node_mut(victim).wipe();
        cluster.start_node(victim);
        cluster.wait_healthy();
        load.wait_acked(500);
        // The next disk may be lost only after all replicas have been restored.
        cluster.wait_fully_replicated(cluster.other_than(&[victim]));
    }
    let history = load.finish();
    cluster.verify("t", history);
    assert_eq!(cluster.reported_loss("idle"), None);
    let fetched = cluster.client(1).fetch("idle", 0, 1, 1 << 20, Duration::ZERO).expect("FETCH").records.iter().count();
    assert_eq!(fetched, 1);
}

#[test]
fn a_wiped_first_node_rejoins_even_without_the_join_flag() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("t", &[]);
    cluster.client(2).put("t", b"x").expect("PUT");
    cluster.node_mut(1).kill();
    cluster.node_mut(1).wipe();
    // The operator forgets `--join`.
    cluster.node_mut(1).start(&[]);
    cluster.wait_healthy();
    assert_eq!(first_record(&cluster, 1), b"x");
}

#[test]
fn a_wiped_first_node_that_founded_a_new_cluster_stops_when_the_old_one_returns() {
    for is_secure in [false, true] {
        stop_a_second_cluster(is_secure);
    }
}

fn stop_a_second_cluster(is_secure: bool) {
    let mut cluster =
        if is_secure { Cluster::start_secure(3, &[FAILOVER]) } else { Cluster::start_open(3, &[FAILOVER]) };
    cluster.register("t", &[]);
    cluster.client(1).put("t", b"x").expect("PUT");
    cluster.ids().into_iter().for_each(|id| cluster.node_mut(id).kill());
    cluster.node_mut(1).wipe();
    // No peer is running, so the wiped node founds a new cluster.
    cluster.node_mut(1).start(&[]);
    cluster.node_mut(1).wait_until_serving();
    cluster.start_node(2);
    cluster.start_node(3);
    assert!(
        !cluster.node_mut(1).wait_for_exit().success(),
        "node 1 must exit with an error when its old cluster contacts it"
    );
    // The conflict is persisted, so an automatic restart fails even when no peer is running.
    for id in [2, 3] {
        cluster.node_mut(id).kill();
    }
    cluster.node_mut(1).start(&[]);
    assert!(!cluster.node_mut(1).wait_for_exit().success(), "node 1 must not serve from this directory again");
    // Apply the remedy from the error message: an empty directory and `--join`.
    cluster.node_mut(1).wipe();
    cluster.ids().into_iter().for_each(|id| cluster.start_node(id));
    cluster.wait_healthy();
    assert_eq!(first_record(&cluster, 1), b"x");
}

#[test]
fn a_second_cluster_stops_even_if_another_wiped_node_has_joined_it() {
    let mut cluster = Cluster::start_open(3, &[FAILOVER]);
    cluster.ids().into_iter().for_each(|id| cluster.node_mut(id).kill());
    (1..=2).for_each(|id| cluster.node_mut(id).wipe());
    cluster.node_mut(1).start(&[]);
    cluster.start_joining(2, &[1]);
    cluster.node(2).wait_ready();
    cluster.start_node(3);
    assert!(!cluster.node_mut(1).wait_for_exit().success());
    assert!(cluster.node(1).log().contains("If its volume is not mounted, mount it"));
}

#[test]
fn a_cluster_without_certificates_cannot_stop_a_node_that_has_one() {
    let mut cluster = Cluster::start_open(2, &[FAILOVER]);
    cluster.node_mut(1).kill();
    cluster.node_mut(2).kill();
    cluster.node_mut(1).wipe();
    let files = SecurityFiles::generate();
    cluster.node_mut(1).set_security(Some(&files));
    cluster.node_mut(1).flags.push("--migrate-security".into());
    cluster.node_mut(1).start(&[]);
    cluster.node(1).wait_ready();
    cluster.start_node(2);
    eventually("node 1 logs the claim", || cluster.node(1).log().contains("another cluster lists this node"));
    cluster.register_at(1, "t", &["replicas=1"]);
    cluster.node_mut(1).stop();
}

/// Waits until node `asked` returns the first record of topic `t`.
fn first_record(cluster: &Cluster, asked: u64) -> Vec<u8> {
    let mut client = cluster.client(asked);
    eventually("the first record is shown", || {
        let fetched = client.fetch("t", 0, 1, 1 << 20, Duration::ZERO).ok()?;
        fetched.records.iter().next().map(<[u8]>::to_vec)
    })
}
