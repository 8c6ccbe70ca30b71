//! The offline tools `verify` and `dump`. The tests of `force-new-cluster` need a cluster.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use kafka_protocol::records::Compression;
use serde_json::{Value, json};
use tempfile::TempDir;
use walrus_testkit::eventually;
use walrus_testkit::frames::{batch, frame, produce_request};
use walrus_testkit::process::Broker;
use walrus_testkit::runbook::{Runbook, contents, tool};
use walrus_testkit::text::RawClient;

const DAMAGED: i32 = 3;
const IN_USE: i32 = 4;

/// Writes `record 0` to `record 11`, one per batch and five per segment, and then one compressed Kafka batch. Ends the
/// broker with `signal`.
fn written(settings: &str, signal: i32) -> TempDir {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut broker = Broker::start_in(dir.path(), &[]);
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.call(format!("REGISTER t segment_entries=5 {settings}")), "OK");
    (0..12).for_each(|number| assert_eq!(client.call(format!("PUT t record {number}")), "OK"));
    let produce = produce_request("t", batch(&[&b"text"[..], &b"\xff"[..]], Compression::Gzip), -1);
    let mut producer = RawClient::connect(broker.address);
    producer.send_bytes(&frame(&produce, 7, 1));
    eventually("the batch is stored", || client.json("STATE t")["next_offset"] == 14);
    broker.process.signal(signal);
    broker.process.wait();
    dir
}

fn segment_files(dir: &Path) -> Vec<PathBuf> {
    let listed = tool(&["dump", "--json"], dir).with_code(0).json_lines();
    listed.iter().map(|segment| segment["file"].as_str().expect("a path").into()).collect()
}

fn position_of(path: &Path, needle: &[u8]) -> u64 {
    let bytes = fs::read(path).expect("is readable");
    bytes.windows(needle.len()).position(|window| window == needle).expect("the file has the bytes") as u64
}

fn flip_bit(path: &Path, position: u64) {
    let (file, mut byte) = (OpenOptions::new().read(true).write(true).open(path).expect("opens"), [0]);
    file.read_exact_at(&mut byte, position).expect("reads");
    file.write_all_at(&[byte[0] ^ 1], position).expect("writes");
}

fn problems(dir: &Path, code: i32) -> Vec<Value> {
    let report = tool(&["verify", "--json"], dir).with_code(code).json_lines().remove(0);
    report["problems"].as_array().expect("a list").clone()
}

fn values(lines: &[Value]) -> Vec<&str> {
    lines.iter().filter(|line| line["type"] == "record").filter_map(|line| line["value"].as_str()).collect()
}

#[test]
fn the_tools_refuse_a_directory_that_is_in_use_or_is_no_data_directory() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for name in ["verify", "dump", "force-new-cluster"] {
        assert!(tool(&[name], dir.path()).with_code(1).stderr.contains("not a data directory"));
        assert!(tool(&[name, "--help"], dir.path()).with_code(0).stdout.contains("Exit codes"));
    }
    let broker = Broker::start_in(dir.path(), &[]);
    let mut client = RawClient::connect(broker.address);
    assert_eq!([client.call("REGISTER t"), client.call("PUT t x")], ["OK", "OK"]);
    let file = &walrus_testkit::process::segment_files(dir.path())[0];
    for (name, path) in
        [("verify", dir.path()), ("dump", dir.path()), ("dump", file), ("force-new-cluster", dir.path())]
    {
        let error = tool(&[name, "--json"], path).with_code(IN_USE).stderr;
        assert_eq!(serde_json::from_str::<Value>(&error).expect("JSON")["ok"], false);
    }
}

#[test]
fn the_runbook_for_verify_finds_a_corrupt_record_and_changes_nothing() {
    let dir = written("durability=page-cache", libc::SIGTERM);
    let before = contents(dir.path());
    let intact = tool(&["verify"], dir.path()).with_code(0).stdout;
    assert!(intact.contains("14 records in 13 batches") && intact.contains("No damage"), "{intact}");
    assert!(before == contents(dir.path()), "a file has changed");

    let file = &segment_files(dir.path())[1];
    flip_bit(file, position_of(file, b"record 7"));
    let mut runbook = Runbook::named("Verify a data directory");
    let damaged = runbook.next_step(dir.path(), "").with_code(DAMAGED).stdout;
    assert!(damaged.contains("a batch is corrupt (t/0, offsets 7 to 7)"), "{damaged}");
    runbook.finish();
}

