//! A node's disk stalls: its I/O blocks without an error while its network keeps working. Its partitions fail over, and
//! it recovers once the disk resumes.

use std::process::Command;
use std::time::Duration;

use walrus_faults::{DiskSize, DiskStall, Machine, ThrottledDisk, or_skip};
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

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
    let mut cluster = Cluster::prepare_here(3, &[FAILOVER]);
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

/// For six seconds none of the node's writes completes, while those of the others take milliseconds.
#[test]
#[ignore = "long: waits for a slow disk"]
fn a_node_whose_disk_works_off_a_long_queue_does_not_give_up() {
    const BUSY: u64 = 3;
    let flags = [FAILOVER, "--flush-interval-ms", "3600000", "--writeback-backlog-bytes", "1000000000"];
    let mut cluster = Cluster::prepare_here(3, &flags);
    // Every node needs a device of its own. On a shared one, the others would report the busy node's writes and those of
    // other tests as their own speed, and could seem to be three times as fast.
    let mut disks = Vec::new();
    for id in cluster.ids() {
        let dir = cluster.node(id).data_dir();
        std::fs::create_dir_all(&dir).expect("the mount point is created");
        let Some(disk) = or_skip(ThrottledDisk::mount(&dir, 1 << 30, 400 << 20)) else { return };
        cluster.node_mut(id).wrapper = disk.command_prefix();
        disks.push(disk);
    }
    let disk = &disks[BUSY as usize - 1];
    cluster.start_all_fresh();
    let topic =
        cluster.register_led_by(&["replicas=1", "rotate=never", "durability=page-cache"], |leader| leader == BUSY);
    // Throttle first, so that the backlog remains even if the kernel starts to write it early.
    disk.set_speed(10 << 20).expect("the disk is throttled");
    let mut client = cluster.client(BUSY);
    (0..60).for_each(|_| client.put(&topic, &vec![7; 1 << 20]).expect("is stored"));

    // The kernel submits the whole backlog, as it does when it reclaims memory, and Raft's writes queue behind that.
    let mut sync = Command::new("sync").arg("--file-system").arg(disk.path()).spawn().expect("sync starts");
    let mut topics = 0;
    let mut was_slow = false;
    eventually("the backlog is written", || {
        topics += 1;
        let _ = cluster.client(1).call_raw(format!("REGISTER other{topics} replicas=1").as_bytes());
        was_slow |= cluster.node(BUSY).admin_get("/status.json").is_some_and(|(_, page)| page.contains("disk_slow"));
        sync.try_wait().expect("sync runs")
    });

    assert!(was_slow, "no write has waited for a second");
    assert!(!cluster.node(BUSY).log().contains("the disk is stalled"));
    // Dropping a disk waits until no process uses it.
    cluster.ids().into_iter().for_each(|id| cluster.node_mut(id).kill());
}

/// No other node could recover that segment, so the partition would be down for as long as the disk is.
#[test]
fn a_stalled_node_hands_over_a_partition_of_which_it_has_the_only_replica() {
    const SLOW: u64 = 3;
    let mut cluster = Cluster::prepare_here(3, &[FAILOVER]);
    std::fs::create_dir_all(cluster.node(SLOW).data_dir()).expect("the mount point is created");
    let Some(machine) = or_skip(Machine::start(&cluster.node(SLOW).data_dir(), DISK)) else { return };
    cluster.start_all_fresh();
    let topic = cluster.register_led_by(&["replicas=1", "rotate=load"], |leader| leader == SLOW);
    cluster.client(1).put(&topic, b"before").expect("is stored");

    let stall = machine.stall().expect("the disk stalls");
    // The node notices the stall when it has to store a Raft entry.
    eventually("a topic is created", || cluster.client(1).call_raw(b"REGISTER other").is_ok());
    eventually("the partition moves", || cluster.leader(1, &topic) != SLOW);
    eventually("it takes records", || cluster.client(1).put(&topic, b"after").is_ok());

    drop(stall);
    eventually("the old record is readable", || {
        let mut client = cluster.client(1);
        client.fetch(&topic, 0, 1, 1 << 20, Duration::ZERO).is_ok_and(|read| read.records.iter().eq([&b"before"[..]]))
    });
}

/// The Raft leader has promised to wait for that lease, which outlasts the timeout of this test.
#[test]
fn a_node_that_stays_stalled_does_not_keep_the_long_lease_of_a_slow_cluster() {
    const SLOW: u64 = 3;
    let mut cluster = Cluster::prepare_here(3, &[FAILOVER]);
    let machine = |id| {
        std::fs::create_dir_all(cluster.node(id).data_dir()).expect("the mount point is created");
        or_skip(Machine::start(&cluster.node(id).data_dir(), DISK))
    };
    let Some(machines) = cluster.ids().into_iter().map(machine).collect::<Option<Vec<Machine>>>() else { return };
    cluster.start_all_fresh();
    let topic = cluster.register_led_by(&["rotate=never"], |leader| leader == SLOW);
    cluster.client(1).put(&topic, b"before").expect("is stored");
    cluster.register("rotating", &["rotate=always", "segment_entries=1"]);

    let mut stalls: Vec<_> = machines.iter().map(|machine| machine.stall().expect("the disk stalls")).collect();
    // The nodes notice the stall when they have to store a Raft entry. Once it has lasted 8 s, they get leases of 64 s.
    let _ = cluster.client(1).call_raw(b"REGISTER other");
    std::thread::sleep(Duration::from_secs(10));
    stalls.drain(..2);

    eventually("the partition moves", || cluster.leader(1, &topic) != SLOW);
    eventually("it takes records", || cluster.client(1).put(&topic, b"after").is_ok());
    for _ in 0..4 {
        eventually("no segment goes to the stalled node", || cluster.client(1).put("rotating", b"x").is_ok());
    }

    drop(stalls);
    eventually("the old record is readable", || {
        let mut client = cluster.client(1);
        client.fetch(&topic, 0, 1, 1 << 20, Duration::ZERO).is_ok_and(|read| read.records.iter().eq([&b"before"[..]]))
    });
}
