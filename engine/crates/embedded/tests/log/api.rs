//! Appends, reads, retention and errors, without crashes.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use walrus_embedded::{Durability, Error, Log, Options};
use walrus_wait::{WAIT_TIMEOUT, eventually};

use crate::support::{fill, offsets, record, segment_files, small};

#[test]
fn topics_and_offsets_continue_after_a_close_with_other_options() {
    let dir = tempfile::tempdir().unwrap();
    let by_size = Options { segment_bytes: 1, io_uring: false, ..Options::default() };
    for (round, options) in (1..).zip([small(), by_size, Options { durability: Durability::Synced, ..small() }]) {
        let log = Log::open(dir.path().join("new/log"), options).unwrap();
        let topics = log.create_topics(&["b", "a/ü", "b"]).unwrap();
        fill(&topics[0], 15);
        assert_eq!(offsets(&topics[2]), (0..15 * round).collect::<Vec<_>>());
        assert_eq!((topics[0].gaps(), topics[1].end_offset()), (vec![], 0));
        assert_eq!(log.topics().iter().map(walrus_embedded::Topic::name).collect::<Vec<_>>(), ["a/ü", "b"]);
        log.close().unwrap();
    }
    assert_eq!(segment_files(&dir.path().join("new/log")).len(), 2 + 15 + 2);
}

#[test]
fn dropping_the_log_writes_enqueued_records_and_unlocks_it_while_handles_remain() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path(), small()).unwrap();
    let topic = log.create_topic("t").unwrap();
    let mut appender = topic.appender();
    appender.enqueue(&record(0)).unwrap();
    assert!(topic.read(0, 100).unwrap().is_empty(), "a record in memory is not readable");
    assert!(matches!(Log::open(dir.path(), small()), Err(Error::InUse { pid, .. }) if pid == std::process::id()));
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| topic.wait_for(1, WAIT_TIMEOUT));
        drop(log);
        assert!(matches!(waiting.join().unwrap(), Err(Error::Closed)));
    });
    assert!(matches!(appender.enqueue(b"x"), Err(Error::Closed)));
    assert!(matches!(topic.read(0, 100), Err(Error::Closed)));
    assert_eq!(offsets(&Log::open(dir.path(), small()).unwrap().topic("t").unwrap()), [0]);
}

#[test]
fn concurrent_readers_see_every_batch_of_concurrent_appenders_at_its_offsets() {
    const BATCHES: u16 = 300;
    for durability in [Durability::PageCache, Durability::Synced] {
        let dir = tempfile::tempdir().unwrap();
        let log = Log::open(dir.path(), Options { durability, segment_records: 100, ..small() }).unwrap();
        let topic = log.create_topic("t").unwrap();
        let write = |writer: u16| {
            let (mut appender, mut written) = (topic.appender(), Vec::new());
            for number in 0..BATCHES {
                let batch = [0, 1, 2].map(|part| format!("{writer} {number} {part}").into_bytes());
                let offsets = appender.enqueue_batch(&batch.each_ref().map(Vec::as_slice)).unwrap();
                if number % 7 == writer {
                    assert!(appender.wait_for(offsets.start, WAIT_TIMEOUT).unwrap());
                    assert!(appender.acknowledged_end() >= offsets.end && topic.end_offset() >= offsets.end);
                }
                written.extend(offsets.zip(batch));
            }
            appender.flush().unwrap();
            written
        };
        let read = || {
            let mut found = Vec::new();
            while found.len() < 4 * 3 * usize::from(BATCHES) {
                assert!(topic.wait_for(found.len() as u64, WAIT_TIMEOUT).unwrap());
                let records = topic.read(found.len() as u64, usize::MAX).unwrap();
                assert!(!records.is_empty());
                found.extend(records.iter().map(|(offset, bytes)| (offset, bytes.to_vec())));
            }
            found
        };
        std::thread::scope(|scope| {
            let readers = [scope.spawn(read), scope.spawn(read)];
            let writers = [0, 1, 2, 3].map(|writer| scope.spawn(move || write(writer)));
            let mut written: Vec<_> = writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect();
            written.sort();
            readers.into_iter().for_each(|reader| assert_eq!(reader.join().unwrap(), written));
        });
    }
}

