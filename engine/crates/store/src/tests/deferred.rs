//! Batches of a synced segment that count as stored before their fsync.

use walrus_common::records::kafka::{self, Entry, RecordBatch};
use walrus_common::types::Offset;

use super::*;

fn store_one(segment: &Segment, fsync: Fsync) {
    let bytes = kafka::from_entries([Entry::default()].into_iter(), 1);
    let appended = segment.try_append_batch_with(RecordBatch::parse(&bytes).unwrap(), Offset(0), fsync).unwrap();
    segment.wait_local_end_blocking(appended.first_index + 1).unwrap();
}

#[test]
fn only_a_later_batch_of_a_synced_segment_is_deferred_and_the_next_fsync_covers_it() {
    for disable_io_uring in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig { disable_io_uring, ..StoreConfig::new(dir.path()) }).unwrap();
        let synced = store.create(spec(1, Durability::Synced));
        let cached = store.create(spec(2, Durability::PageCache));
        let asked = [Fsync::Deferred, Fsync::Deferred, Fsync::Required, Fsync::Deferred];
        for (fsync, is_deferred) in asked.into_iter().zip([false, true, false, true]) {
            store_one(&synced, fsync);
            store_one(&cached, fsync);
            assert_eq!((synced.ends_deferred(), cached.ends_deferred()), (fsync == Fsync::Deferred, false));
            assert!(is_deferred || !synced.inner().state().has_deferred());
        }
        assert_eq!(synced.fsync_deferred().unwrap(), 4);
        assert!(synced.ends_deferred() && !synced.inner().state().has_deferred());
    }
}

#[test]
fn a_deferred_batch_needs_no_fsync_but_the_batch_after_it_does() {
    let (_dir, store, disk) = new_store();
    let segment = store.create(spec(1, Durability::Synced));
    store_one(&segment, Fsync::Required);
    disk.set(Fault::Flush { errno: libc::EIO });
    store_one(&segment, Fsync::Deferred);
    append(&segment, 2..3);
    assert!(segment.wait_local_end_blocking(3).is_err());
    assert!(segment.fsync_deferred().is_err());
}

#[test]
fn a_fence_fsyncs_the_deferred_batches() {
    let (_dir, store, _) = new_store();
    let segment = store.create(spec(1, Durability::Synced));
    [Fsync::Required, Fsync::Deferred].into_iter().for_each(|fsync| store_one(&segment, fsync));
    store.fence(&[(segment.clone(), Epoch(9))]).unwrap();
    assert!(!segment.inner().state().has_deferred());
}

#[test]
fn the_recorded_length_includes_a_deferred_batch_only_after_its_fsync() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig { flush_interval_ms: 3_600_000, ..StoreConfig::new(dir.path()) }).unwrap();
    let segment = damage::open_registered(&store, spec(1, Durability::Synced));
    let shared = &store.running.shared;
    let record = || {
        flush::clean_marker::record_lengths(shared, &[Arc::clone(segment.inner())], 1);
        shared.fences.get(segment.spec().uid).unwrap().length_min
    };
    [Fsync::Required, Fsync::Deferred].into_iter().for_each(|fsync| store_one(&segment, fsync));
    assert!(record() < 2);
    segment.fsync_deferred().unwrap();
    assert_eq!(record(), 2);
}
