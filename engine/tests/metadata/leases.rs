//! The segments of a failed node are reassigned, but only after its lease has expired.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use walrus_common::causes::RecoveryCause;
use walrus_common::types::{Epoch, NodeId, SegmentUid};
use walrus_metadata::state::{Command, Outcome, Phase, SegmentAt, SegmentInfo, State};
use walrus_raft::{Metadata, Timeouts};
use walrus_testkit::eventually;

use crate::support::{MetadataCluster, create, propose, voters};

/// Waits until `node` has applied the topic's creation and returns its last segment.
fn last(node: &Metadata, topic: &str) -> SegmentInfo {
    let mut found = None;
    eventually("the node has applied the topic", || {
        found = node.view(|state| state.partition(topic, 0).map(|topic| topic.last().clone()));
        found.is_some()
    });
    found.expect("was found")
}

/// Creates topics until `leader` leads one, and returns that topic's name.
fn topic_led_by(cluster: &MetadataCluster, leader: NodeId) -> String {
    let node = &cluster.nodes[&leader];
    for n in 0..100 {
        let name = format!("led by {leader} {n}");
        propose(node, &create(&name));
        if last(node, &name).leader == leader {
            return name;
        }
    }
    panic!("no topic went to node {leader}");
}

/// Stops a node and waits until another node starts recovering its segment.
fn stop_and_wait_for_recovery(cluster: &mut MetadataCluster, lost: NodeId) {
    let topic = topic_led_by(cluster, lost);
    let lease = cluster.nodes[&lost].lease();
    assert!(lease.is_valid());
    let watcher = if lost == NodeId(1) { NodeId(2) } else { NodeId(1) };
    cluster.stop_node(lost);
    let node = &cluster.nodes[&watcher];
    eventually("the segment is being recovered", || {
        let Phase::Sealing { recoverer, recoverer_incarnation } = last(node, &topic).phase else { return false };
        assert!(!lease.is_valid(), "the segment was reassigned before the lease expired");
        assert_ne!(recoverer, lost);
        assert_eq!(recoverer_incarnation, cluster.nodes[&recoverer].incarnation_id());
        true
    });
}

#[test]
fn the_segments_of_a_failed_node_are_recovered_after_its_lease_expires() {
    let mut cluster = MetadataCluster::start(3);
    let lost = if cluster.leader() == NodeId(3) { NodeId(2) } else { NodeId(3) };
    stop_and_wait_for_recovery(&mut cluster, lost);
}

#[test]
fn the_segments_of_a_failed_raft_leader_are_recovered_after_its_lease_expires() {
    let mut cluster = MetadataCluster::start(3);
    let lost = cluster.leader();
    stop_and_wait_for_recovery(&mut cluster, lost);
}

/// Only node 1 has the longer setting, so its successor as Raft leader can know it only from the metadata.
#[test]
fn a_new_raft_leader_outwaits_a_longer_lease_than_its_own_and_then_lowers_the_limit() {
    let long = Duration::from_millis(3_100);
    let mut cluster = MetadataCluster::start_with_timeouts(1, Timeouts { lease: long, ..Timeouts::default() });
    cluster.timeouts = Timeouts::default();
    for node_id in [2, 3].map(NodeId) {
        cluster.start_node(node_id, &[NodeId(1)]);
    }
    eventually("all nodes vote", || cluster.nodes.values().all(|node| voters(node).len() == 3));
    eventually("the lease is long", || cluster.nodes[&NodeId(1)].lease().remaining_ms() > 2_500);
    stop_and_wait_for_recovery(&mut cluster, NodeId(1));
    eventually("the limit falls", || cluster.nodes[&NodeId(2)].view(State::lease_limit) < long);
}

#[test]
fn the_segments_of_a_previous_incarnation_are_recovered_at_once() {
    let mut cluster = MetadataCluster::start(3);
    let back = if cluster.leader() == NodeId(3) { NodeId(2) } else { NodeId(3) };
    let topic = topic_led_by(&cluster, back);
    let old_incarnation = cluster.nodes[&back].incarnation_id();
    cluster.stop_node(back);
    cluster.start_node(back, &[]);
    eventually("the segment is being recovered", || {
        let segment = last(&cluster.nodes[&back], &topic);
        assert_eq!(segment.leader_incarnation, old_incarnation);
        matches!(segment.phase, Phase::Sealing { .. })
    });
}