#[test]
fn verify_finds_a_flipped_bit_in_every_kind_of_structure() {
    let dir = written("durability=page-cache", libc::SIGTERM);
    let (files, path) = (segment_files(dir.path()), |name: &str| dir.path().join(name));
    let (sealed, open, log) = (&files[0], &files[2], path("metadata/log"));
    let footer = position_of(sealed, b"WFTR");
    for (what, file, position) in [
        ("file header", sealed, 20),
        ("flushed mark", open, 512 + 16),
        ("batch magic", sealed, 4096),
        ("batch version", sealed, 4096 + 4),
        ("batch length", sealed, 4096 + 13),
        ("last sealed batch", sealed, position_of(sealed, b"record 4")),
        ("last open batch", open, position_of(open, b"record 11") + 100),
        ("index", sealed, footer - 1),
        ("footer magic", sealed, footer),
        ("footer count", sealed, footer + 40),
        ("fence entry", &path("fences"), 64 + 8),
        ("Raft log", &log, position_of(&log, b"CreateTopic")),
        ("snapshot", &path("metadata/snapshot"), 12),
        ("store.json", &path("store.json"), 0),
        ("cluster.json", &path("metadata/cluster.json"), 0),
    ] {
        flip_bit(file, position);
        let found = tool(&["verify"], dir.path());
        let name = file.file_name().and_then(|name| name.to_str()).expect("a name");
        assert!(found.code == DAMAGED && found.stdout.contains(name), "{what}: {found:#?}");
        flip_bit(file, position);
    }
    assert_eq!(problems(dir.path(), 0), [] as [Value; 0]);
}

#[test]
fn verify_reports_the_offsets_of_missing_and_truncated_replicas() {
    let dir = written("durability=page-cache", libc::SIGTERM);
    let files = segment_files(dir.path());
    fs::remove_file(&files[0]).expect("the file exists");
    let file = OpenOptions::new().write(true).open(&files[1]).expect("opens");
    file.set_len(position_of(&files[1], b"record 8")).expect("truncates");
    let found = problems(dir.path(), DAMAGED);
    for offsets in [json!({ "from": 0, "next": 5 }), json!({ "from": 8, "next": 10 })] {
        assert!(found.iter().any(|problem| problem["offsets"] == offsets), "{found:#?}");
    }
}

#[test]
fn after_a_crash_the_tools_read_the_journal_and_a_torn_write_is_no_damage() {
    let dir = written("durability=synced", libc::SIGKILL);
    let open = segment_files(dir.path()).remove(2);
    // A power failure can take the batches that were fsynced only in the journal.
    let file = OpenOptions::new().write(true).open(&open).expect("opens");
    file.set_len(4096).expect("truncates");
    file.write_all_at(b"torn", 8192).expect("writes");
    let dumped = tool(&["dump", "--records", "--json"], &open).with_code(0).json_lines();
    assert_eq!(values(&dumped), ["record 10", "record 11", "text"]);
    let found = problems(dir.path(), 0);
    assert!(found.iter().any(|problem| problem["severity"] == "warning"), "{found:#?}");

    let journal = dir.path().join("journal");
    flip_bit(&journal, position_of(&journal, b"record 10"));
    assert!(problems(dir.path(), DAMAGED).iter().any(|problem| problem["description"] == "a round is corrupt"));
}

#[test]
fn the_runbook_for_dump_saves_the_records_around_a_corrupt_batch() {
    let dir = written("durability=page-cache", libc::SIGTERM);
    let open = segment_files(dir.path()).remove(2);
    flip_bit(&open, position_of(&open, b"record 11"));
    let mut runbook = Runbook::named("Read the records of a stopped node");
    let listed = runbook.next_step(dir.path(), "").with_code(0).stdout;
    assert!(listed.contains(r#"partition="t/0" base_offset=5 sealed_records=5"#), "{listed}");
    let lines = runbook.next_step(&open, "").with_code(DAMAGED).json_lines();
    runbook.finish();
    assert_eq!(values(&lines), ["record 10", "text"]);
    let [.., binary, problem] = &lines[..] else { panic!("{lines:#?}") };
    let expected = json!({
        "type": "record", "offset": 13, "index": 3, "timestamp_ms": 1001, "key": "key 1", "value_base64": "/w==",
        "headers": [{ "key": "h", "value": "1" }],
    });
    assert_eq!(*binary, expected);
    assert_eq!(problem["offsets"], json!({ "from": 11, "next": 12 }));

    let elsewhere = tempfile::NamedTempFile::new().expect("a temporary file");
    fs::copy(&open, elsewhere.path()).expect("copies");
    let copied = tool(&["dump", "--records", "--json"], elsewhere.path()).with_code(DAMAGED).json_lines();
    assert_eq!(values(&copied), ["record 10", "text"], "a copy is readable without its directory");
}
