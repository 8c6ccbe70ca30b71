//! One node of three cannot write snapshots because its disk is full. The majority must keep committing.

use tempfile::TempDir;
use walrus_common::types::{NodeId, PartitionId};
use walrus_faults::{SmallDisk, or_skip};
use walrus_metadata::state::{Command, State};
use walrus_raft::Setup;
use walrus_testkit::eventually;

use crate::support::{MetadataCluster, create, voters};

/// Size of a topic name. Each topic adds about this much to the log and to the snapshot.
const NAME_BYTES: usize = 40_000;
/// Enough topics to outgrow the 1 MiB that is reserved for a snapshot.
const TOPICS: u64 = 45;
/// Enough further entries to fill a log that is never purged.
const FILLER_ENTRIES: u64 = 75;

/// Returns a name that does not compress.
fn random_name(seed: u64) -> String {
    let word = |n: u64| {
        let mixed = (seed << 32 | n).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        format!("{:016x}", (mixed ^ mixed >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9))
    };
    (1..=(NAME_BYTES / 16) as u64).map(word).collect()
}

/// Starts three nodes. Node 1 is the Raft leader, and node `small` keeps its metadata on the returned disk.
fn start(small: NodeId, mount_point: &TempDir) -> Option<(MetadataCluster, SmallDisk)> {
    let disk = or_skip(SmallDisk::mount(mount_point.path(), 48 << 20, 1000))?;
    let dir = mount_point.path().join("metadata");
    let mut cluster = MetadataCluster::start(1);
    if small == NodeId(1) {
        cluster.stop_node(NodeId(1));
        std::fs::create_dir(&dir).expect("the disk has space");
        for file in std::fs::read_dir(cluster.dir(NodeId(1))).expect("node 1 has a directory") {
            let file = file.expect("a directory entry");
            std::fs::copy(file.path(), dir.join(file.file_name())).expect("the disk has space");
        }
        cluster.start_with(Setup { dir: dir.clone(), ..cluster.setup(NodeId(1), &[]) });
    }
    for node_id in [2, 3].map(NodeId) {
        let setup = cluster.setup(node_id, &[NodeId(1)]);
        cluster.start_with(if node_id == small { Setup { dir: dir.clone(), ..setup } } else { setup });
    }
    eventually("all nodes vote", || cluster.nodes.values().all(|node| voters(node).len() == 3));
    Some((cluster, disk))
}

fn the_majority_commits_and_the_full_node_catches_up(full: NodeId) {
    let mount_point = tempfile::tempdir().expect("temp dir");
    let Some((cluster, disk)) = start(full, &mount_point) else { return };
    disk.fill(usize::MAX).expect("the disk is filled");

    let commit = |command: Command| {
        eventually("the majority commits", || cluster.nodes[&NodeId(2)].propose_blocking(command.clone()).is_ok());
    };
    (0..TOPICS).for_each(|n| commit(create(&random_name(n))));
    (0..FILLER_ENTRIES)
        .for_each(|n| commit(Command::DeleteTopic { name: random_name(TOPICS + n), id: PartitionId(0) }));
    commit(create("last"));
    let has_last = |state: &State| state.topics.contains_key("last");
    assert!(!cluster.nodes[&full].view(has_last), "the scenario must fill the log of node {full}");

    disk.make_space().expect("space is freed");
    eventually("the full node catches up", || cluster.nodes[&full].view(has_last));
    eventually("the full node has a lease again", || cluster.nodes[&full].lease().is_valid());
    // The nodes stop before the disk is unmounted.
    drop(cluster);
}

#[test]
fn a_follower_that_cannot_write_snapshots_does_not_block_the_majority() {
    the_majority_commits_and_the_full_node_catches_up(NodeId(3));
}

#[test]
fn a_leader_that_cannot_write_snapshots_does_not_block_the_majority() {
    the_majority_commits_and_the_full_node_catches_up(NodeId(1));
}
