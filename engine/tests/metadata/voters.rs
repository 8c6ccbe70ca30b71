//! Clusters in which some nodes do not vote.

use walrus_common::types::NodeId;
use walrus_metadata::state::Command;
use walrus_raft::{Metadata, voter_seats};
use walrus_testkit::eventually;

use crate::support::{MetadataCluster, create, propose, voters};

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
