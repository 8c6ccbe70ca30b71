//! On a full disk, writes are rejected and reads continue. Writes resume once there is space.

use std::sync::Arc;

use walrus_faults::{SmallDisk, or_skip};
use walrus_store::disk::faulty::{Fault, FaultDisk};
use walrus_testkit::eventually;
use walrus_testkit::text::RawClient;

use crate::support::TestBroker;

#[test]
fn writes_are_rejected_on_a_full_disk_and_resume_when_space_is_freed() {
    let mount_point = tempfile::tempdir().expect("temp dir");
    let Some(disk) = or_skip(SmallDisk::mount(mount_point.path(), 48 << 20, 10_000)) else { return };
    let mut broker = TestBroker::start_with(|config| config.data_dir = mount_point.path().join("data"));
    let mut client = broker.client();
    assert_eq!(client.call("REGISTER t"), "OK");
    disk.fill(16 << 20).expect("the disk is filled");
    let body = |n: u32| [format!("PUT t {n:08}").into_bytes(), vec![b'x'; 200_000]].concat();
    let mut acked = 0;
    let rejection = loop {
        let reply = client.call(body(acked));
        if reply != "OK" {
            break reply;
        }
        acked += 1;
        assert!(acked < 1000, "the disk never fills");
    };
    assert!(rejection.starts_with("ERR DiskFull "), "{rejection}");
    assert!(acked > 20, "{acked}");
    let records = client.fetch_all("t", 0);
    assert_eq!(records.len() as u32, acked, "reads continue");
    disk.make_space().expect("space is freed");
    eventually("writes resume", || client.call(body(acked)) == "OK");
    broker.restart();
    let records = broker.client().fetch_all("t", 0);
    assert!(records.len() as u32 > acked);
    for (n, (_, record)) in records.iter().take(acked as usize).enumerate() {
        assert_eq!(record[..8], *format!("{n:08}").as_bytes());
    }
    broker.stop();
}

/// Writes 1 MB records until one is rejected with `ERR DiskFull`.
fn fill_topic(client: &mut RawClient, topic: &str) {
    let body = [format!("PUT {topic} ").into_bytes(), vec![b'x'; 1_000_000]].concat();
    // A write that overlaps a slow rollover gets `NotReady`, which a client retries.
    let is_final = |reply: &String| reply != "OK" && !reply.starts_with("ERR NotReady ");
    let rejection = (0..1000).map(|_| client.call(&body)).find(is_final).expect("the disk is small");
    assert!(rejection.starts_with("ERR DiskFull "), "{rejection}");
}

fn applied(client: &mut RawClient) -> u64 {
    client.json("METRICS")["last_applied"]["index"].as_u64().expect("an index")
}

#[test]
fn retention_frees_a_full_disk() {
    let mount_point = tempfile::tempdir().expect("temp dir");
    let Some(disk) = or_skip(SmallDisk::mount(mount_point.path(), 48 << 20, 10_000)) else { return };
    let mut broker = TestBroker::start_with(|config| {
        config.data_dir = mount_point.path().join("data");
        // Long enough for the topic to fill the disk between two retention checks.
        config.monitor_check_ms = 1000;
    });
    let mut client = broker.client();
    disk.fill(24 << 20).expect("the disk is filled");
    assert_eq!(client.call("REGISTER t segment_bytes=1000000 retention_ms=1"), "OK");
    fill_topic(&mut client, "t");
    eventually("retention frees space", || client.call("PUT t x") == "OK");
    broker.stop();
}

#[test]
fn a_broker_starts_on_a_full_disk_serves_reads_and_frees_space_by_deletion() {
    let mount_point = tempfile::tempdir().expect("temp dir");
    let Some(disk) = or_skip(SmallDisk::mount(mount_point.path(), 48 << 20, 10_000)) else { return };
    let mut broker = TestBroker::start_with(|config| config.data_dir = mount_point.path().join("data"));
    let mut client = broker.client();
    assert_eq!(client.call("REGISTER t"), "OK");
    assert_eq!(client.call("PUT t first"), "OK");
    fill_topic(&mut client, "t");
    // A clean shutdown frees the space of the journal.
    broker.restart();
    disk.fill(usize::MAX).expect("the disk is filled");
    for _ in 0..2 {
        broker.restart();
        client = broker.client();
        assert_eq!(client.fetch_all("t", 0)[0].1, b"first");
    }
    assert_eq!(client.call("GET t a-group"), "OK first");
    assert!(client.call([b"PUT t ", &vec![b'x'; 1_000_000][..]].concat()).starts_with("ERR DiskFull "));
    assert_eq!(client.call("REGISTER other"), "OK");
    assert_eq!(client.call("DELETE t"), "OK");
    eventually("writes resume", || client.call("PUT other x") == "OK");
    broker.stop();
}

