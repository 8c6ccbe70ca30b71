//! Network partitions: packets are dropped while connections stay open.

use std::time::Duration;

use serde_json::Value;
use walrus_testkit::cluster::{Cluster, Network};
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use crate::support::under_load::UnderLoad;
use crate::support::verdict::wait_for_verdict;

/// Much longer than a lease plus an election.
const CUT_FOR: Duration = Duration::from_secs(4);

#[test]
fn an_isolated_leader_is_replaced_without_loss() {
    let Some(network) = Network::build(3) else { return };
    let mut under_load = UnderLoad::start(Cluster::start_on(&network, 3, &[FAILOVER]), &[]);
    let leader = under_load.leader();
    network.isolate(leader);
    under_load.wait_for_progress_without(leader);
    network.heal();
    under_load.wait_for_recovery();
    under_load.verify();
}

#[test]
fn a_voter_that_was_cut_off_returns_in_the_term_in_which_it_left() {
    let Some(network) = Network::build(3) else { return };
    let cluster = Cluster::start_on(&network, 3, &[FAILOVER]);
    let voter = cluster.other_than(&[cluster.raft_leader()]);
    let metrics = || cluster.node(voter).metrics().unwrap_or_default();
    network.isolate(voter);
    eventually("it campaigns", || metrics()["state"] == "Candidate");
    let term = metrics()["current_term"].clone();
    // That takes three seconds, which is time for many elections.
    eventually("it rejects clients", || cluster.client(voter).put("t", b"x").is_err());
    assert_eq!((&metrics()["current_term"], &metrics()["current_leader"]), (&term, &Value::Null));
    network.heal();
    cluster.node(voter).wait_ready();
    eventually("it follows again", || metrics()["state"] == "Follower");
}

#[test]
fn one_end_of_a_broken_link_is_excluded_until_the_link_works() {
    let Some(network) = Network::build(3) else { return };
    let mut cluster = Cluster::prepare_on(&network, 3, &[FAILOVER]);
    cluster.set_secure(false);
    cluster.start_all_fresh();
    let controller = cluster.raft_leader();
    let topic = cluster.register_led_by(&[], |leader| leader != controller);
    let leader = cluster.leader(controller, &topic);
    let follower = cluster.other_than(&[controller, leader]);
    network.cut(leader, follower);
    // The first report blames the end that was not reached. When that end reports too, the voters may choose the other
    // one, so the test must not rely on the first verdict.
    eventually("the excluded end knows why it is not ready, and the other end stores a record", || {
        let problems = wait_for_verdict(cluster.node(controller), 4, &["node_excluded", "partitions_under_replicated"]);
        let excluded = problems[0]["node_id"].as_u64().expect("a node is named");
        let (_, readiness) = cluster.node(excluded).admin_get("/readyz").unwrap_or_default();
        // The other end may have to forward this.
        let other = cluster.other_than(&[controller, excluded]);
        readiness.contains("is excluded") && cluster.client(other).put(&topic, b"x").is_ok()
    });
    network.heal();
    wait_for_verdict(cluster.node(controller), 0, &[]);
}

#[test]
#[ignore = "long: cuts each direction of each link in turn"]
fn one_way_link_failures_lose_nothing() {
    cut_in_turn(&["segment_entries=3000"], [(1, 2), (2, 1), (2, 3), (3, 2), (3, 1), (1, 3)], |network, (from, to)| {
        network.cut(from, to);
    });
}

#[test]
#[ignore = "long: drops the outgoing packets of each node in turn"]
fn a_node_that_can_receive_but_not_send_loses_nothing() {
    cut_in_turn(&["segment_entries=3000"], [1, 2, 3], |network, mute| {
        network.mute(mute);
    });
}

#[test]
#[ignore = "long: isolates all nodes from each other"]
fn isolating_all_nodes_loses_nothing() {
    cut_in_turn(&[], [()], |network, ()| [1, 2, 3].into_iter().for_each(|id| network.isolate(id)));
}

/// Applies `cut` to a three-node cluster under load for each item of `turns`, and heals the network after each.
fn cut_in_turn<T>(settings: &[&str], turns: impl IntoIterator<Item = T>, cut: impl Fn(&Network, T)) {
    let Some(network) = Network::build(3) else { return };
    let mut under_load = UnderLoad::start(Cluster::start_on(&network, 3, &[FAILOVER]), settings);
    under_load.in_turn(turns, |_, turn| {
        cut(&network, turn);
        std::thread::sleep(CUT_FOR);
        network.heal();
    });
    under_load.verify();
}
