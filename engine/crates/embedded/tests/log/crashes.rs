//! Recovery after SIGKILL, and after power failures that are imitated by editing the files of a killed process.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;
use walrus_embedded::{Durability, Log, Options};
use walrus_store::format::{FlushedMark, MARK_POSITION};

use crate::support::{fill, offsets, record, segment_files, small};

const DIR_VARIABLE: &str = "WALRUS_LOG_TEST_DIR";

/// Runs `work` in a child process, which is this test again, and kills it once `work` has called [`report`] `reports`
/// times. Returns the last value that it reported before it died.
fn kill_during(dir: &Path, reports: usize, work: impl FnOnce(&Path) -> Log) -> u64 {
    if let Some(child_dir) = std::env::var_os(DIR_VARIABLE) {
        // The parent removes its own directory, but cannot know about the one that the child has just made.
        fs::remove_dir(dir).unwrap();
        let _log = work(Path::new(&child_dir));
        // Wait to be killed, or for the parent to die.
        let _ = std::io::stdin().read_line(&mut String::new());
        std::process::exit(1);
    }
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args([std::thread::current().name().unwrap(), "--exact", "--nocapture"])
        .env(DIR_VARIABLE, dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut values = lines.filter_map(|line| line.unwrap().split_once("reported ")?.1.parse().ok());
    let before = values.nth(reports - 1).expect("the child reports");
    child.kill().unwrap();
    assert_eq!(child.wait().unwrap().signal(), Some(9));
    values.last().unwrap_or(before)
}

fn report(value: u64) {
    println!("reported {value}");
}

fn edit_json(path: &Path, edit: impl FnOnce(&mut Value)) {
    let mut json = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
    edit(&mut json);
    fs::write(path, json.to_string()).unwrap();
}

fn reboot(dir: &Path) {
    edit_json(&dir.join("store/store.json"), |json| json["boot_id"] = "another boot".into());
}

fn truncate(path: &Path, length: u64) {
    fs::File::options().write(true).open(path).unwrap().set_len(length).unwrap();
}

/// Drops everything from the segment files that has not been fsynced, and reboots.
fn cut_power(dir: &Path) {
    for path in segment_files(dir) {
        let mark = FlushedMark::decode(&fs::read(&path).unwrap()[MARK_POSITION as usize..][..FlushedMark::BYTES]);
        truncate(&path, mark.position.max(4096));
    }
    reboot(dir);
}

#[test]
fn sigkill_during_rollover_retention_and_deletion_loses_nothing_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let mut start = 0;
    for round in 0..8 {
        let acknowledged = kill_during(dir.path(), 20 + 13 * round, |dir| {
            let log = Log::open(dir, Options { retention_bytes: Some(30_000), ..small() }).unwrap();
            let topic = log.create_topic("t").unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    loop {
                        log.apply_retention().unwrap();
                        fill(&log.create_topic("brief").unwrap(), 12);
                        log.delete_topic("brief").unwrap();
                    }
                });
                loop {
                    let batch = [0, 1, 2].map(|number| record(topic.end_offset() + number));
                    report(topic.append_batch(&batch.each_ref().map(Vec::as_slice)).unwrap().end);
                }
            })
        });
        let log = Log::open(dir.path(), small()).unwrap();
        let topic = log.topic("t").unwrap();
        let end = topic.end_offset();
        assert!(end == acknowledged || end == acknowledged + 3, "{end} after {acknowledged} were acknowledged");
        assert!(topic.start_offset() >= start && (topic.start_offset() == 0 || topic.size_bytes() >= 30_000));
        start = topic.start_offset();
        assert_eq!(offsets(&topic), (start..end).collect::<Vec<_>>());
        if let Some(brief) = log.topic("brief") {
            assert_eq!(offsets(&brief), (0..brief.end_offset()).collect::<Vec<_>>());
        }
    }
}

