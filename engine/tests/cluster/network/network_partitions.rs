//! Network partitions: packets are dropped while connections stay open.

use std::time::Duration;

use walrus_testkit::cluster::{Cluster, Network};

use crate::support::under_load::UnderLoad;

/// Much longer than a lease plus an election.
const CUT_FOR: Duration = Duration::from_secs(4);

#[test]
fn an_isolated_leader_is_replaced_without_loss() {
    let Some(network) = Network::build(3) else { return };
    let mut under_load = UnderLoad::start(Cluster::start_on(&network, 3, &[]), &[]);
    let leader = under_load.leader();
    network.isolate(leader);
    under_load.wait_for_progress_without(leader);
    network.heal();
    under_load.wait_for_recovery();
    under_load.verify();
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
    let mut under_load = UnderLoad::start(Cluster::start_on(&network, 3, &[]), settings);
    under_load.in_turn(turns, |_, turn| {
        cut(&network, turn);
        std::thread::sleep(CUT_FOR);
        network.heal();
    });
    under_load.verify();
}