/// Free space must be checked on the file system of `segments/`, not on that of the data directory.
#[test]
fn a_full_segments_disk_rejects_writes_without_changing_the_metadata() {
    let mount_point = tempfile::tempdir().expect("temp dir");
    let segments = mount_point.path().join("data/segments");
    std::fs::create_dir_all(&segments).expect("the mount point is created");
    let Some(disk) = or_skip(SmallDisk::mount(&segments, 48 << 20, 100)) else { return };
    let mut broker = TestBroker::start_with(|config| config.data_dir = mount_point.path().join("data"));
    let mut client = broker.client();
    assert_eq!(client.call("REGISTER t"), "OK");
    disk.fill(16 << 20).expect("the disk is filled");
    fill_topic(&mut client, "t");
    disk.fill(usize::MAX).expect("the disk is filled");
    assert_rejected_without_metadata_change(&mut client, "t", "ERR DiskFull ");
    disk.make_space().expect("space is freed");
    eventually("writes resume", || client.call("PUT t x") == "OK");
    // Now the disk has free space but no free inodes.
    disk.fill_files().expect("the disk is filled");
    assert_eq!(client.call("REGISTER other"), "OK");
    assert_rejected_without_metadata_change(&mut client, "other", "ERR DiskFull ");
    assert_reported(&mut client, "other", "disk_unwritable", "no inode left");
    assert_eq!(client.call("PUT t x"), "OK", "an existing file can still grow");
    disk.make_space().expect("space is freed");
    eventually("writes resume", || client.call("PUT other x") == "OK");
    broker.stop();
}

#[test]
fn writes_rejected_for_any_exhausted_resource_change_no_metadata() {
    for (errno, rejection) in
        [(libc::EDQUOT, "ERR DiskFull "), (libc::ENOSPC, "ERR DiskFull "), (libc::EMFILE, "ERR Overloaded ")]
    {
        let disk = Arc::new(FaultDisk::default());
        let mut broker = TestBroker::start_on(Arc::clone(&disk) as _);
        let mut client = broker.client();
        assert_eq!(client.call("REGISTER t"), "OK");
        assert_eq!(client.call("PUT t x"), "OK");
        disk.set(Fault::Write { errno, after_bytes: 0 });
        assert_rejected_without_metadata_change(&mut client, "t", rejection);
        disk.set(Fault::None);
        eventually("writes resume", || client.call("PUT t x") == "OK");
        broker.stop();
    }
}

#[test]
fn a_failed_write_is_reported_by_its_cause() {
    let disk = Arc::new(FaultDisk::default());
    let mut broker = TestBroker::start_on(Arc::clone(&disk) as _);
    let mut client = broker.client();
    assert_eq!(client.call("REGISTER t"), "OK");
    assert_eq!(client.call("PUT t x"), "OK");
    disk.set(Fault::Write { errno: libc::EDQUOT, after_bytes: 0 });
    assert_reported(&mut client, "t", "disk_unwritable", "raise the quota");

    // The cause changes while writes stay blocked.
    for (errno, kind, words) in [
        (libc::ENOSPC, "disk_full", "grow it"),
        (libc::EMFILE, "disk_unwritable", "ulimit -n"),
        (libc::EROFS, "disk_unwritable", "mount the file system writable"),
        (libc::EACCES, "disk_unwritable", "let the node's user write"),
        (libc::EIO, "disk_unwritable", "check the device"),
    ] {
        disk.set(Fault::Write { errno, after_bytes: 0 });
        assert_reported(&mut client, "t", kind, words);
    }
    disk.set(Fault::None);
    eventually("writes resume", || client.call("PUT t x") == "OK");
    broker.stop();
}

#[test]
fn a_missing_directory_is_not_called_a_full_disk() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut broker = TestBroker::start_with(|config| config.data_dir = dir.path().join("data"));
    let mut client = broker.client();
    std::fs::rename(dir.path().join("data/segments"), dir.path().join("moved")).expect("the directory is moved");
    assert_eq!(client.call("REGISTER t"), "OK");
    assert_reported(&mut client, "t", "disk_unwritable", "put the data directory back");

    std::fs::rename(dir.path().join("moved"), dir.path().join("data/segments")).expect("the directory is put back");
    eventually("writes resume", || client.call("PUT t x") == "OK");
    broker.stop();
}

/// Waits until a write is rejected with these words, and the only problem of the disk has this kind and has them too.
#[track_caller]
fn assert_reported(client: &mut RawClient, topic: &str, kind: &str, words: &str) {
    eventually(words, || client.call(format!("PUT {topic} x")).contains(words));
    eventually("the status names the cause", || {
        let status = client.json("CLUSTER status");
        let problems = status["problems"].as_array().expect("a list").iter();
        let of_disk: Vec<_> =
            problems.filter(|it| it["kind"] == "disk_full" || it["kind"] == "disk_unwritable").collect();
        matches!(of_disk[..], [one] if one["kind"] == kind && one["text"].as_str().is_some_and(|it| it.contains(words)))
    });
}

fn assert_rejected_without_metadata_change(client: &mut RawClient, topic: &str, rejection: &str) {
    const ROUNDS: usize = 100;
    const ROUND: usize = 100;
    let before = applied(client);
    for _ in 0..ROUNDS {
        (0..ROUND).for_each(|_| client.send(format!("PUT {topic} x")));
        for _ in 0..ROUND {
            let reply = client.receive_text();
            assert!(reply.starts_with(rejection), "{reply}");
        }
    }
    let entries = applied(client) - before;
    assert!(entries < 10, "{entries} Raft entries for {} rejected writes", ROUNDS * ROUND);
}