#[test]
fn a_power_failure_keeps_what_was_synced_and_reuses_no_offset() {
    let dir = tempfile::tempdir().unwrap();
    kill_during(dir.path(), 1, |dir| {
        let log = Log::open(dir, Options { durability: Durability::PageCache, ..small() }).unwrap();
        let topic = log.create_topic("t").unwrap();
        fill(&topic, 24);
        let mut appender = topic.appender();
        appender.enqueue(&record(24)).unwrap();
        log.sync().unwrap();
        fill(&topic, 3);
        report(0);
        log
    });
    cut_power(dir.path());
    // An open that is interrupted before it writes the manifest must not make the next one forget the power failure.
    let config = walrus_store::StoreConfig::new(dir.path().join("store"));
    drop(walrus_store::Store::begin(config, std::sync::Arc::new(walrus_common::platform::disk::RealDisk)).unwrap());
    let mut expected = (0..25).collect::<Vec<_>>();
    for next in [1 << 32, (1 << 32) + 1] {
        let log = Log::open(dir.path(), Options { durability: Durability::Synced, ..small() }).unwrap();
        let topic = log.topic("t").unwrap();
        assert_eq!((topic.gaps().pop(), topic.end_offset()), (Some(25..1 << 32), next));
        fill(&topic, 1);
        expected.push(next);
        assert_eq!(offsets(&topic), expected);
        log.close().unwrap();
        reboot(dir.path());
    }
}

#[test]
fn segments_after_one_that_a_power_failure_shortened_keep_their_offsets() {
    let dir = tempfile::tempdir().unwrap();
    kill_during(dir.path(), 1, |dir| {
        let log = Log::open(dir, Options { durability: Durability::PageCache, ..small() }).unwrap();
        fill(&log.create_topic("t").unwrap(), 25);
        report(0);
        log
    });
    let files = segment_files(dir.path());
    let mut bytes = fs::read(&files[1]).unwrap();
    bytes[MARK_POSITION as usize..][..FlushedMark::BYTES].fill(0);
    let torn = bytes.windows(record(14).len()).position(|window| window == record(14)).unwrap();
    fs::write(&files[1], &bytes[..torn]).unwrap();
    reboot(dir.path());
    // The second open reads the footers that the first one wrote.
    for _ in 0..2 {
        let log = Log::open(dir.path(), small()).unwrap();
        let topic = log.topic("t").unwrap();
        assert_eq!(topic.gaps(), [14..20, 25..1 << 32]);
        assert_eq!(offsets(&topic), (0..14).chain(20..25).collect::<Vec<_>>());
    }
}

#[test]
fn synced_records_survive_a_power_failure_without_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    kill_during(dir.path(), 1, |dir| {
        let log = Log::open(dir, Options { durability: Durability::Synced, ..small() }).unwrap();
        fill(&log.create_topic("t").unwrap(), 25);
        report(0);
        log
    });
    cut_power(dir.path());
    let log = Log::open(dir.path(), small()).unwrap();
    let topic = log.topic("t").unwrap();
    assert_eq!((offsets(&topic), topic.end_offset()), ((0..25).collect::<Vec<_>>(), 25));
}

#[test]
fn files_that_a_crash_left_behind_do_not_bring_deleted_records_back() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path(), small()).unwrap();
    log.create_topics(&["kept", "deleted"]).unwrap().iter().for_each(|topic| fill(topic, 30));
    log.close().unwrap();
    let files: Vec<_> = segment_files(dir.path()).into_iter().map(|path| (fs::read(&path).unwrap(), path)).collect();
    let log = Log::open(dir.path(), Options { retention_bytes: Some(1), ..small() }).unwrap();
    log.delete_topic("deleted").unwrap();
    log.apply_retention().unwrap();
    log.create_topic("deleted").unwrap();
    log.close().unwrap();
    files.into_iter().for_each(|(bytes, path)| fs::write(path, bytes).unwrap());
    let log = Log::open(dir.path(), small()).unwrap();
    assert_eq!(offsets(&log.topic("kept").unwrap()), (20..30).collect::<Vec<_>>());
    assert_eq!((log.topic("deleted").unwrap().end_offset(), segment_files(dir.path()).len()), (0, 1));
}

#[test]
fn a_segment_after_a_gap_that_has_no_valid_batch_causes_no_offset_to_be_reused() {
    let dir = tempfile::tempdir().unwrap();
    kill_during(dir.path(), 1, |dir| {
        fill(&Log::open(dir, small()).unwrap().create_topic("t").unwrap(), 5);
        fs::remove_file(&segment_files(dir)[0]).unwrap();
        let log = Log::open(dir, small()).unwrap();
        fill(&log.topic("t").unwrap(), 1);
        log.sync().unwrap();
        report(0);
        log
    });
    let path = segment_files(dir.path()).pop().unwrap();
    let mut bytes = fs::read(&path).unwrap();
    let position = bytes.windows(record(5).len()).position(|window| window == record(5)).unwrap();
    bytes[position] ^= 1;
    fs::write(path, bytes).unwrap();
    // The second open no longer sees this segment as one of the last run.
    for _ in 0..2 {
        assert!(Log::open(dir.path(), small()).unwrap().topic("t").unwrap().end_offset() > 5);
    }
}
