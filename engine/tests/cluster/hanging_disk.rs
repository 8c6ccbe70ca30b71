//! The disk of a node hangs: no error comes, and the node still talks. The others take over what it leads,
//! and it comes back once the disk answers.

use walrus_faults::{DiskSize, Hang, Machine, or_skip};

use crate::support::cluster::Cluster;
use crate::support::under_load::UnderLoad;

const DISK: DiskSize = DiskSize::bytes(1 << 30);

#[test]
#[ignore = "long: the disk of every node hangs in turn"]
fn every_disk_hangs_in_turn_in_the_page_cache_tier() {
    every_disk_hangs_in_turn("tier=page-cache");
}

#[test]
#[ignore = "long: the disk of every node hangs in turn"]
fn every_disk_hangs_in_turn_in_the_synced_tier() {
    every_disk_hangs_in_turn("tier=synced");
}

fn every_disk_hangs_in_turn(durability: &str) {
    let mut cluster = Cluster::prepare_here(3, &[]);
    let machine = |id| {
        let disk = cluster.node(id).data_dir();
        std::fs::create_dir_all(&disk).expect("a place to mount");
        or_skip(Machine::start(&disk, DISK))
    };
    let Some(machines) = cluster.ids().into_iter().map(machine).collect::<Option<Vec<Machine>>>() else { return };
    cluster.start_all_fresh();
    let mut under_load = UnderLoad::start(cluster, &[durability, "segment_entries=20000"]);
    for turn in 0..6 {
        let victim = turn % 3;
        // First the device: the page cache still takes writes. Then the file system: nothing does.
        let hang = if turn < 3 { machines[victim].hang() } else { Hang::start(machines[victim].disk()) };
        let hang = hang.expect("it hangs");
        under_load.flows_without(victim as u64 + 1);
        drop(hang);
        under_load.recovers();
    }
    under_load.judge();
}
