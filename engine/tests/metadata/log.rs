//! The Raft log under load: group commit, snapshots, purges, and nodes that need a snapshot.

use std::sync::Arc;
use std::time::Instant;

use walrus_common::types::{NodeId, PartitionId};
use walrus_faults::{SmallDisk, or_skip};
use walrus_metadata::state::{Command, Outcome};
use walrus_raft::{Metadata, MetadataError, Setup};
use walrus_testkit::{WAIT_TIMEOUT, eventually};

use crate::support::{MetadataCluster, create, propose, voters};

/// Returns a large, incompressible command that has no effect.
fn large_noop() -> Command {
    let name = (1..6_250_u64).map(|n| format!("{:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect();
    Command::DeleteTopic { name, id: PartitionId(0) }
}

fn purged(cluster: &MetadataCluster, node_id: NodeId) -> u64 {
    cluster.nodes[&node_id].raft_metrics().purged.map_or(0, |id| id.index)
}

#[test]
fn the_log_is_purged_and_a_node_that_missed_it_gets_a_snapshot() {
    let mut cluster = MetadataCluster::start(3);
    propose(&cluster.nodes[&NodeId(1)], &create("before"));
    cluster.stop_node(NodeId(3));
    let behind = cluster.nodes[&NodeId(1)].applied().borrow().to_owned();
    for _ in 0..60 {
        propose(&cluster.nodes[&NodeId(1)], &large_noop());
    }
    propose(&cluster.nodes[&NodeId(1)], &create("after"));
    eventually("nodes 1 and 2 have purged entries that node 3 lacks", || {
        purged(&cluster, NodeId(1)) > behind && purged(&cluster, NodeId(2)) > behind
    });
    for node_id in [1, 2].map(NodeId) {
        let length = std::fs::metadata(cluster.dir(node_id).join("log")).expect("the file exists").len();
        assert!(length < 9 << 20, "the file of node {node_id} has {length} bytes");
    }
    cluster.start_node(NodeId(3), &[]);
    let state = cluster.state();
    assert!(state.topics.contains_key("before") && state.topics.contains_key("after"));
    // The installed snapshot survives a restart.
    cluster.stop_node(NodeId(3));
    cluster.start_node(NodeId(3), &[]);
    assert!(cluster.nodes[&NodeId(3)].view(|state| state.topics.contains_key("before")));
    // A wiped node also catches up from a snapshot.
    cluster.hand_over_to(NodeId(1));
    cluster.stop_node(NodeId(2));
    cluster.wipe(NodeId(2));
    cluster.start_node(NodeId(2), &[NodeId(1)]);
    eventually("the node is a voter again", || voters(&cluster.nodes[&NodeId(1)]) == [1, 3, 65_538]);
    assert_eq!(cluster.state().partitions.len(), 2);
}

/// Creates a topic, retrying until the outcome is known. On a busy machine leases may expire, or the Raft leader may
/// change before it responds, in which case the retry finds that the topic exists.
async fn create_with_retries(node: &Metadata, name: &str) -> Result<PartitionId, MetadataError> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match node.propose(create(name)).await {
            Ok(Outcome::Created(id) | Outcome::Exists(id)) => return Ok(id),
            Ok(outcome) => panic!("{name}: {outcome:?}"),
            Err(MetadataError::NoLeader | MetadataError::TooFewNodes { .. } | MetadataError::Unknown)
                if Instant::now() < deadline => {}
            Err(error) => return Err(error),
        }
    }
}

#[test]
fn a_node_with_a_full_disk_still_purges_its_log_and_restarts() {
    let mut cluster = MetadataCluster::start(1);
    let mount_point = tempfile::tempdir().expect("temp dir");
    let Some(disk) = or_skip(SmallDisk::mount(mount_point.path(), 48 << 20, 1000)) else { return };
    let on_it = |cluster: &MetadataCluster, join| Setup {
        dir: mount_point.path().join("metadata"),
        ..cluster.setup(NodeId(2), join)
    };
    cluster.start_with(on_it(&cluster, &[NodeId(1)]));
    eventually("both vote", || voters(&cluster.nodes[&NodeId(1)]) == [1, 2]);
    disk.fill(usize::MAX).expect("the disk is filled");
    for _ in 0..60 {
        propose(&cluster.nodes[&NodeId(1)], &large_noop());
    }
    let purged_once = purged(&cluster, NodeId(2));
    assert!(purged_once > 0, "the log must be purged even on a full disk");
    cluster.stop_node(NodeId(2));
    cluster.start_with(on_it(&cluster, &[]));
    propose(&cluster.nodes[&NodeId(2)], &create("after"));
    // Stop the node and unmount the disk before the mount point is removed.
    cluster.stop_node(NodeId(2));
    drop(disk);
}

#[test]
fn concurrent_proposals_share_log_entries_and_each_gets_its_own_outcome() {
    let cluster = MetadataCluster::start(3);
    let before = *cluster.nodes[&NodeId(1)].applied().borrow();
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let (each, nodes) = (200, Arc::new(cluster.nodes.clone()));
    let mut all_leased = true;
    runtime.block_on(async {
        let mut tasks = tokio::task::JoinSet::new();
        for n in 0..each {
            for node_id in (1..=3).map(NodeId) {
                let nodes = Arc::clone(&nodes);
                tasks.spawn(async move {
                    let name = format!("{node_id}.{n}");
                    let id = create_with_retries(&nodes[&node_id], &name).await.expect("a quorum is there");
                    (name, id)
                });
            }
        }
        while let Some(task) = tasks.join_next().await {
            all_leased &= nodes.values().all(|node| node.lease().is_valid());
            let (name, id) = task.expect("no panic");
            assert_eq!(nodes[&NodeId(1)].view(|state| state.topics.get(&name).map(|topic| topic.id)).unwrap_or(id), id);
        }
    });
    let state = cluster.state();
    assert_eq!(state.partitions.len(), 3 * each);
    let entries = *cluster.nodes[&NodeId(1)].applied().borrow() - before;
    assert!(entries < 3 * each as u64 / 2, "{entries} entries for {} commands", 3 * each);
    let mut led = std::collections::BTreeMap::new();
    for topic in state.partitions.values() {
        *led.entry(topic.last().leader).or_insert(0) += 1;
    }
    // A node without a lease is assigned no partitions, so balance is expected only if no lease expired.
    assert!(!all_leased || led.values().all(|count| *count > each / 2), "leaders are spread: {led:?}");
}

#[test]
fn after_catching_up_a_node_sees_every_acknowledged_command() {
    let cluster = MetadataCluster::start(3);
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    for n in 0..50 {
        let name = format!("t{n}");
        propose(&cluster.nodes[&NodeId(n % 3 + 1)], &create(&name));
        let node = &cluster.nodes[&NodeId((n + 1) % 3 + 1)];
        runtime.block_on(node.catch_up()).expect("there is a leader");
        assert!(node.view(|state| state.topics.contains_key(&name)), "{name}");
    }
}
