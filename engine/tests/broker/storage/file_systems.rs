//! Behaviour that depends on the file system. These tests use ext4, and `make check SUITE=file-systems` repeats them on
//! XFS and Btrfs; see [`walrus_faults::FileSystem`].

use std::path::Path;
use std::process::Command;

use walrus_faults::{DiskCache, DiskSize, Machine, cut_power, or_skip};
use walrus_testkit::process::{Broker, binary};
use walrus_testkit::text::RawClient;

const DISK: DiskSize = DiskSize::bytes(768 << 20);

fn used_bytes(machine: &Machine) -> u64 {
    machine.flush().expect("is synced");
    let stats = rustix::fs::statvfs(machine.disk()).expect("is mounted");
    (stats.f_blocks - stats.f_bfree) * stats.f_frsize
}

#[test]
#[ignore = "slow"]
fn sealed_segments_keep_no_preallocated_space() {
    let dir = tempfile::tempdir().expect("temp dir");
    let Some(machine) = or_skip(Machine::start(dir.path(), DISK)) else { return };
    let mut broker = Broker::start_in(&dir.path().join("data"), &[]);
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.call("REGISTER t segment_entries=1"), "OK");
    let before = used_bytes(&machine);
    // The footer rewrites the last block. Only a record with more blocks than that keeps an extent in use.
    // Each of these records reserves about 1 MB.
    let request = format!("PUT t {}", "x".repeat(250_000));
    (0..50).for_each(|_| assert_eq!(client.call(&request), "OK"));
    broker.process.signal(libc::SIGTERM);
    assert!(broker.process.wait().success());
    let grown = used_bytes(&machine).saturating_sub(before);
    assert!(grown < 20 << 20, "50 small segments take {grown} bytes");
}

#[test]
#[ignore = "slow"]
fn records_leave_the_reserve_free() {
    let dir = tempfile::tempdir().expect("temp dir");
    let Some(machine) = or_skip(Machine::start(dir.path(), DiskSize::bytes(320 << 20))) else { return };
    let broker = Broker::start_in(&dir.path().join("data"), &[]);
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.call("REGISTER t"), "OK");
    let request = [b"PUT t ", &vec![b'x'; 1 << 20][..]].concat();
    assert!((0..320).any(|_| client.call(&request).starts_with("ERR DiskFull ")));
    machine.flush().expect("is synced");
    let stats = rustix::fs::statvfs(machine.disk()).expect("is mounted");
    let percent_free = 100 * stats.f_bavail / stats.f_blocks;
    assert!(percent_free >= 3, "{percent_free}% are free");
}

/// Starts a broker that fsyncs no page-cache record. Unless it runs on `machine`, its boot id never changes.
fn start(dir: &Path, machine: Option<&Machine>) -> Broker {
    let mut command = Command::new(binary());
    if let Some(machine) = machine {
        machine.host(&mut command);
    }
    Broker::start_by(command, &dir.join("data"), &["--flush-interval-ms", "3600000"])
}

/// Discards everything that was not fsynced, with or without a reboot.
fn lose_unsynced_data(reboots: bool) {
    let dir = tempfile::tempdir().expect("temp dir");
    let Some(mut machine) = or_skip(Machine::start(dir.path(), DISK)) else { return };
    let mut broker = start(dir.path(), reboots.then_some(&machine));
    let mut client = RawClient::connect(broker.address);
    for (topic, durability) in [("synced", "synced"), ("cached", "page-cache")] {
        assert_eq!(client.call(format!("REGISTER {topic} durability={durability}")), "OK");
        (0..100).for_each(|number| assert_eq!(client.call(format!("PUT {topic} {number:01000}")), "OK"));
    }
    broker.process.signal(libc::SIGKILL);
    cut_power([&machine], DiskCache::Lost).expect("the power is cut");
    broker.process.wait();
    machine.restore().expect("the disk is mounted again");

    let broker = start(dir.path(), reboots.then_some(&machine));
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.call("PUT cached new"), "OK");
    assert_eq!(client.fetch_all("synced", 0).len(), 100);
    let state = client.json("STATE cached");
    assert!(state["next_offset"].as_u64() > Some(100), "offsets were reused: {state}");
    let lost_from = state["possible_loss"][0]["from"].as_u64();
    assert!(lost_from.is_some_and(|offset| offset < 100), "no loss is reported: {state}");
}

#[test]
#[ignore = "slow"]
fn a_power_cut_loses_no_synced_record_and_reuses_no_offset() {
    lose_unsynced_data(true);
}

#[test]
#[ignore = "slow"]
fn a_volume_that_fails_without_a_reboot_loses_no_synced_record_and_reuses_no_offset() {
    lose_unsynced_data(false);
}
