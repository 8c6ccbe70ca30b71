//! Files take little more space than their records need.

use walrus_faults::{SmallDisk, or_skip};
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
    assert!(idle.iter().all(|topic| put(&mut client, topic, 1)), "200 bytes fill the disk");
    // The metadata takes about 10 MiB, the idle files 1.6 MiB and the reserve 3.2 MiB.
    let stored_mib = (0..64).take_while(|_| put(&mut client, "busy", MIB)).count();
    assert!((44..=52).contains(&stored_mib), "{stored_mib} MiB were stored");
    assert!(idle.iter().all(|topic| client.fetch_all(topic, 0).len() == 1));
}

/// Filling all of it would hold up that write for seconds on a slow disk, which would then count as stalled.
#[test]
fn the_first_synced_write_fills_only_one_step_of_the_journal() {
    let dir = tempfile::tempdir().expect("temp dir");
    let broker = Broker::start_in(dir.path(), &[]);
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.call("REGISTER t durability=synced"), "OK");
    assert!(put(&mut client, "t", 1));
    assert_eq!(std::fs::metadata(dir.path().join("journal")).expect("exists").len(), MIB as u64);
}
