//! A simulated power failure loses records with page-cache durability that were not fsynced. Readers get the surviving
//! records and all new ones, and the gap is reported.

use std::path::Path;

use serde_json::{Value, json};
use walrus_store::format::FenceEntry;
use walrus_testkit::eventually;
use walrus_testkit::process::{Broker, segment_files};
use walrus_testkit::text::{RawClient, append_body, parse_fetched};

use crate::kafka::client::Client;
use crate::kafka::holes::{READ_COMMITTED, Seen, read_to_end};
use crate::kafka::leaders::end_of_epoch;
use crate::read_committed::Producer;
use crate::support::TestBroker;

/// Disables the periodic fsync, so that only a rollover fsyncs a segment.
const NO_PERIODIC_FSYNC: [&str; 2] = ["--flush-interval-ms", "3600000"];

/// Changes the stored boot id, so that the next start detects a reboot.
fn reboot(dir: &Path) {
    let path = dir.join("store.json");
    let text = std::fs::read_to_string(&path).expect("store.json is readable");
    let boot = walrus_common::platform::Platform::default().disk.boot_id();
    std::fs::write(&path, text.replace(boot.trim(), "another-boot")).expect("writable");
}

/// Deletes the segment files after the first `kept`, as if they had never been fsynced.
fn lose_segments(dir: &Path, kept: usize) {
    for path in segment_files(dir).into_iter().skip(kept) {
        std::fs::remove_file(path).expect("removable");
    }
}

fn put_all(client: &mut RawClient, topic: &str, records: std::ops::Range<u64>) {
    records.for_each(|record| assert_eq!(client.call(format!("PUT {topic} {record}")), "OK"));
}

fn committed(client: &mut RawClient, topic: &str, group: &str) -> Option<u64> {
    client.json(&format!("STATE {topic}"))["cursors"][group].as_u64()
}

#[test]
fn a_caught_up_reader_gets_every_new_record_and_the_gap_is_reported() {
    let dir = tempfile::tempdir().expect("temp dir");
    let broker = Broker::start_in(dir.path(), &NO_PERIODIC_FSYNC);
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.call("REGISTER t durability=page-cache"), "OK");
    put_all(&mut client, "t", 0..300);
    (0..300).for_each(|record| assert_eq!(client.call("GET t g"), format!("OK {record}")));
    eventually("the cursor is checkpointed", || committed(&mut client, "t", "g") == Some(300));
    drop(broker);
    lose_segments(dir.path(), 0);
    reboot(dir.path());

    let broker = Broker::start_in(dir.path(), &NO_PERIODIC_FSYNC);
    let mut client = RawClient::connect(broker.address);
    let (code, _, end) = end_of_epoch(&mut Client::over(RawClient::connect(broker.address)), 0);
    assert!(code == 0 && end >= 300, "a Kafka consumer at 300 would see a truncation to {end}, or error {code}");
    put_all(&mut client, "t", 300..400);
    (300..400).for_each(|record| assert_eq!(client.call("GET t g"), format!("OK {record}")));
    assert_eq!(client.call("GET t g"), "EMPTY");
    // A reader that tracks its own offset was at 300.
    client.send("FETCH t 300 1000");
    let (next, records) = parse_fetched(&client.receive());
    assert_eq!(records.len(), 100);
    let first = next - 100;
    assert!(first > 300, "offsets must not be reused");
    let state = client.json("STATE t");
    assert_eq!(state["possible_loss"], json!([{ "from": 0, "next": first, "exact": false }]));
    eventually("the cursor is checkpointed", || committed(&mut client, "t", "g") == Some(next));
    assert_eq!(state["next_offset"], next);
}

#[test]
fn offsets_are_not_reused_after_a_loss_on_a_mount_that_could_not_be_identified() {
    let dir = tempfile::tempdir().expect("temp dir");
    let broker = Broker::start_in(dir.path(), &NO_PERIODIC_FSYNC);
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.call("REGISTER t durability=page-cache"), "OK");
    put_all(&mut client, "t", 0..10);
    drop(broker);
    lose_segments(dir.path(), 0);
    let path = dir.path().join("store.json");
    let mut store: Value = serde_json::from_slice(&std::fs::read(&path).expect("is readable")).expect("JSON");
    store["mount_id"] = Value::Null;
    std::fs::write(&path, store.to_string()).expect("writable");

    let broker = Broker::start_in(dir.path(), &NO_PERIODIC_FSYNC);
    let mut client = RawClient::connect(broker.address);
    put_all(&mut client, "t", 10..30);
    client.send("FETCH t 10 100");
    assert_eq!(parse_fetched(&client.receive()).1.len(), 20, "a reader at offset 10 gets every new record");
}

/// Appends `count` records, reboots with the first `kept` segments, and returns the offset of the next record.
fn offset_after_a_reboot(count: usize, kept: usize) -> u64 {
    let dir = tempfile::tempdir().expect("temp dir");
    let broker = Broker::start_in(dir.path(), &NO_PERIODIC_FSYNC);
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.call("REGISTER t durability=page-cache"), "OK");
    for _ in 0..10 {
        assert!(client.call(append_body("t", &vec![&b"x"[..]; count / 10])).starts_with("OK"));
    }
    drop(broker);
    lose_segments(dir.path(), kept);
    reboot(dir.path());
    let broker = Broker::start_in(dir.path(), &NO_PERIODIC_FSYNC);
    let mut client = RawClient::connect(broker.address);
    put_all(&mut client, "t", 0..1);
    client.json("STATE t")["next_offset"].as_u64().expect("a number") - 1
}

#[test]
fn the_gap_after_a_reboot_is_small_but_covers_every_acknowledged_record() {
    assert_eq!(offset_after_a_reboot(1_000, 1), 32_768);
    let next = offset_after_a_reboot(200_000, 0);
    assert!((200_000..1_000_000).contains(&next), "{next}");
}

