//! A corrupt batch is reported to readers and never skipped.

use std::path::{Path, PathBuf};
use std::time::Duration;

use walrus_client::{Client, ErrorCode};
use walrus_testkit::eventually;
use walrus_testkit::process::Broker;
use walrus_testkit::text::{RawClient, parse_fetched};

use crate::support::TestBroker;

/// Returns every file under `dir` that contains `needle`, with the position of the first match.
fn files_with(dir: &Path, needle: &[u8]) -> Vec<(PathBuf, usize)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).expect("lists") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(files_with(&path, needle));
        } else if let Ok(bytes) = std::fs::read(&path)
            && let Some(at) = bytes.windows(needle.len()).position(|window| window == needle)
        {
            found.push((path, at));
        }
    }
    found
}

/// Flips a bit of a stored value.
fn corrupt(dir: &Path, value: &[u8]) {
    let (path, at) = files_with(dir, value).pop().expect("the data is stored");
    let mut bytes = std::fs::read(&path).expect("reads");
    bytes[at] ^= 1;
    std::fs::write(&path, bytes).expect("writes");
}

#[test]
fn a_corrupt_batch_fails_fetch_and_get_and_its_neighbors_stay_readable() {
    let mut broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    // Send one request at a time, so that each record is its own batch.
    for n in 0..9 {
        assert_eq!(client.call(format!("PUT t the record number {n}")), "OK");
    }
    broker.stop();
    corrupt(broker.dir.path(), b"the record number 4");
    broker.restart();
    let mut client = broker.client();
    client.send("FETCH t 0 100");
    let (next, records) = parse_fetched(&client.receive());
    assert_eq!((next, records.len()), (4, 4));
    assert!(client.call("FETCH t 4 100").starts_with("ERR Corrupt "));
    (0..4).for_each(|n| assert_eq!(client.call("GET t"), format!("OK the record number {n}")));
    assert!(client.call("GET t").starts_with("ERR Corrupt "));
    assert!(client.call("GET t").starts_with("ERR Corrupt "), "a retry must not skip the corrupt batch");
    client.send("FETCH t 5 100");
    assert_eq!(parse_fetched(&client.receive()).1.len(), 4, "the later batches are intact");
}

#[test]
fn the_log_names_the_record_that_stops_a_share_group() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::start_in(dir.path(), &[]);
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.call("REGISTER t"), "OK");
    (0..3).for_each(|n| assert_eq!(client.call(format!("PUT t the record number {n}")), "OK"));
    drop(client);
    broker.process.signal(libc::SIGTERM);
    broker.process.wait();
    corrupt(dir.path(), b"the record number 1");
    let broker = Broker::start_in(dir.path(), &[]);
    let mut worker = Client::connect(&broker.address.to_string()).expect("the broker listens");
    eventually("the worker reaches the record", || {
        worker.take("t", "q", 1, Duration::ZERO).is_err_and(|error| error.code() == Some(ErrorCode::Corrupt))
    });
    let line = broker.logged("reads of a partition keep failing");
    assert!(line.contains("partition=t offset=1 "), "{line}");
}