#[test]
fn retention_by_size_keeps_at_least_the_limit_and_is_permanent() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path(), Options { retention_bytes: Some(15_000), ..small() }).unwrap();
    let topic = log.create_topic("t").unwrap();
    fill(&topic, 100);
    log.apply_retention().unwrap();
    // A segment has a header of 4,096 bytes and ten batches of 178.
    assert_eq!((topic.start_offset(), topic.size_bytes(), segment_files(dir.path()).len()), (70, 3 * 5_876, 3));
    assert!(matches!(topic.read(69, 1), Err(Error::OutOfRange { offset: 69, start_offset: 70, end_offset: 100 })));
    log.close().unwrap();
    let log = Log::open(dir.path(), small()).unwrap();
    let topic = log.topic("t").unwrap();
    assert_eq!((offsets(&topic), topic.gaps()), ((70..100).collect::<Vec<_>>(), vec![]));
}

#[test]
fn retention_by_age_empties_an_idle_topic_without_resetting_its_offsets() {
    let dir = tempfile::tempdir().unwrap();
    let open = |age| Log::open(dir.path(), Options { retention_age: Some(age), ..small() }).unwrap();
    for _ in 0..2 {
        let log = open(Duration::from_hours(1));
        let topic = log.create_topic("t").unwrap();
        fill(&topic, 12);
        log.apply_retention().unwrap();
        assert_eq!(topic.start_offset(), 0);
    }
    let log = open(Duration::from_millis(1));
    let topic = log.topic("t").unwrap();
    fill(&topic, 1);
    eventually("the background thread has deleted everything", || topic.start_offset() == 25);
    log.close().unwrap();
    assert!(segment_files(dir.path()).is_empty());
    assert_eq!(open(Duration::MAX).topic("t").unwrap().append(b"x").unwrap(), 25);
}

#[test]
fn the_handles_of_a_deleted_topic_do_not_reach_its_successor() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path(), small()).unwrap();
    let old = log.create_topic("t").unwrap();
    fill(&old, 25);
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| old.wait_for(25, WAIT_TIMEOUT));
        assert!(log.delete_topic("t").unwrap() && !log.delete_topic("t").unwrap());
        assert!(matches!(waiting.join().unwrap(), Err(Error::Deleted)));
    });
    assert!(segment_files(dir.path()).is_empty());
    let new = log.create_topic("t").unwrap();
    assert!(matches!(old.append(b"x"), Err(Error::Deleted)) && matches!(old.read(0, 1), Err(Error::Deleted)));
    fill(&new, 1);
    assert_eq!(offsets(&new), [0]);
}

#[test]
fn bad_input_is_rejected_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(Log::open(dir.path(), Options { segment_records: 0, ..small() }), Err(Error::Invalid(_))));
    let log = Log::open(dir.path(), Options { write_buffer_bytes: 64 << 10, ..small() }).unwrap();
    assert!(matches!(log.create_topics(&["t", ""]), Err(Error::Invalid(_))) && log.topics().is_empty());
    let topic = log.create_topic("t").unwrap();
    assert!(matches!(topic.append(&vec![0; 32 << 10]), Err(Error::TooLarge { .. })));
    assert!(matches!(topic.read(1, 1), Err(Error::OutOfRange { .. })));
    assert!(matches!(topic.appender().wait_for(0, WAIT_TIMEOUT), Err(Error::Invalid(_))));
    assert!(!topic.wait_for(0, Duration::from_millis(1)).unwrap());
    assert_eq!((topic.append_batch(&[]).unwrap(), topic.append(b"").unwrap()), (0..0, 0));
    assert_eq!(topic.read(0, 0).unwrap().iter().collect::<Vec<_>>(), [(0, &b""[..])]);
}

#[test]
fn a_broker_directory_is_rejected_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    drop(walrus_store::Store::open(walrus_store::StoreConfig::new(dir.path())).unwrap());
    let before = fs::read_dir(dir.path()).unwrap().count();
    assert!(matches!(Log::open(dir.path(), small()), Err(Error::BrokerDirectory { .. })));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), before);
}

/// Returns the modification time and the contents of `path` and of everything below it.
fn tree(path: &Path) -> Vec<(PathBuf, SystemTime, Option<Vec<u8>>)> {
    let modified = fs::metadata(path).unwrap().modified().unwrap();
    let mut entries = vec![(path.to_owned(), modified, fs::read(path).ok())];
    for child in fs::read_dir(path).into_iter().flatten() {
        entries.extend(tree(&child.unwrap().path()));
    }
    entries
}

