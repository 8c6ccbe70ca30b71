//! Compaction frees a disk that is full of superseded records, whatever the segment size and the dirty ratio.

use std::path::Path;

use kafka_protocol::records::Compression;
use walrus_common::platform::clock::now_ms;
use walrus_faults::{SmallDisk, or_skip};
use walrus_testkit::eventually;
use walrus_testkit::keyed::keyed_batch;
use walrus_testkit::process::Broker;
use walrus_testkit::text::RawClient;

use super::{produce, rows_from, set};
use crate::kafka::client::Client;

const DISK_BYTES: u64 = 64 << 20;
const RECORD_BYTES: usize = 256 << 10;
const STORAGE_ERROR: i16 = 56;

fn start(mount_point: &Path, settings: &str) -> (Broker, Client) {
    let broker = Broker::start_in(&mount_point.join("data"), &["--monitor-check-ms", "50"]);
    assert_eq!(RawClient::connect(broker.address).call(format!("REGISTER t {settings}").trim()), "OK");
    let client = Client::over(RawClient::connect(broker.address));
    (broker, client)
}

fn record(key: usize) -> bytes::Bytes {
    let value = "x".repeat(RECORD_BYTES);
    keyed_batch(&[(Some(&key.to_string()), Some(&value))], Compression::None, None, now_ms() as i64)
}

/// Writes until the disk is full. `key` gives the key of each record.
fn fill(client: &mut Client, key: impl Fn(usize) -> usize) {
    let is_rejected = |number| client.produce("t", record(key(number))).error_code == STORAGE_ERROR;
    assert!((0..1000).any(is_rejected), "the disk never fills");
}

fn wait_until_free(mount_point: &Path, bytes: u64) {
    eventually("compaction frees the disk", || {
        rustix::fs::statvfs(mount_point).is_ok_and(|stats| stats.f_bavail * stats.f_frsize >= bytes)
    });
}

#[test]
fn a_disk_that_is_already_full_is_freed() {
    let mount_point = tempfile::tempdir().expect("temp dir");
    let Some(_disk) = or_skip(SmallDisk::mount(mount_point.path(), DISK_BYTES, 10_000)) else { return };
    let (_broker, mut client) = start(mount_point.path(), "");
    fill(&mut client, |number| number % 4);
    set(&mut client, "cleanup.policy", "compact");
    wait_until_free(mount_point.path(), 40 << 20);
    assert_eq!(rows_from(&mut client, 0).len(), 4);
    produce(&mut client, &record(0));
}

/// The live records are several times the size of the reserve, so they cannot be merged into one output.
#[test]
fn a_full_disk_is_freed_one_segment_at_a_time() {
    let mount_point = tempfile::tempdir().expect("temp dir");
    let Some(_disk) = or_skip(SmallDisk::mount(mount_point.path(), DISK_BYTES, 10_000)) else { return };
    let (_broker, mut client) = start(mount_point.path(), "segment_entries=16");
    fill(&mut client, |number| number / 4);
    set(&mut client, "cleanup.policy", "compact");
    wait_until_free(mount_point.path(), 30 << 20);
}

#[test]
fn neither_the_open_segment_nor_the_dirty_ratio_delays_a_pass_while_space_is_short() {
    let mount_point = tempfile::tempdir().expect("temp dir");
    let Some(_disk) = or_skip(SmallDisk::mount(mount_point.path(), DISK_BYTES, 10_000)) else { return };
    let (_broker, mut client) = start(mount_point.path(), "");
    set(&mut client, "min.cleanable.dirty.ratio", "1");
    set(&mut client, "cleanup.policy", "compact");
    // Any 20 MiB of records take more than half as much as is left. Only the first pass reaches the ratio.
    for round in 0..3 {
        (0..80).for_each(|number| _ = produce(&mut client, &record(number % 4)));
        eventually(&format!("round {round} is compacted"), || rows_from(&mut client, 0).len() < 60);
    }
}
