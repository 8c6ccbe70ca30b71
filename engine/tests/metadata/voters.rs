//! Clusters in which some nodes do not vote.

use std::path::PathBuf;

use walrus_common::types::NodeId;
use walrus_metadata::state::Command;
use walrus_raft::{Metadata, MetadataError, Setup, voter_seats};
use walrus_testkit::eventually;

use crate::support::{MetadataCluster, create, open, propose, voters};

/// Starts a cluster, and waits until its voters are chosen.
fn start(count: u64) -> MetadataCluster {
    let mut cluster = MetadataCluster::start(1);
    let first = NodeId(1);
    (2..=count).for_each(|id| cluster.start_node(NodeId(id), &[first]));
    wait_for_voters(&cluster, voter_seats(count as usize));
    cluster
}

fn wait_for_voters(cluster: &MetadataCluster, count: usize) {
    let agrees = |node: &Metadata| voters(node).len() == count && node.has_final_role() && node.lease().is_valid();
    eventually("every node has its role and a lease", || cluster.nodes.values().all(agrees));
}

/// Waits for a node's first snapshot, and returns its path.
fn wait_for_snapshot(cluster: &MetadataCluster, node_id: NodeId) -> PathBuf {
    eventually("the node has a snapshot", || cluster.nodes[&node_id].raft_metrics().snapshot.is_some());
    cluster.dir(node_id).join("snapshot")
}

/// Returns the voters and the learners.
fn roles(cluster: &MetadataCluster) -> (Vec<NodeId>, Vec<NodeId>) {
    let voting = voters(&cluster.nodes[&cluster.leader()]);
    cluster.nodes.keys().copied().partition(|id| voting.contains(&id.0))
}

#[test]
fn three_voters_of_seven_nodes_are_a_quorum() {
    let mut cluster = start(7);
    let (voting, learners) = roles(&cluster);
    learners.iter().chain(&voting[..2]).for_each(|id| cluster.stop_node(*id));
    propose(&cluster.nodes[&voting[2]], &create("t"));
}

#[test]
fn a_leaving_leader_has_a_successor_and_no_vote_by_the_time_it_is_removed() {
    let mut cluster = start(4);
    let leader = cluster.leader();
    let learner = cluster.nodes[&roles(&cluster).1[0]].clone();
    propose(&learner, &Command::LeaveNode { node_id: leader, generation: 0, lost: false });
    eventually("the node is removed", || learner.view(|state| !state.nodes.contains_key(&leader)));
    assert_ne!(learner.leader(), Some(leader));
    cluster.stop_node(leader);
    wait_for_voters(&cluster, 3);
    assert_eq!(roles(&cluster).1, []);
}

#[test]
fn a_learner_with_a_new_address_finds_a_leader_that_was_elected_in_its_absence() {
    let mut cluster = start(4);
    let leader = cluster.leader();
    let learner = roles(&cluster).1[0];
    cluster.stop_node(learner);
    cluster.stop_node(leader);
    assert_ne!(cluster.leader(), leader);
    cluster.start_node(learner, &[]);
    eventually("the learner has a lease", || cluster.nodes[&learner].lease().is_valid());
}

#[test]
fn a_member_does_not_start_without_its_peer_port() {
    let mut cluster = start(4);
    let (voting, learners) = roles(&cluster);
    for node_id in [learners[0], voting[0]] {
        let snapshot = wait_for_snapshot(&cluster, node_id);
        cluster.stop_node(node_id);
        // Only the log now shows that there are other members.
        std::fs::remove_file(snapshot).expect("the snapshot exists");
        let opened = open(Setup { listener: None, ..cluster.setup(node_id, &[]) });
        assert!(matches!(opened, Err(MetadataError::NoListener(_))), "node {node_id}");
        cluster.start_node(node_id, &[]);
        wait_for_voters(&cluster, 3);
    }
}

#[test]
fn the_last_member_starts_without_its_peer_port() {
    let mut cluster = start(2);
    let (leaving, last) = (NodeId(1), NodeId(2));
    // This snapshot goes on listing both nodes.
    wait_for_snapshot(&cluster, last);
    let node = &cluster.nodes[&last];
    propose(node, &Command::LeaveNode { node_id: leaving, generation: 0, lost: false });
    eventually("one member remains", || node.raft_metrics().membership_config.nodes().count() == 1);
    cluster.stop_node(leaving);
    cluster.stop_node(last);
    cluster.start_with(Setup { listener: None, ..cluster.setup(last, &[]) });
    wait_for_voters(&cluster, 1);
}