#[test]
fn the_directory_of_another_release_is_rejected_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path(), small()).unwrap();
    fill(&log.create_topic("t").unwrap(), 3);
    log.close().unwrap();

    for version in [4, walrus_store::format::STORE_VERSION + 1] {
        fs::write(dir.path().join("store/store.json"), format!(r#"{{"format_version": {version}}}"#)).unwrap();
        let before = tree(dir.path());
        let error = Log::open(dir.path(), small()).unwrap_err();
        assert!(matches!(error, Error::UnsupportedFormat { found, .. } if found == version), "{error}");
        assert!(tree(dir.path()) == before, "format {version} was changed");
    }
}

#[test]
fn a_missing_or_outdated_manifest_is_rejected_without_deleting_topics() {
    let dir = tempfile::tempdir().unwrap();
    let (open, path) = (|| Log::open(dir.path(), small()), dir.path().join("log.json"));
    open().unwrap().close().unwrap();
    let outdated = fs::read(&path).unwrap();
    fill(&open().unwrap().create_topic("t").unwrap(), 3);
    let current = fs::read(&path).unwrap();
    fs::write(&path, outdated).unwrap();
    assert!(matches!(open(), Err(Error::Mismatch { .. })));
    fs::remove_file(&path).unwrap();
    assert!(matches!(open(), Err(Error::Mismatch { .. })));
    fs::write(&path, current).unwrap();
    assert_eq!(offsets(&open().unwrap().topic("t").unwrap()), [0, 1, 2]);
    fs::remove_dir_all(dir.path().join("store")).unwrap();
    assert!(matches!(open(), Err(Error::Mismatch { .. })));
}

#[test]
fn a_segment_of_another_log_is_rejected() {
    let [own, other] = [0, 3].map(|records| {
        let dir = tempfile::tempdir().unwrap();
        fill(&Log::open(dir.path(), small()).unwrap().create_topic("t").unwrap(), records);
        dir
    });
    let foreign = segment_files(other.path()).remove(0);
    let copy = own.path().join(foreign.strip_prefix(other.path()).unwrap());
    fs::copy(foreign, &copy).unwrap();
    assert!(matches!(Log::open(own.path(), small()), Err(Error::Mismatch { path }) if path == copy));

    fs::remove_file(copy).unwrap();
    assert_eq!(Log::open(own.path(), small()).unwrap().topic("t").unwrap().end_offset(), 0);
}

#[test]
fn damage_and_missing_files_are_reported_and_move_no_offset() {
    let dir = tempfile::tempdir().unwrap();
    fill(&Log::open(dir.path(), small()).unwrap().create_topic("t").unwrap(), 35);
    let files = segment_files(dir.path());
    let mut bytes = fs::read(&files[2]).unwrap();
    let position = bytes.windows(record(23).len()).position(|window| window == record(23)).unwrap();
    bytes[position] ^= 1;
    fs::write(&files[2], bytes).unwrap();
    [1, 3].into_iter().for_each(|number| fs::remove_file(&files[number]).unwrap());
    let log = Log::open(dir.path(), small()).unwrap();
    let topic = log.topic("t").unwrap();
    assert_eq!(topic.gaps(), [10..20, 30..35]);
    for (offset, lost) in [(10, 10..20), (12, 10..20), (30, 30..35)] {
        assert!(matches!(topic.read(offset, 1 << 20), Err(Error::Corrupt { offsets, .. }) if offsets == lost));
    }
    assert_eq!(topic.read(20, 1 << 20).unwrap().iter().map(|(offset, _)| offset).collect::<Vec<_>>(), [20, 21, 22]);
    assert!(matches!(topic.read(23, 1 << 20), Err(Error::Corrupt { offsets, .. }) if offsets == (23..24)));
    assert_eq!(topic.read(24, 1 << 20).unwrap().next_offset(), 30);
    assert_eq!(topic.append(b"x").unwrap(), 35);
}

#[test]
fn a_topic_that_failed_to_write_stays_readable_and_continues_after_a_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path(), small()).unwrap();
    let topic = log.create_topic("t").unwrap();
    fill(&topic, 10);
    // A directory takes the name of the next segment's file.
    let obstacle = dir.path().join("store/segments/0000000000000001-0000000002.seg");
    fs::create_dir(&obstacle).unwrap();
    assert!(matches!(topic.append(b"x"), Err(Error::Storage(_))));
    fs::remove_dir(&obstacle).unwrap();
    assert!(topic.append(b"x").is_err() && topic.sync().is_err());
    assert_eq!(offsets(&topic).len(), 10);
    assert!(log.close().is_err());
    assert_eq!(Log::open(dir.path(), small()).unwrap().topic("t").unwrap().append(b"x").unwrap(), 10);
}
