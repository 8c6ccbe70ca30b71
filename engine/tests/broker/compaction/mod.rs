//! Log compaction on one node: its settings, what readers see of it, and faults during a pass.

#[cfg(feature = "cli")]
mod cli;
#[cfg(target_os = "linux")]
mod faults;
#[cfg(target_os = "linux")]
mod full_disk;
mod growth;
#[cfg(target_os = "linux")]
mod memory;
mod policy;
mod readers;

use bytes::Bytes;
use kafka_protocol::records::Compression;
use walrus_common::platform::clock::now_ms;
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_request, call};
use walrus_testkit::keyed::{Row, keyed_batch, read_rows};
use walrus_testkit::text::RawClient;

use crate::kafka::client::{Client, fetch_request};
use crate::support::TestBroker;

/// Starts a broker with the topic `t`, which is not compacted yet and whose segments have this many records.
fn start(segment_entries: u64) -> (TestBroker, Client) {
    let broker = TestBroker::start_with(|config| config.admin_port = Some(0));
    assert_eq!(broker.client().call(format!("REGISTER t segment_entries={segment_entries}")), "OK");
    let client = Client::connect(&broker);
    (broker, client)
}

#[track_caller]
fn set(client: &mut Client, name: &str, value: &str) {
    assert_eq!(client.call(&alter_request("t", name, Some(value)), 0).responses[0].error_code, 0, "{name}={value}");
}

/// Makes the broker compact all records of `t` as soon as it can.
fn compact(client: &mut Client) {
    set(client, "max.compaction.lag.ms", "1");
    set(client, "cleanup.policy", "compact");
}

/// Sends a batch until it is acknowledged, and returns its offset.
fn produce(client: &mut Client, batch: &Bytes) -> i64 {
    eventually("the batch is acknowledged", || {
        let response = client.produce("t", batch.clone());
        assert!([0, 6, 7, 56].contains(&response.error_code), "{response:?}");
        (response.error_code == 0).then_some(response.base_offset)
    })
}

/// Writes one batch of records such as `key=value`. A key alone is a tombstone.
fn write(client: &mut Client, records: &[&str]) {
    write_at(client, records, now_ms() as i64);
}

fn write_at(client: &mut Client, records: &[&str], time_ms: i64) {
    let pairs: Vec<_> = records.iter().map(|it| (it.split('=').next(), it.split('=').nth(1))).collect();
    produce(client, &keyed_batch(&pairs, Compression::None, None, time_ms));
}

fn rows_from(client: &mut Client, offset: i64) -> Vec<Row> {
    let address = client.raw.stream.peer_addr().expect("is connected");
    let mut fetch = |offset| {
        let Ok(mut response) = call(&mut client.raw.stream, &fetch_request("t", offset, 0), 11) else {
            // The broker closes the connection if a file is replaced while it sends a response from it.
            *client = Client::over(RawClient::connect(address));
            return None;
        };
        Some(response.responses.remove(0).partitions.remove(0)).filter(|fetched| fetched.error_code != 6)
    };
    read_rows(offset, |offset| eventually("the leader answers", || fetch(offset)))
}

fn offsets(client: &mut Client) -> Vec<i64> {
    rows_from(client, 0).iter().map(|row| row.0).collect()
}

#[track_caller]
fn wait_for_offsets(client: &mut Client, expected: &[i64]) {
    eventually(&format!("only the offsets {expected:?} remain"), || offsets(client) == expected);
}

/// Returns a broker whose compacted topic has the values `first`, `second`, `third` and `last` at the offsets
/// [`SPARSE`]. Long runs of removed offsets lie before and between them, and the log ends at [`SPARSE_END`].
fn start_sparse() -> (TestBroker, Client) {
    let (broker, mut client) = start(500);
    for (time_ms, kept) in [(1000, "a=first"), (2000, "b=second"), (3000, "c=third"), (4000, "d=last")] {
        // Each of these producers leaves an empty batch.
        for producer_id in time_ms..time_ms + 40 {
            let pairs = [(Some("gone"), Some("x")); 25];
            produce(&mut client, &keyed_batch(&pairs, Compression::None, Some((producer_id, 0)), time_ms - 1));
        }
        write_at(&mut client, &["gone=x", "gone", kept], time_ms);
    }
    set(&mut client, "delete.retention.ms", "1");
    compact(&mut client);
    wait_for_offsets(&mut client, &SPARSE);
    (broker, client)
}

const SPARSE: [i64; 4] = [1002, 2005, 3008, 4011];
const SPARSE_END: i64 = 4012;