#[test]
fn a_lost_sealed_segment_is_reported_with_exact_offsets_and_skipped_once_that_is_accepted() {
    let dir = tempfile::tempdir().expect("temp dir");
    let broker = Broker::start_in(dir.path(), &NO_PERIODIC_FSYNC);
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.call("REGISTER t segment_entries=50 durability=page-cache"), "OK");
    put_all(&mut client, "t", 0..120);
    drop(broker);
    lose_segments(dir.path(), 1);
    reboot(dir.path());

    let broker = Broker::start_in(dir.path(), &NO_PERIODIC_FSYNC);
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.call("PUT t new"), "OK");
    let mut left = Vec::new();
    eventually("the whole topic can be read", || match client.call("GET t g").as_str() {
        "EMPTY" => true,
        // Reads are rejected until the node has established that no replica has the records.
        rejection if rejection.starts_with("ERR NotReady") => false,
        rejection if rejection.starts_with("ERR Corrupt") => {
            assert_eq!(left.len(), 50, "{rejection}");
            client.json("CLUSTER accept-loss");
            false
        }
        record => {
            left.push(record.strip_prefix("OK ").expect("a record").to_owned());
            false
        }
    });
    let expected: Vec<String> = (0..50).map(|record| record.to_string()).chain(["new".to_owned()]).collect();
    assert_eq!(left, expected);
    let lost = client.json("STATE t")["possible_loss"].clone();
    assert_eq!(lost[0], json!({ "from": 50, "next": 100, "exact": true }));
    assert_eq!((&lost[1]["from"], &lost[1]["exact"], &lost[2]), (&json!(100), &json!(false), &Value::Null));
}

#[test]
fn a_consumer_reaches_the_end_before_a_gap_and_an_open_transaction_behind_it() {
    let mut broker = TestBroker::start();
    assert_eq!(broker.client().call("REGISTER t segment_entries=2"), "OK");
    put_all(&mut broker.client(), "t", 0..4);
    eventually("both segments are sealed", || broker.client().json("STATE t")["current_segment"] == 3);
    broker.stop();
    std::fs::remove_file(&segment_files(broker.dir.path())[1]).expect("removable");
    broker.restart();
    let mut client = Client::connect(&broker);
    eventually("the gap is recorded", || client.fetch("t", 2, 0).error_code == 2);
    broker.client().json("CLUSTER accept-loss");
    assert_eq!(read_to_end(&mut client, 0, READ_COMMITTED, 1), [Seen::Record(0), Seen::Record(1)]);
    Producer::new(&broker, "p").send(&["open"]);
    assert_eq!(read_to_end(&mut client, 1, READ_COMMITTED, 1), [Seen::Record(1), Seen::Marker(3)]);
}

#[test]
fn a_reboot_leaves_no_gap_in_a_transaction_on_a_page_cache_topic() {
    let dir = tempfile::tempdir().expect("temp dir");
    let broker = Broker::start_in(dir.path(), &NO_PERIODIC_FSYNC);
    assert_eq!(RawClient::connect(broker.address).call("REGISTER t durability=page-cache"), "OK");
    let mut producer = Producer::over(Client::over(RawClient::connect(broker.address)), "p");
    producer.send(&["committed"]).commit();
    producer.send(&["open"]);
    drop(broker);
    reboot(dir.path());

    let broker = Broker::start_in(dir.path(), &NO_PERIODIC_FSYNC);
    producer.client = Client::over(RawClient::connect(broker.address));
    producer.send(&["later"]).commit();
    let mut client = RawClient::connect(broker.address);
    assert_eq!([(); 3].map(|()| client.call("GET t g")), ["OK committed", "OK open", "OK later"]);
    assert_eq!(client.json("STATE t")["possible_loss"], json!([]));
}

/// Returns true if the last segment of every topic has a clean marker.
fn all_have_clean_markers(dir: &Path, topics: usize) -> bool {
    let bytes = std::fs::read(dir.join("fences")).unwrap_or_default();
    let entries = bytes.as_chunks::<{ FenceEntry::BYTES }>().0.iter().filter_map(|slot| FenceEntry::decode(slot).ok());
    let newest: std::collections::HashMap<_, _> = entries.map(|entry| (entry.uid, entry)).collect();
    newest.values().filter(|entry| entry.clean_length.is_some()).count() == topics
}

#[test]
fn no_loss_is_reported_for_topics_that_were_idle_or_empty() {
    let dir = tempfile::tempdir().expect("temp dir");
    let broker = Broker::start_in(dir.path(), &["--flush-interval-ms", "50"]);
    let mut client = RawClient::connect(broker.address);
    for topic in ["empty", "idle"] {
        assert_eq!(client.call(format!("REGISTER {topic} durability=page-cache")), "OK");
    }
    put_all(&mut client, "idle", 0..10);
    eventually("both replicas have a clean marker", || all_have_clean_markers(dir.path(), 2));
    drop(broker);
    reboot(dir.path());

    let broker = Broker::start_in(dir.path(), &NO_PERIODIC_FSYNC);
    let mut client = RawClient::connect(broker.address);
    for topic in ["empty", "idle"] {
        assert_eq!(client.json(&format!("STATE {topic}"))["possible_loss"], json!([]), "{topic}");
    }
    // A new write invalidates the clean marker.
    put_all(&mut client, "idle", 10..11);
    drop(broker);
    reboot(dir.path());
    let broker = Broker::start_in(dir.path(), &NO_PERIODIC_FSYNC);
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.json("STATE empty")["possible_loss"], json!([]));
    assert_eq!(client.json("STATE idle")["possible_loss"][0]["from"], 11);
}