#[test]
fn a_failed_recoverer_is_replaced() {
    let mut cluster = MetadataCluster::start(3);
    let (leader, lost) = (cluster.leader(), if cluster.leader() == NodeId(3) { NodeId(2) } else { NodeId(3) });
    let node = cluster.nodes[&leader].clone();
    // Find a segment whose recoverer is the node that we are going to stop.
    let mut found = None;
    for n in 0..200 {
        let topic = format!("t{n}");
        let Outcome::Created(partition_id) = propose(&node, &create(&topic)) else { panic!("the name is new") };
        let at = SegmentAt { uid: SegmentUid { partition_id, number: 1 }, epoch: Epoch(1) };
        propose(
            &node,
            &Command::BeginSeal { segments: vec![at], recoverers: Vec::new(), cause: RecoveryCause::Unknown },
        );
        if matches!(last(&node, &topic).phase, Phase::Sealing { recoverer, .. } if recoverer == lost) {
            found = Some(topic);
            break;
        }
    }
    let topic = found.expect("some segment is recovered by it");
    cluster.stop_node(lost);
    eventually("another node recovers the segment in a newer epoch", || {
        let segment = last(&node, &topic);
        matches!(segment.phase, Phase::Sealing { recoverer, .. } if recoverer != lost) && segment.epoch == Epoch(3)
    });
}

#[test]
fn no_lease_expires_during_a_raft_leadership_transfer() {
    // An ordinary election would outlast these leases, while a transfer fits into them even on a starved machine.
    let timeouts = Timeouts { lease: Duration::from_secs(4), election: Duration::from_secs(10) };
    let mut cluster = MetadataCluster::start_with_timeouts(3, timeouts);
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    for _ in 0..3 {
        let leader = cluster.leader();
        eventually("all have long leases", || cluster.nodes.values().all(|node| node.lease().remaining_ms() > 3_000));
        let others: Vec<Metadata> =
            cluster.nodes.iter().filter(|(node_id, _)| **node_id != leader).map(|(_, node)| node.clone()).collect();
        let done = AtomicBool::new(false);
        let watched = std::thread::scope(|scope| {
            let watcher = scope.spawn(|| {
                let mut shortest_ms = u64::MAX;
                while !done.load(Ordering::Relaxed) {
                    shortest_ms = others.iter().map(|node| node.lease().remaining_ms()).fold(shortest_ms, u64::min);
                    std::thread::sleep(Duration::from_millis(1));
                }
                shortest_ms
            });
            runtime.block_on(cluster.nodes[&leader].transfer_leadership());
            cluster.stop_node(leader);
            propose(&others[0], &create(&format!("after {leader}")));
            done.store(true, Ordering::Relaxed);
            watcher.join().expect("no panic")
        });
        println!("the shortest lease while node {leader} transferred leadership had {watched} ms left");
        assert!(watched > 0, "a lease expired");
        assert_ne!(others[0].leader(), Some(leader));
        cluster.start_node(leader, &[]);
    }
}

#[test]
fn a_live_node_keeps_its_segments_when_the_raft_leader_changes() {
    let mut cluster = MetadataCluster::start(3);
    let lost = cluster.leader();
    let kept = if lost == NodeId(3) { NodeId(2) } else { NodeId(3) };
    let topic = topic_led_by(&cluster, kept);
    let lost_topic = topic_led_by(&cluster, lost);
    cluster.stop_node(lost);
    // If the live node's segment were wrongly reassigned, it would happen no later than the failed node's.
    eventually("the failed node's segment is being recovered", || {
        matches!(last(&cluster.nodes[&kept], &lost_topic).phase, Phase::Sealing { .. })
    });
    assert_eq!(last(&cluster.nodes[&kept], &topic).phase, Phase::Open);
    assert!(cluster.nodes[&kept].lease().is_valid());
}

/// Each request makes the leader send heartbeats. If a heartbeat caused a request, an idle cluster would never rest.
#[test]
fn a_heartbeat_does_not_make_a_follower_renew_its_lease() {
    let timeouts = Timeouts { lease: Duration::from_secs(8), ..Timeouts::default() };
    let cluster = MetadataCluster::start_with_timeouts(3, timeouts);
    let follower = if cluster.leader() == NodeId(3) { NodeId(2) } else { NodeId(3) };
    let lease = cluster.nodes[&follower].lease();
    eventually("the follower has a new lease", || lease.remaining_ms() > 7_500);
    eventually("the lease ages until its renewal is due", || lease.remaining_ms() < 6_500);
}
