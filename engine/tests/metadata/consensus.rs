//! Three metadata nodes form a Raft group and stay consistent across stops and restarts.

use std::net::TcpListener;

use walrus_common::types::{Epoch, NodeId, SegmentUid};
use walrus_metadata::state::{Closing, Command, Outcome, SegmentAt};
use walrus_raft::Metadata;
use walrus_testkit::{WAIT_TIMEOUT, eventually};

use crate::support::{MetadataCluster, create, propose, voters};

#[test]
fn a_topic_created_on_any_node_is_the_same_on_all() {
    let cluster = MetadataCluster::start(3);
    for (node_id, node) in &cluster.nodes {
        let name = format!("t{node_id}");
        assert!(matches!(propose(node, &create(&name)), Outcome::Created(_)));
        assert!(node.view(|state| state.topics.contains_key(&name)), "the proposing node has applied the command");
    }
    let state = cluster.state();
    assert_eq!(state.partitions.len(), 3);
    for topic in state.partitions.values() {
        let segment = topic.last();
        assert_eq!((segment.replicas.len(), segment.write_quorum), (3, 2));
        assert_eq!(segment.leader_incarnation, cluster.nodes[&segment.leader].incarnation_id());
    }
}

#[test]
fn a_voter_skips_the_election_timeout_when_the_leader_process_has_died() {
    let mut cluster = MetadataCluster::start(3);
    cluster.nodes.values().for_each(Metadata::stop_election_timer);
    let lost = cluster.leader();
    cluster.stop_node(lost);
    let other = |node: &Metadata| node.leader().is_some_and(|leader| leader != lost);
    eventually("another node leads", || cluster.nodes.values().any(other));
}

#[test]
fn the_cluster_survives_the_loss_of_its_leader_which_then_rejoins() {
    let mut cluster = MetadataCluster::start(3);
    propose(&cluster.nodes[&NodeId(1)], &create("before"));
    let lost = cluster.leader();
    cluster.stop_node(lost);
    let survivor = cluster.nodes.keys().next().copied().expect("two are left");
    propose(&cluster.nodes[&survivor], &create("without"));
    cluster.start_node(lost, &[]);
    propose(&cluster.nodes[&lost], &create("after"));
    assert_eq!(cluster.state().topics.keys().collect::<Vec<_>>(), ["after", "before", "without"]);
}

#[test]
fn the_state_survives_a_full_restart_with_new_addresses() {
    let mut cluster = MetadataCluster::start(3);
    propose(&cluster.nodes[&NodeId(2)], &create("t"));
    let before = cluster.state();
    for node_id in (1..=3).map(NodeId) {
        cluster.stop_node(node_id);
    }
    // Only `--join` lets the nodes find each other, because all stored addresses are stale.
    cluster.start_node(NodeId(1), &[]);
    cluster.start_node(NodeId(2), &[NodeId(1)]);
    cluster.start_node(NodeId(3), &[NodeId(1)]);
    propose(&cluster.nodes[&NodeId(3)], &create("u"));
    let after = cluster.state();
    assert_eq!(after.named("t").id, before.named("t").id);
    assert!(after.topics.contains_key("u"));
    eventually("the new addresses are registered", || {
        let state = cluster.state();
        state.nodes.iter().all(|(node_id, node)| node.peer_address == cluster.addresses[node_id])
    });
}

/// Neither the leader nor the last node knows the other's address, and a pre-vote cannot depose the leader.
#[test]
fn after_a_full_restart_with_new_addresses_a_node_finds_the_leader_through_a_follower() {
    let mut cluster = MetadataCluster::start(3);
    cluster.state();
    for node_id in (1..=3).map(NodeId) {
        cluster.stop_node(node_id);
    }
    cluster.start_node(NodeId(1), &[]);
    cluster.start_node(NodeId(2), &[NodeId(1)]);
    propose(&cluster.nodes[&NodeId(1)], &create("t"));
    let follower = if cluster.leader() == NodeId(1) { NodeId(2) } else { NodeId(1) };
    cluster.start_node(NodeId(3), &[follower]);
    eventually("the last node has a lease", || cluster.nodes[&NodeId(3)].lease().is_valid());
}

