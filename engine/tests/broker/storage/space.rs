//! Files take little more space than their records need.

use std::os::unix::fs::MetadataExt;

use walrus_faults::{SmallDisk, or_skip};
use walrus_testkit::eventually;
use walrus_testkit::process::Broker;
use walrus_testkit::text::RawClient;

const MIB: usize = 1 << 20;

/// Writes a record of `bytes`. Returns false if the disk is full.
fn put(client: &mut RawClient, topic: &str, bytes: usize) -> bool {
    let reply = client.call([format!("PUT {topic} ").into_bytes(), vec![b'x'; bytes]].concat());
    assert!(reply == "OK" || reply.starts_with("ERR DiskFull "), "{reply}");
    reply == "OK"
}

#[test]
fn records_can_use_the_space_that_idle_partitions_have_preallocated() {
    let mount_point = tempfile::tempdir().expect("temp dir");
    let Some(_disk) = or_skip(SmallDisk::mount(mount_point.path(), 64 << 20, 10_000)) else { return };
    let broker = Broker::start_in(&mount_point.path().join("data"), &[]);
    let mut client = RawClient::connect(broker.address);
    let idle: Vec<String> = (0..200).map(|number| format!("idle-{number}")).collect();
    for topic in idle.iter().map(String::as_str).chain(["busy"]) {
        assert_eq!(client.call(format!("REGISTER {topic}")), "OK");
    }
    assert!(idle.iter().all(|topic| put(&mut client, topic, 16_000)), "3 MB fill the disk");
    // The metadata takes about 10 MiB, the idle files and the journal 4 MiB each, and the reserve 3.2 MiB.
    let stored_mib = (0..64).take_while(|_| put(&mut client, "busy", MIB)).count();
    assert!((38..=50).contains(&stored_mib), "{stored_mib} MiB were stored");
    assert!(idle.iter().all(|topic| client.fetch_all(topic, 0).len() == 1));
}

#[test]
fn an_empty_partition_has_no_file_and_one_byte_takes_a_few_blocks() {
    let dir = tempfile::tempdir().expect("temp dir");
    let broker = Broker::start_in(dir.path(), &[]);
    let mut client = RawClient::connect(broker.address);
    for topic in [
        "cached partitions=20 durability=page-cache",
        "synced partitions=20",
        "full segment_entries=1 durability=page-cache",
    ] {
        assert_eq!(client.call(format!("REGISTER {topic}")), "OK");
    }
    assert!(["cached/3", "synced/3", "full"].iter().all(|topic| put(&mut client, topic, 1)));
    let allocated = eventually("the successor of the full segment gets its file", || {
        let paths = std::fs::read_dir(dir.path().join("segments")).expect("exists").flatten().map(|file| file.path());
        let segments = paths.filter(|path| path.extension().is_some_and(|extension| extension == "seg"));
        let allocated: Vec<u64> = segments.map(|path| path.metadata().expect("exists").blocks() * 512).collect();
        (allocated.len() >= 4).then_some(allocated)
    });
    assert!(allocated.len() == 4 && allocated.iter().all(|bytes| *bytes <= 64 << 10), "{allocated:?}");
}

/// Filling all of it would hold up that write for seconds on a slow disk, which would then count as stalled.
#[test]
fn the_first_synced_write_fills_only_a_few_zones_of_the_journal() {
    let dir = tempfile::tempdir().expect("temp dir");
    let broker = Broker::start_in(dir.path(), &[]);
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.call("REGISTER t durability=synced"), "OK");
    assert!(put(&mut client, "t", 1));
    assert!(std::fs::metadata(dir.path().join("journal")).expect("exists").len() <= 6 * MIB as u64);
}
