//! Tests of the `fences` file.

use std::fs::{self, OpenOptions};
use std::path::Path;

use walrus_common::platform::disk::RealDisk;
use walrus_common::types::PartitionId;

use super::file::CAPACITY_BYTES_MIN;
use super::*;

pub(super) fn open(dir: &Path, crashes: u64) -> Fences {
    let path = dir.join("fences");
    let found = read(&path).unwrap();
    Fences::open(path, found, 1, crashes, Arc::new(RealDisk), Arc::default()).unwrap()
}

pub(super) fn uid(number: u64) -> SegmentUid {
    SegmentUid { partition_id: PartitionId(1), number }
}

#[test]
fn fence_epochs_survive_restarts_and_a_full_file_is_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let fences = open(dir.path(), 0);
    // Write twice as many changes as the file holds, all to a few segments.
    let rounds = 2 * CAPACITY_BYTES_MIN / FenceEntry::BYTES as u64 / 100;
    for epoch in (1..=rounds).map(Epoch) {
        fences.record((0..100).map(uid), |entry| entry.fence_epoch = epoch).unwrap();
    }
    fences.forget(&[uid(7)]).unwrap();
    drop(fences);
    let fences = open(dir.path(), 0);
    assert_eq!(fences.get(uid(3)).unwrap().fence_epoch, Epoch(rounds));
    assert!(fences.get(uid(7)).is_none());
    assert_eq!(fs::metadata(dir.path().join("fences")).unwrap().len(), CAPACITY_BYTES_MIN);
}

#[test]
fn power_loss_makes_registered_replicas_suspect_until_they_are_cleared() {
    let dir = tempfile::tempdir().unwrap();
    let fences = open(dir.path(), 0);
    fences.register(&[(uid(1), EntryKind::Fresh)]).unwrap();
    assert!(!fences.suspect(uid(1), Durability::PageCache));
    drop(fences);
    let fences = open(dir.path(), 1);
    assert!(fences.suspect(uid(1), Durability::PageCache));
    assert!(!fences.suspect(uid(1), Durability::Synced), "a synced replica loses nothing in a power failure");
    assert!(!fences.suspect(uid(2), Durability::PageCache), "it never acknowledged anything");
    fences.clear_suspect([uid(1)]).unwrap();
    fences.register(&[(uid(2), EntryKind::Fresh)]).unwrap();
    assert!(!fences.suspect(uid(1), Durability::PageCache));
    drop(fences);
    assert!(open(dir.path(), 2).suspect(uid(2), Durability::PageCache));
}

#[test]
fn a_clean_marker_protects_a_replica_until_it_is_appended_to() {
    let dir = tempfile::tempdir().unwrap();
    let fences = open(dir.path(), 0);
    fences.register(&[(uid(1), EntryKind::Fresh), (uid(2), EntryKind::Clean), (uid(3), EntryKind::Clean)]).unwrap();
    fences.mark_clean(&[(uid(1), 7), (uid(9), 7)]).unwrap();
    assert!(fences.get(uid(9)).is_none(), "an unregistered replica gets no marker");
    fences.unmark_clean(&[uid(3)]).unwrap();
    drop(fences);
    let fences = open(dir.path(), 1);
    let suspects = |fences: &Fences| [1, 2, 3].map(|number| fences.suspect(uid(number), Durability::PageCache));
    assert_eq!(suspects(&fences), [false, false, true]);
    fences.mark_clean(&[(uid(3), 7)]).unwrap();
    fences.unmark_clean(&[uid(1)]).unwrap();
    assert_eq!(suspects(&fences), [false, false, true], "a suspect replica gets no marker");
    drop(fences);
    assert_eq!(suspects(&open(dir.path(), 2)), [true, false, true]);
}

#[test]
fn a_torn_entry_is_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let fences = open(dir.path(), 0);
    fences.record([uid(1)], |entry| entry.fence_epoch = Epoch(4)).unwrap();
    fences.record([uid(1)], |entry| entry.fence_epoch = Epoch(9)).unwrap();
    drop(fences);
    let file = OpenOptions::new().write(true).open(dir.path().join("fences")).unwrap();
    // The first entry is the directory stamp.
    std::os::unix::fs::FileExt::write_all_at(&file, &[0xaa; 10], 2 * 64 + 30).unwrap();
    assert_eq!(open(dir.path(), 0).get(uid(1)).unwrap().fence_epoch, Epoch(4));
}

#[test]
fn a_failed_rewrite_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    let fences = open(dir.path(), 0);
    fences.record([uid(1)], |entry| entry.fence_epoch = Epoch(1)).unwrap();
    fences.inner.lock().capacity = 0;
    let in_the_way = dir.path().join("fences.spare");
    fs::remove_file(&in_the_way).unwrap();
    fs::create_dir(&in_the_way).unwrap();
    assert!(fences.record([uid(2)], |entry| entry.fence_epoch = Epoch(2)).is_err());
    assert!(fences.get(uid(2)).is_none(), "an entry that is not durable does not take effect");
    fs::remove_dir(&in_the_way).unwrap();
    fences.record([uid(2)], |entry| entry.fence_epoch = Epoch(2)).unwrap();
    drop(fences);
    let fences = open(dir.path(), 0);
    assert_eq!([1, 2].map(|number| fences.get(uid(number)).unwrap().fence_epoch), [Epoch(1), Epoch(2)]);
}
