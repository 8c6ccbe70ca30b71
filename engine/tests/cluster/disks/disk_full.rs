//! One node's disk is full. The others continue, and the node catches up once there is space.

use walrus_faults::{SmallDisk, or_skip};
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;

use crate::support::under_load::UnderLoad;

/// The node with the small disk.
const SMALL: u64 = 3;
/// Enough rollovers during the fault for leadership to rotate to every node.
const SEGMENTS: u64 = 12;

/// Starts a cluster under load and fills the disk of node [`SMALL`].
fn with_a_full_disk() -> Option<(UnderLoad, SmallDisk)> {
    let mut cluster = Cluster::prepare_here(3, &[]);
    std::fs::create_dir_all(cluster.node(SMALL).data_dir()).expect("the mount point is created");
    let disk = or_skip(SmallDisk::mount(&cluster.node(SMALL).data_dir(), 48 << 20, 10_000))?;
    cluster.start_all_fresh();
    let under_load = UnderLoad::start(cluster, &["segment_entries=1000"]);
    disk.fill(usize::MAX).expect("the disk is filled");
    Some((under_load, disk))
}

#[test]
fn a_node_with_a_full_disk_blocks_no_writes() {
    let Some((mut under_load, disk)) = with_a_full_disk() else { return };
    (0..SEGMENTS).for_each(|_| under_load.wait_for_progress());
    disk.make_space().expect("space is freed");
    under_load.wait_for_recovery();
    eventually("every segment has three replicas", || {
        let counted = |id: u64| Some(under_load.cluster.node(id).under_replicated()? == 0);
        under_load.cluster.ids().into_iter().all(|id| counted(id) == Some(true)).then_some(())
    });
    under_load.verify();
}

#[test]
fn a_node_with_a_full_disk_can_be_decommissioned() {
    let Some((mut under_load, _disk)) = with_a_full_disk() else { return };
    under_load.wait_for_progress();
    under_load.cluster.decommission(SMALL);
    under_load.wait_for_progress();
    under_load.verify();
}
