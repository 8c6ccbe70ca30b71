//! Records that name their offset, and access to a log's files.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use walrus_embedded::{Error, Options, Topic};

/// Returns options with segments of ten records, and without a background fsync of open segments.
pub fn small() -> Options {
    Options { segment_records: 10, flush_interval: Duration::from_hours(24), ..Options::default() }
}

pub fn record(offset: u64) -> Vec<u8> {
    format!("record at {offset:0100}").into_bytes()
}

/// Appends `count` records, each of which is the [`record`] of its offset.
pub fn fill(topic: &Topic, count: u64) {
    let end = topic.end_offset();
    (end..end + count).for_each(|offset| assert_eq!(topic.append(&record(offset)).unwrap(), offset));
}

/// Reads the entire topic, checks that each record belongs at its offset, and returns the offsets.
pub fn offsets(topic: &Topic) -> Vec<u64> {
    let (mut found, mut next) = (Vec::new(), topic.start_offset());
    while next < topic.end_offset() {
        let records = match topic.read(next, 500) {
            Err(Error::Corrupt { offsets, .. }) if topic.gaps().contains(&offsets) => {
                next = offsets.end;
                continue;
            }
            records => records.unwrap(),
        };
        assert_eq!(records.iter().count(), records.len());
        for (offset, bytes) in records.iter() {
            assert_eq!(bytes, record(offset));
            found.push(offset);
        }
        assert!(records.next_offset() > next, "a read below the end must make progress");
        next = records.next_offset();
    }
    found
}

/// Returns the segment files, in order of topic and offset.
pub fn segment_files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir.join("store/segments")).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = paths.filter(|path| path.extension().is_some_and(|extension| extension == "seg")).collect();
    files.sort();
    files
}