/// Otherwise it would be assigned partitions that no other node can reach.
#[test]
fn a_node_that_restarts_with_an_unreachable_address_gets_no_lease() {
    let mut cluster = MetadataCluster::start(3);
    let lost = if cluster.leader() == NodeId(3) { NodeId(2) } else { NodeId(3) };
    let before = cluster.addresses[&lost].clone();
    cluster.stop_node(lost);
    let elsewhere = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let mut setup = cluster.setup_at(lost, &[NodeId(1)], &before);
    setup.peer_address = elsewhere.local_addr().expect("the listener is bound").to_string();
    let (called, calls) = std::sync::mpsc::channel();
    // The listener at the advertised address is not a Walrus node.
    std::thread::spawn(move || elsewhere.incoming().try_for_each(|_| called.send(())));
    cluster.start_with(setup);
    let node = cluster.nodes[&lost].clone();
    eventually("the node learns the leader", || node.leader().is_some());
    // The others connect ten times per second, among other reasons to verify the registration.
    (0..20).for_each(|_| calls.recv_timeout(WAIT_TIMEOUT).expect("the other nodes try to connect"));
    assert!(!node.lease().is_valid());
    let registered =
        |cluster: &MetadataCluster| cluster.nodes[&NodeId(1)].view(|state| state.nodes[&lost].peer_address.clone());
    assert_eq!(registered(&cluster), before);
    cluster.stop_node(lost);
    cluster.start_node(lost, &[NodeId(1)]);
    eventually("the node registers its new address", || registered(&cluster) == cluster.addresses[&lost]);
}

#[test]
fn without_a_majority_nothing_is_committed() {
    let mut cluster = MetadataCluster::start(3);
    let kept = cluster.leader();
    for node_id in (1..=3).map(NodeId) {
        if node_id != kept {
            cluster.stop_node(node_id);
        }
    }
    let node = &cluster.nodes[&kept];
    assert!(node.propose_blocking(create("t")).is_err());
    eventually("the lease expires", || !node.lease().is_valid());
}

#[test]
fn a_single_node_is_ready_at_once_and_keeps_its_state() {
    let mut cluster = MetadataCluster::start(1);
    propose(&cluster.nodes[&NodeId(1)], &create("t"));
    cluster.stop_node(NodeId(1));
    cluster.start_node(NodeId(1), &[]);
    let node = &cluster.nodes[&NodeId(1)];
    eventually("the topic is there", || node.view(|state| state.topics.contains_key("t")));
    eventually("the node is a voter", || voters(node) == [1]);
}

#[test]
fn a_leaving_node_is_removed_once_it_holds_no_replica() {
    let mut cluster = MetadataCluster::start(3);
    let node = cluster.nodes[&NodeId(1)].clone();
    let Outcome::Created(partition_id) = propose(&node, &create("t")) else { panic!("the name is new") };
    let leave = Command::LeaveNode { node_id: NodeId(3), generation: 0, lost: false };
    assert_eq!(propose(&node, &leave), Outcome::Applied(vec![true]));
    assert!(node.view(|state| state.nodes.contains_key(&NodeId(3))), "its replica of the open segment is still needed");
    let closing = Closing::new(SegmentAt { uid: SegmentUid { partition_id, number: 1 }, epoch: Epoch(1) }, 10, 100);
    propose(&node, &Command::SealAndOpen { closings: vec![closing], at_ms: 2 });
    let uid = SegmentUid { partition_id, number: 1 };
    let from = node.view(|state| state.named("t").segments[0].replicas.clone());
    let to = from.iter().filter(|replica| replica.node_id != NodeId(3)).cloned().collect();
    propose(&node, &Command::SetReplicas { incarnation_id: node.incarnation_id(), uid, from, to });
    eventually("node 3 is removed", || {
        voters(&node) == [1, 2] && node.view(|state| !state.nodes.contains_key(&NodeId(3)))
    });
    assert!(node.view(|state| !state.holds_segments(NodeId(3))));
    // The node id can be reused with an empty directory. The node then gets a new Raft id.
    cluster.stop_node(NodeId(3));
    cluster.wipe(NodeId(3));
    cluster.start_node(NodeId(3), &[NodeId(1)]);
    eventually("the node is a voter", || voters(&node) == [1, 2, 65_539]);
}
