//! A node's disk stalls: its I/O blocks without an error while its network keeps working. Its partitions fail over, and
//! it recovers once the disk resumes.

use walrus_faults::{DiskSize, DiskStall, Machine, or_skip};
use walrus_testkit::cluster::Cluster;

use crate::support::under_load::UnderLoad;

const DISK: DiskSize = DiskSize::bytes(1 << 30);

#[test]
#[ignore = "long: stalls the disk of every node in turn"]
fn writes_continue_while_each_disk_stalls_with_page_cache_durability() {
    stall_every_disk_in_turn("durability=page-cache");
}

#[test]
#[ignore = "long: stalls the disk of every node in turn"]
fn writes_continue_while_each_disk_stalls_with_synced_durability() {
    stall_every_disk_in_turn("durability=synced");
}

fn stall_every_disk_in_turn(durability: &str) {
    let mut cluster = Cluster::prepare_here(3, &[]);
    let machine = |id| {
        let disk = cluster.node(id).data_dir();
        std::fs::create_dir_all(&disk).expect("the mount point is created");
        or_skip(Machine::start(&disk, DISK))
    };
    let Some(machines) = cluster.ids().into_iter().map(machine).collect::<Option<Vec<Machine>>>() else { return };
    cluster.start_all_fresh();
    let mut under_load = UnderLoad::start(cluster, &[durability, "segment_entries=20000"]);
    for turn in 0..6 {
        let victim = turn % 3;
        // The first three rounds stall the device, so the page cache still accepts writes. The others freeze the file
        // system, which blocks every write.
        let stall = if turn < 3 { machines[victim].stall() } else { DiskStall::start(machines[victim].disk()) };
        let stall = stall.expect("the disk stalls");
        under_load.wait_for_progress_without(victim as u64 + 1);
        drop(stall);
        under_load.wait_for_recovery();
    }
    under_load.verify();
}
