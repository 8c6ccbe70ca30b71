//! A full disk: writes are refused, reads go on, and writing resumes when there is space.

use std::sync::Arc;

use walrus_faults::{SmallDisk, or_skip};
use walrus_store::disk::faulty::{Fault, FaultDisk};

use crate::support::{Raw, TestBroker, eventually};

#[test]
fn refused_then_resumed() {
    let place = tempfile::tempdir().expect("temp dir");
    let Some(disk) = or_skip(SmallDisk::mount(place.path(), 48 << 20, 10_000)) else { return };
    let mut broker = TestBroker::start_with(|config| config.data_dir = place.path().join("data"));
    let mut client = broker.client();
    assert_eq!(client.call("REGISTER t"), "OK");
    disk.fill(16 << 20).expect("filled");
    let body = |n: u32| [format!("PUT t {n:08}").into_bytes(), vec![b'x'; 200_000]].concat();
    let mut acked = 0;
    let refusal = loop {
        let reply = client.call(body(acked));
        if reply != "OK" {
            break reply;
        }
        acked += 1;
        assert!(acked < 1000, "the disk never fills");
    };
    assert!(refusal.starts_with("ERR DiskFull "), "{refusal}");
    assert!(acked > 20, "{acked}");
    let records = client.fetch_all("t", 0);
    assert_eq!(records.len() as u32, acked, "reads go on");
    disk.make_space().expect("space");
    eventually("writes resume", || client.call(body(acked)) == "OK");
    broker.restart();
    let records = broker.client().fetch_all("t", 0);
    assert!(records.len() as u32 > acked);
    for (n, (_, record)) in records.iter().take(acked as usize).enumerate() {
        assert_eq!(record[..8], *format!("{n:08}").as_bytes());
    }
    broker.stop();
}

/// Writes until there is no space, with records that are all `ERR DiskFull` from then on.
fn fill_topic(client: &mut Raw, topic: &str) {
    let body = [format!("PUT {topic} ").into_bytes(), vec![b'x'; 1_000_000]].concat();
    let refusal = (0..1000).map(|_| client.call(&body)).find(|reply| reply != "OK").expect("the disk is small");
    assert!(refusal.starts_with("ERR DiskFull "), "{refusal}");
}

fn applied(client: &mut Raw) -> u64 {
    client.json("METRICS")["last_applied"]["index"].as_u64().expect("an index")
}

#[test]
fn retention_frees_a_full_disk() {
    let place = tempfile::tempdir().expect("temp dir");
    let Some(disk) = or_skip(SmallDisk::mount(place.path(), 48 << 20, 10_000)) else { return };
    let mut broker = TestBroker::start_with(|config| {
        config.data_dir = place.path().join("data");
        // The topic is to fill the disk between two looks.
        config.monitor_check_ms = 1000;
    });
    let mut client = broker.client();
    disk.fill(24 << 20).expect("filled");
    assert_eq!(client.call("REGISTER t segment_bytes=1000000 retention_ms=1"), "OK");
    fill_topic(&mut client, "t");
    eventually("what has expired makes space", || client.call("PUT t x") == "OK");
    broker.stop();
}

#[test]
fn a_broker_starts_on_a_full_disk_and_reads_and_a_deletion_makes_space() {
    let place = tempfile::tempdir().expect("temp dir");
    let Some(disk) = or_skip(SmallDisk::mount(place.path(), 48 << 20, 10_000)) else { return };
    let mut broker = TestBroker::start_with(|config| config.data_dir = place.path().join("data"));
    let mut client = broker.client();
    assert_eq!(client.call("REGISTER t"), "OK");
    assert_eq!(client.call("PUT t first"), "OK");
    fill_topic(&mut client, "t");
    disk.fill(usize::MAX).expect("filled");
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

/// The space of the data directory is not what counts.
#[test]
fn segments_on_another_disk_that_is_full_are_refused_without_a_change_of_the_metadata() {
    let place = tempfile::tempdir().expect("temp dir");
    let segments = place.path().join("data/segments");
    std::fs::create_dir_all(&segments).expect("a place to mount");
    let Some(disk) = or_skip(SmallDisk::mount(&segments, 48 << 20, 100)) else { return };
    let mut broker = TestBroker::start_with(|config| config.data_dir = place.path().join("data"));
    let mut client = broker.client();
    assert_eq!(client.call("REGISTER t"), "OK");
    disk.fill(16 << 20).expect("filled");
    fill_topic(&mut client, "t");
    disk.fill(usize::MAX).expect("filled");
    refuses_without_a_change(&mut client, "t", "ERR DiskFull ");
    disk.make_space().expect("space");
    eventually("writes resume", || client.call("PUT t x") == "OK");
    // Now it has space, but no names for files.
    disk.fill_files().expect("filled");
    assert_eq!(client.call("REGISTER other"), "OK");
    refuses_without_a_change(&mut client, "other", "ERR DiskFull ");
    assert_eq!(client.call("PUT t x"), "OK", "its file is there, and can grow");
    disk.make_space().expect("space");
    eventually("writes resume", || client.call("PUT other x") == "OK");
    broker.stop();
}

#[test]
fn whatever_is_used_up_refused_writes_change_no_metadata() {
    for (errno, refusal) in
        [(libc::EDQUOT, "ERR DiskFull "), (libc::ENOSPC, "ERR DiskFull "), (libc::EMFILE, "ERR Overloaded ")]
    {
        let disk = Arc::new(FaultDisk::default());
        let mut broker = TestBroker::start_on(Arc::clone(&disk) as _);
        let mut client = broker.client();
        assert_eq!(client.call("REGISTER t"), "OK");
        assert_eq!(client.call("PUT t x"), "OK");
        disk.set(Fault::Write { errno, after_bytes: 0 });
        refuses_without_a_change(&mut client, "t", refusal);
        disk.set(Fault::None);
        eventually("writes resume", || client.call("PUT t x") == "OK");
        broker.stop();
    }
}

fn refuses_without_a_change(client: &mut Raw, topic: &str, refusal: &str) {
    const ROUNDS: usize = 100;
    const ROUND: usize = 100;
    let before = applied(client);
    for _ in 0..ROUNDS {
        (0..ROUND).for_each(|_| client.send(format!("PUT {topic} x")));
        for _ in 0..ROUND {
            let reply = client.receive_text();
            assert!(reply.starts_with(refusal), "{reply}");
        }
    }
    let entries = applied(client) - before;
    assert!(entries < 10, "{entries} entries for {} refused writes", ROUNDS * ROUND);
}
