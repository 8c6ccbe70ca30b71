//! Tests each way in which a replica is given up.

use std::collections::BTreeSet;

use walrus_broker::reassign::cancel;
use walrus_common::types::SegmentUid;
use walrus_context::jobs::JobKind;
use walrus_metadata::state::{Command, ThrottleRates};

use super::*;
use crate::jobs::problems;
use crate::nodes::config_in;

/// Damages neighbouring batches of one segment, a different one on each node, and then lowers the factor.
fn lower_the_factor_after_damage(levels: &str, staying: &[u64]) {
    let config = |dir: &Path| Config { levels: levels.parse().expect("a range"), ..config_in(dir) };
    let cluster = Cluster::start(config, 3, &[1, 2, 3]);
    for (node_id, offset) in [(1, 13), (2, 12), (3, 11), (1, 0), (2, END - 2)] {
        cluster.damage(node_id, offset);
    }
    cluster.reassign(staying);
    cluster.wait_for_holders(staying);
    staying.iter().for_each(|node_id| assert_eq!(cluster.lacking(*node_id), [0; 0], "node {node_id}"));
    assert!(cluster.info().lost.is_empty());
}

#[test]
#[ignore = "slow"]
fn a_lower_factor_keeps_all_records_although_every_copy_is_damaged() {
    lower_the_factor_after_damage("7-8", &[1]);
    lower_the_factor_after_damage("7-8", &[1, 2]);
}

#[test]
#[ignore = "slow"]
fn a_lower_factor_verifies_the_other_nodes_at_the_previous_feature_level() {
    lower_the_factor_after_damage("7", &[1, 2]);
}

#[test]
#[ignore = "slow"]
fn a_leaving_node_keeps_a_segment_while_another_copy_stays_damaged_and_a_problem_says_so() {
    let cluster = Cluster::start(config_in, 3, &[1, 2, 3]);
    let damaged = &cluster.node(2).context().jobs;
    damaged.inject_fault(JobKind::Repair, true);
    cluster.damage(2, 5);
    let node = cluster.node(1);
    node.runtime.block_on(node.broker().decommission(NodeId(3), false)).expect("is accepted");

    let says_why = |text: &String| text.contains("node 2 has not shown an intact replica") && text.contains("damaged");
    eventually("a problem names the node", || problems(node).iter().any(says_why));
    eventually("the intact segments are released", || cluster.holders()[1..].iter().all(|nodes| *nodes == [1, 2]));
    assert_eq!(cluster.holders()[0], [1, 2, 3]);

    damaged.inject_fault(JobKind::Repair, false);
    cluster.wait_for_holders(&[1, 2]);
    assert_eq!(cluster.lacking(2), [0; 0]);
}

#[test]
#[ignore = "slow"]
fn balancing_repairs_the_copy_that_stays_before_it_deletes_another() {
    let config = |dir: &Path| Config { balance_delay_ms: 100, claims_empty_disk: true, ..config_in(dir) };
    let mut cluster = Cluster::start(config, 2, &[1, 2]);
    // The new node fetches from the first replica, so the copy itself does not find this damage.
    for segment in cluster.info().segments.iter().filter(|segment| segment.is_sealed()) {
        cluster.damage(segment.replicas[1].node_id.0, segment.base_offset.0 + 5);
    }
    let dir = tempdir().expect("a directory");
    let join = vec![cluster.node(1).node.peer_address().to_owned()];
    let third = Running::launch(Config { node_id: NodeId(3), join, ..config(dir.path()) }, Platform::default(), None);
    cluster.nodes.push(third);
    cluster.dirs.push(dir);

    let moved = || (0..).zip(cluster.holders()).filter(|(_, nodes)| nodes.contains(&3)).collect::<Vec<(u64, _)>>();
    eventually("half of the segments have moved", || moved().len() as u64 >= SEALED / 2);
    for (number, nodes) in moved() {
        let offset = number * RECORDS + 5;
        assert!(nodes.iter().all(|node_id| cluster.find(*node_id, offset).is_some()), "{offset} on {nodes:?}");
    }
}

#[test]
#[ignore = "slow"]
fn a_cancelled_move_stops_copying_and_gives_up_its_copies() {
    let cluster = Cluster::start(config_in, 4, &[1, 2]);
    let node = cluster.node(1);
    let to = ThrottleRates { fetch_bytes_per_second: Some(0), ..ThrottleRates::default() };
    let pause = Command::SetThrottles { node_id: Some(NodeId(4)), from: ThrottleRates::default(), to };
    node.runtime.block_on(node.context().metadata.propose(pause)).expect("is applied");
    cluster.reassign(&[3, 4]);
    let paused = cluster.node(4);
    let uid = cluster.info().segments[0].uid(cluster.info().id);
    eventually("node 3 has its copies", || cluster.holders().iter().all(|nodes| *nodes == [1, 2, 3]));
    let has_begun = |number| paused.log().replicas().get(SegmentUid { number, ..uid }).is_some();
    let has_partial_copies = || (uid.number..uid.number + SEALED).any(has_begun);
    eventually("node 4 has begun to copy", has_partial_copies);

    node.runtime.block_on(cancel(node.broker(), "t", &BTreeSet::from([0]))).expect("is cancelled");
    cluster.wait_for_holders(&[1, 2]);
    eventually("node 4 has given up, although it is still paused", || !has_partial_copies());
    eventually("node 3 has deleted its copies", || cluster.lacking(3).len() as u64 == END);
}
