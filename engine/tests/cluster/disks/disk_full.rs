//! One node's disk is full. The others continue, and the node catches up once there is space.

use std::process::Command;

use walrus_faults::{FileSystem, SmallDisk, or_skip};
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::text::RawClient;
use walrus_testkit::timing::FAILOVER;

use crate::support::under_load::UnderLoad;

/// The node with the small disk.
const SMALL: u64 = 3;
/// Enough rollovers during the fault for leadership to rotate to every node.
const SEGMENTS: u64 = 12;

/// Starts a cluster under load and fills the disk of node [`SMALL`].
fn with_a_full_disk() -> Option<(UnderLoad, SmallDisk)> {
    let mut cluster = Cluster::prepare_here(3, &[FAILOVER]);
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

/// After a copy with reflinks, each write to the metadata log needs new space. A supervisor keeps starting the node
/// while space comes free, block by block. Each start must exit or get past its first metadata write.
fn a_node_whose_metadata_log_cannot_be_written_exits(kind: FileSystem) {
    const CRUMBS: usize = 80;
    let mut cluster = Cluster::prepare_here(1, &[FAILOVER]);
    let node = cluster.node_mut(1);
    let dir = node.data_dir();
    std::fs::create_dir_all(&dir).expect("the mount point is created");
    let Some(disk) = or_skip(SmallDisk::format(&dir, kind, 320 << 20)) else { return };
    let shell = |line: &str| {
        assert!(Command::new("sh").args(["-c", line]).current_dir(&dir).status().expect("sh runs").success());
    };

    node.start(&[]);
    node.wait_ready();
    let address = node.client_address().parse().expect("an address");
    assert_eq!(["REGISTER t", "PUT t x"].map(|request| RawClient::connect(address).call(request)), ["OK", "OK"]);
    node.stop();

    shell("mkdir .copy && cp -r --reflink=always * .copy");
    shell(&format!("for n in $(seq {CRUMBS}); do head -c 4096 /dev/zero > .copy/crumb$n; done; sync -f ."));
    for _ in 0..3 {
        // A commit of the file system returns what it had set aside for the earlier writes.
        disk.fill(usize::MAX).expect("the disk is filled");
        shell("sync -f .");
    }

    let mut last_start = 0;
    for crumb in 1..=CRUMBS {
        last_start = node.log().len();
        node.start(&[]);
        let keeps_running = eventually("the node exits or goes on", || {
            let is_ready = node.admin_get("/readyz").is_some_and(|(status, _)| status == 200);
            // The recovery of its segment follows that write, and may have to wait for more space.
            let goes_on = is_ready || node.log().contains("failed to fence");
            node.try_wait().map(|_| false).or(goes_on.then_some(true))
        });
        if keeps_running {
            break;
        }
        shell(&format!("rm .copy/crumb{crumb} && sync -f ."));
    }
    // Depending on where the blocks run out, the write that fails is one of the start itself, or the first after it.
    let has_failed =
        ["metadata/log: No space left", "free space on that disk"].iter().any(|it| node.log().contains(it));
    assert!(has_failed, "the log has never failed: {}", node.log_tail());

    disk.make_space().expect("space is freed");
    shell("sync -f .");
    let warnings = node.log()[last_start..].matches("failed to fence").count();
    assert!(warnings <= 1, "a recovery has warned {warnings} times");
    if !node.is_running() {
        node.start(&[]);
    }
    node.wait_ready();
    assert_eq!(RawClient::connect(address).fetch_all("t", 0), [(0, b"x".to_vec())]);
}

#[test]
#[ignore = "needs btrfs-progs"]
fn a_node_exits_if_its_shared_metadata_log_has_no_space_on_btrfs() {
    a_node_whose_metadata_log_cannot_be_written_exits(FileSystem::Btrfs);
}

#[test]
#[ignore = "needs xfsprogs"]
fn a_node_exits_if_its_shared_metadata_log_has_no_space_on_xfs() {
    a_node_whose_metadata_log_cannot_be_written_exits(FileSystem::Xfs);
}
