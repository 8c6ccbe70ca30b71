//! A corrupt batch without another copy becomes a reported gap, and costs no other record.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use walrus_client::Client;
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

/// Writes each record as a batch of its own.
fn put_records(client: &mut RawClient, count: usize) {
    assert_eq!(client.call("REGISTER t"), "OK");
    (0..count).for_each(|n| assert_eq!(client.call(format!("PUT t the record number {n}")), "OK"));
}

#[test]
fn a_corrupt_batch_becomes_a_gap_in_a_sealed_segment_and_in_an_open_one() {
    for restarts in [true, false] {
        let mut broker = TestBroker::start();
        put_records(&mut broker.client(), 9);
        if restarts {
            broker.stop();
        }
        corrupt(&broker.dir.path().join("segments"), b"the record number 4");
        if restarts {
            broker.restart();
        }
        let mut client = broker.client();
        client.send("FETCH t 0 100");
        let (next, records) = parse_fetched(&client.receive());
        assert_eq!((next, records.len()), (4, 4));
        // A broker that has restarted finds the batch by itself, and may already have recorded the gap.
        let reply = client.call("FETCH t 4 100");
        assert!(reply.starts_with("ERR Corrupt ") || restarts && reply.contains("the record number 5"), "{reply}");
        for n in [0, 1, 2, 3, 5, 6, 7, 8] {
            let reply =
                eventually("the gap is recorded", || Some(client.call("GET t")).filter(|it| !it.starts_with("ERR")));
            assert_eq!(reply, format!("OK the record number {n}"));
        }
        assert_eq!(client.json("STATE t")["possible_loss"], json!([{ "from": 4, "next": 5, "exact": true }]));
        assert_eq!(client.json("TOPICS")[0]["records"], 8);
        assert_eq!(client.json("CLUSTER status")["problems"][0]["kind"], "records_lost");
    }
}

#[test]
fn a_share_group_gets_past_a_corrupt_batch() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::start_in(dir.path(), &[]);
    put_records(&mut RawClient::connect(broker.address), 3);
    broker.process.signal(libc::SIGTERM);
    broker.process.wait();
    corrupt(dir.path(), b"the record number 1");
    let broker = Broker::start_in(dir.path(), &[]);
    let mut worker = Client::connect(&broker.address.to_string()).expect("the broker listens");
    eventually("the worker gets past the gap", || {
        worker.take("t", "q", 9, Duration::ZERO).is_ok_and(|records| records.iter().any(|record| record.offset == 2))
    });
}
