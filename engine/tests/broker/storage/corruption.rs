//! A corrupt batch without another copy becomes a reported gap, and costs no other record. Readers stop there until an
//! operator accepts the loss.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use walrus_client::Client;
use walrus_testkit::eventually;
use walrus_testkit::process::{Broker, segment_files};
use walrus_testkit::text::{RawClient, parse_fetched};

use crate::kafka::client::Client as KafkaClient;
use crate::kafka::offsets::find;
use crate::support::TestBroker;

const CORRUPT_MESSAGE: i16 = 2;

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
        let get = |client: &mut RawClient, numbers: &[u64]| {
            numbers.iter().for_each(|n| assert_eq!(client.call("GET t"), format!("OK the record number {n}")));
        };
        get(&mut client, &[0, 1, 2, 3]);
        wait_until_stopped(&mut client, "FETCH t 4 100");
        wait_until_stopped(&mut client, "GET t");
        assert_eq!(client.json("STATE t")["possible_loss"], json!([{ "from": 4, "next": 5, "exact": true }]));
        assert_eq!(client.json("TOPICS")[0]["records"], 8);
        let problems = client.json("CLUSTER status")["problems"].take();
        let lost = problems.as_array().and_then(|all| all.iter().find(|it| it["kind"] == "records_lost"));
        assert!(lost.is_some_and(|it| it.to_string().contains("cluster accept-loss")), "{problems}");

        assert_eq!(client.json("CLUSTER accept-loss"), json!(["t"]));
        get(&mut client, &[5, 6, 7, 8]);
    }
}

/// Repeats a read until its error names the remedy. It must not succeed meanwhile.
#[track_caller]
fn wait_until_stopped(client: &mut RawClient, read: &str) {
    eventually("the read stops at the loss", || {
        let reply = client.call(read);
        assert!(reply.starts_with("ERR "), "{reply}");
        reply.starts_with("ERR Corrupt ") && reply.contains("cluster accept-loss")
    });
}

fn offsets(client: &mut KafkaClient, from: i64) -> Vec<i64> {
    client.fetch_all("t", from).into_iter().map(|(offset, _)| offset).collect()
}

#[test]
fn a_kafka_consumer_stops_at_a_lost_batch_across_restarts_until_the_loss_is_accepted() {
    let mut broker = TestBroker::start();
    put_records(&mut broker.client(), 9);
    broker.stop();
    corrupt(&broker.dir.path().join("segments"), b"the record number 4");
    // After the first start, the file has a placeholder that reads like a hole.
    for _ in 0..2 {
        broker.restart();
        wait_until_stopped(&mut broker.client(), "FETCH t 4 100");
        let mut consumer = KafkaClient::connect(&broker);
        assert_eq!(offsets(&mut consumer, 0), [0, 1, 2, 3]);
        assert_eq!(consumer.fetch("t", 4, 0).error_code, CORRUPT_MESSAGE);
        assert_eq!(offsets(&mut consumer, 5), [5, 6, 7, 8]);
    }

    assert_eq!(broker.client().json("CLUSTER accept-loss"), json!(["t"]));
    assert_eq!(offsets(&mut KafkaClient::connect(&broker), 0), [0, 1, 2, 3, 5, 6, 7, 8]);
    broker.restart();
    assert_eq!(offsets(&mut KafkaClient::connect(&broker), 0), [0, 1, 2, 3, 5, 6, 7, 8]);
}

#[test]
fn the_end_of_a_partition_is_behind_its_lost_last_segment() {
    let mut broker = TestBroker::start();
    let mut client = broker.client();
    assert_eq!(client.call("REGISTER t segment_entries=2"), "OK");
    (0..4).for_each(|_| assert_eq!(client.call("PUT t x"), "OK"));
    eventually("both segments are sealed", || client.json("STATE t")["current_segment"] == 3);
    broker.stop();
    std::fs::remove_file(&segment_files(broker.dir.path())[1]).expect("removable");
    broker.restart();

    wait_until_stopped(&mut broker.client(), "FETCH t 2 100");
    assert_eq!(KafkaClient::connect(&broker).fetch("t", 0, 0).high_watermark, 4, "a backup would end before the loss");
}

#[test]
fn a_reader_that_starts_at_a_time_passes_lost_records_only_once_the_loss_is_accepted() {
    let mut broker = TestBroker::start();
    let mut client = broker.client();
    assert_eq!(client.call("REGISTER t segment_entries=2"), "OK");
    (0..4).for_each(|_| assert_eq!(client.call("PUT t x"), "OK"));
    eventually("both segments are sealed", || client.json("STATE t")["current_segment"] == 3);
    broker.stop();
    std::fs::remove_file(&segment_files(broker.dir.path())[0]).expect("removable");
    broker.restart();
    wait_until_stopped(&mut broker.client(), "FETCH t 0 100");

    let mut consumer = KafkaClient::connect(&broker);
    let (start, _) = find(&mut consumer, 0);
    assert_eq!(consumer.fetch("t", start, 0).error_code, CORRUPT_MESSAGE);
    assert_eq!(find(&mut consumer, i64::MAX), (-1, -1), "a loss before the last record changes no later search");
    assert_eq!(broker.client().json("CLUSTER accept-loss"), json!(["t"]));
    assert_eq!(find(&mut consumer, 0).0, 2);
}

#[test]
fn a_share_group_gets_past_a_corrupt_batch_only_once_the_loss_is_accepted() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::start_in(dir.path(), &[]);
    put_records(&mut RawClient::connect(broker.address), 3);
    broker.process.signal(libc::SIGTERM);
    broker.process.wait();
    corrupt(dir.path(), b"the record number 1");
    let broker = Broker::start_in(dir.path(), &[]);
    let mut worker = Client::connect(&broker.address.to_string()).expect("the broker listens");
    eventually("the worker stops at the loss", || match worker.take("t", "q", 9, Duration::ZERO) {
        Ok(records) => {
            assert!(records.iter().all(|record| record.offset == 0), "the worker has passed the loss");
            false
        }
        Err(error) => error.to_string().contains("cluster accept-loss"),
    });
    worker.accept_loss().expect("the loss is accepted");
    eventually("the worker gets past the gap", || {
        worker.take("t", "q", 9, Duration::ZERO).is_ok_and(|records| records.iter().any(|record| record.offset == 2))
    });
}

#[test]
fn readers_stop_at_an_open_segment_whose_file_is_gone() {
    let mut broker = TestBroker::start();
    put_records(&mut broker.client(), 3);
    broker.stop();
    std::fs::remove_file(&segment_files(broker.dir.path())[0]).expect("removable");
    broker.restart();

    let mut client = broker.client();
    eventually("writes resume", || client.call("PUT t new") == "OK");
    assert_eq!(client.json("STATE t")["possible_loss"][0]["exact"], false);
    wait_until_stopped(&mut client, "GET t");
    assert_eq!(client.json("CLUSTER accept-loss"), json!(["t"]));
    assert_eq!(client.call("GET t"), "OK new");
}
