//! Tests of `walrus_lifecycle::reconciler`.

use std::sync::mpsc;

use walrus_client::protocol::status::{ProblemKind, RequestKind, problems};
use walrus_common::types::TopicSettings;
use walrus_partitions::rollover::hand_over_to;

use crate::nodes::{Running, eventually};

/// The size of Tokio's pool for blocking work.
const BLOCKING_THREADS: usize = 512;

/// Takes every blocking thread until the result is dropped. The next pass then hangs before it changes anything, as it
/// can on a stalled disk.
fn stall_reconciler(node: &Running) -> Vec<mpsc::Sender<()>> {
    node.runtime.block_on(node.log().wait_reconciled());
    let occupy_thread = |_| {
        let (release, released) = mpsc::channel();
        node.runtime.spawn_blocking(move || released.recv());
        release
    };
    (0..BLOCKING_THREADS).map(occupy_thread).collect()
}

#[test]
fn a_takeover_that_waits_for_the_disk_counts_as_a_failing_write() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("temp dir"));
    let mut nodes = Running::start_cluster(&[dirs[0].path(), dirs[1].path()]);
    nodes[0].client().register("t", TopicSettings::default()).expect("is registered");
    nodes[0].client().put("t", b"opens the segment").expect("is stored");
    let partition = |node: &Running| eventually("the node knows the topic", || node.log().partitions().get("t"));
    nodes.sort_by_key(|node| partition(node).is_led_here());
    let [successor, leader] = &nodes[..] else { unreachable!() };

    let _stall = stall_reconciler(successor);
    leader.runtime.block_on(hand_over_to(leader.log(), vec![(partition(leader), successor.context().config.node_id)]));

    let id = partition(successor).id;
    eventually("the successor records the failure", || {
        successor.log().failures().partitions(RequestKind::Write).contains(&id).then_some(())
    });
}

#[test]
fn forwarding_to_a_former_leader_is_a_problem_while_the_node_has_a_lease() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
    let mut nodes = Running::start_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    nodes[0].client().register("t", TopicSettings::default()).expect("is registered");
    nodes[0].client().put("t", b"opens the segment").expect("is stored");
    let partition = |node: &Running| eventually("the node knows the topic", || node.log().partitions().get("t"));
    nodes.sort_by_key(|node| partition(node).is_led_here());
    let [successor, bystander, leader] = &nodes[..] else { unreachable!() };

    let _stall = stall_reconciler(bystander);
    leader.runtime.block_on(hand_over_to(leader.log(), vec![(partition(leader), successor.context().config.node_id)]));

    let mut client = successor.client();
    eventually("the status reports the failure", || {
        let report = serde_json::from_str(client.cluster_status().ok()?).expect("a cluster report");
        problems(&report).into_iter().find(|problem| problem.kind == ProblemKind::WritesFailing)
    });

    // Its clients now move on to the other nodes, which serve the partition.
    bystander.context().lease.revoke();
    eventually("the failure ends", || {
        bystander.log().failures().partitions(RequestKind::Write).is_empty().then_some(())
    });
}
