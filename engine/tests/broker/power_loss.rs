//! The machine loses its power while a topic in the page-cache tier has records that no flush has reached:
//! readers get what is left and everything new, and are told what is missing.

use std::path::Path;

use serde_json::{Value, json};
use walrus_store::format::FenceEntry;

use crate::process::Process;
use crate::support::{Raw, eventually, parse_fetched};

/// Nothing is flushed before the crash unless a segment ends.
const LAZY: [&str; 2] = ["--flush-interval-ms", "3600000"];

/// The machine is another run now.
fn reboot(dir: &Path) {
    let path = dir.join("store.json");
    let text = std::fs::read_to_string(&path).expect("an identity");
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("a boot id");
    std::fs::write(&path, text.replace(boot.trim(), "another-boot")).expect("writable");
}

/// What is left of files that were never flushed.
fn lose_all_segments(dir: &Path) {
    for entry in std::fs::read_dir(dir.join("segments")).expect("segments") {
        std::fs::remove_file(entry.expect("an entry").path()).expect("removable");
    }
}

fn put_all(client: &mut Raw, topic: &str, records: std::ops::Range<u64>) {
    records.for_each(|record| assert_eq!(client.call(format!("PUT {topic} {record}")), "OK"));
}

fn committed(client: &mut Raw, topic: &str, group: &str) -> Option<u64> {
    client.json(&format!("STATE {topic}"))["cursors"][group].as_u64()
}

#[test]
fn who_had_read_to_the_end_gets_every_new_record_and_sees_the_gap() {
    let dir = tempfile::tempdir().expect("temp dir");
    let process = Process::start_with(dir.path(), &LAZY);
    let mut client = Raw::connect(process.address);
    assert_eq!(client.call("REGISTER t"), "OK");
    put_all(&mut client, "t", 0..300);
    (0..300).for_each(|record| assert_eq!(client.call("GET t g"), format!("OK {record}")));
    eventually("the position is durable", || committed(&mut client, "t", "g") == Some(300));
    drop(process);
    lose_all_segments(dir.path());
    reboot(dir.path());

    let process = Process::start_with(dir.path(), &LAZY);
    let mut client = Raw::connect(process.address);
    put_all(&mut client, "t", 300..400);
    (300..400).for_each(|record| assert_eq!(client.call("GET t g"), format!("OK {record}")));
    assert_eq!(client.call("GET t g"), "EMPTY");
    // A reader that keeps its own offset stood at 300.
    client.send("FETCH t 300 1000");
    let (next, records) = parse_fetched(&client.receive());
    assert_eq!(records.len(), 100);
    let first = next - 100;
    assert!(first > 300, "no offset is given to a second record");
    let state = client.json("STATE t");
    assert_eq!(state["possible_loss"], json!([{ "from": 0, "next": first, "exact": false }]));
    eventually("the position is durable", || committed(&mut client, "t", "g") == Some(next));
    assert_eq!(state["next_offset"], next);
}

#[test]
fn a_segment_that_was_sealed_and_is_gone_is_skipped_and_reported_to_the_record() {
    let dir = tempfile::tempdir().expect("temp dir");
    let process = Process::start_with(dir.path(), &LAZY);
    let mut client = Raw::connect(process.address);
    assert_eq!(client.call("REGISTER t segment_entries=50"), "OK");
    put_all(&mut client, "t", 0..120);
    drop(process);
    for entry in std::fs::read_dir(dir.path().join("segments")).expect("segments") {
        let path = entry.expect("an entry").path();
        if !path.to_string_lossy().ends_with("-0000000001.seg") {
            std::fs::remove_file(path).expect("removable");
        }
    }
    reboot(dir.path());

    let process = Process::start_with(dir.path(), &LAZY);
    let mut client = Raw::connect(process.address);
    assert_eq!(client.call("PUT t new"), "OK");
    let mut left = Vec::new();
    eventually("the whole topic can be read", || match client.call("GET t g").as_str() {
        "EMPTY" => true,
        // Until it is certain that nobody has the rest.
        refusal if refusal.starts_with("ERR NotReady") => false,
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

/// Is it on record that each topic's last segment is flushed and at rest?
fn all_settled(dir: &Path, topics: usize) -> bool {
    let bytes = std::fs::read(dir.join("fences")).unwrap_or_default();
    let entries = bytes.chunks_exact(FenceEntry::BYTES).filter_map(|slot| FenceEntry::decode(slot).ok());
    let newest: std::collections::HashMap<_, _> = entries.map(|entry| (entry.uid, entry)).collect();
    newest.values().filter(|entry| entry.settled.is_some()).count() == topics
}

#[test]
fn no_loss_is_reported_for_topics_that_were_idle_or_empty() {
    let dir = tempfile::tempdir().expect("temp dir");
    let process = Process::start_with(dir.path(), &["--flush-interval-ms", "50"]);
    let mut client = Raw::connect(process.address);
    for topic in ["empty", "idle"] {
        assert_eq!(client.call(format!("REGISTER {topic}")), "OK");
    }
    put_all(&mut client, "idle", 0..10);
    eventually("both are at rest", || all_settled(dir.path(), 2));
    drop(process);
    reboot(dir.path());

    let process = Process::start_with(dir.path(), &LAZY);
    let mut client = Raw::connect(process.address);
    for topic in ["empty", "idle"] {
        assert_eq!(client.json(&format!("STATE {topic}"))["possible_loss"], json!([]), "{topic}");
    }
    // Now it is busy again.
    put_all(&mut client, "idle", 10..11);
    drop(process);
    reboot(dir.path());
    let process = Process::start_with(dir.path(), &LAZY);
    let mut client = Raw::connect(process.address);
    assert_eq!(client.json("STATE empty")["possible_loss"], json!([]));
    assert_eq!(client.json("STATE idle")["possible_loss"][0]["from"], 11);
}
