//! Tests of the store's guarantees on a failing disk.

use std::io;

use super::replicas::NoopObserver;
use super::*;
use crate::BatchError;
use crate::flush::footer;
use crate::recovery::salvage;
use crate::segment::Inner;
use crate::write::group_commit;

/// Stops the store's threads, so that the test can perform their steps in a chosen order.
pub(super) fn without_threads(store: &Store) -> &Shared {
    // On a busy machine a write may look throttled. The next one would then be left to threads that no longer exist.
    store.running.shared.slow_writes.pin(false);
    let threads = store.running.threads.lock().take().unwrap();
    assert!(threads.stop(&store.running.shared));
    &store.running.shared
}

fn inner(segment: &Segment) -> Arc<Inner> {
    Arc::clone(segment.inner())
}

#[test]
fn after_a_failed_write_nothing_is_acknowledged() {
    let (_dir, store, disk) = new_store();
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..5);
    disk.set(Fault::Write { errno: libc::EIO, after_bytes: 100 });
    append(&segment, 5..10);
    assert!(matches!(segment.wait_local_end_blocking(10), Err(StoreError::Poisoned { .. })));
    disk.set(Fault::None);
    assert!(matches!(segment.try_append(&[b"no"], SplitPolicy::UpToLimit), Err(StoreError::Poisoned { .. })));
    assert_eq!((segment.local_end(), segment.next_index()), (5, 5));
    expect(&segment, 0..5);
    segment.end_at(5);
}

#[test]
fn a_failed_fsync_ends_a_synced_segment() {
    let (_dir, store, disk) = new_store();
    let (small, large) = (store.create(spec(1, Durability::Synced)), store.create(spec(2, Durability::Synced)));
    append_durably(&small, 0..5);
    append_durably(&large, 0..500);
    disk.set(Fault::Flush { errno: libc::EIO });
    append(&small, 5..6);
    append(&large, 500..1000);
    assert!(small.wait_local_end_blocking(6).is_err());
    assert!(large.wait_local_end_blocking(1000).is_err());
    disk.set(Fault::None);
    assert!(small.try_append(&[b"no"], SplitPolicy::UpToLimit).is_err(), "a failed fsync is never retried");
    expect(&small, 0..5);
}

/// Otherwise a recovery that needs this replica would wait forever.
#[test]
fn a_replica_stopped_by_a_full_disk_resumes_once_there_is_space() {
    let (_leader_dir, here, _) = new_store();
    let (_dir, there, disk) = new_store();
    for (partition, durability) in [(1, Durability::PageCache), (2, Durability::Synced)] {
        let leader = here.create_observed(spec(partition, durability), Arc::new(NoopObserver));
        append_durably(&leader, 0..5);
        let replica = there.open_replica(spec(partition, durability), Arc::new(NoopObserver)).unwrap().0;
        let sent = leader.read_batches(0, 1 << 20).unwrap().bytes;
        let take = || {
            replica.append_batches(Epoch(3), &sent)?;
            replica.start_writing();
            Ok::<_, BatchError>(replica.wait_local_end_blocking(5)?)
        };
        disk.set(Fault::Full);
        assert!(matches!(take(), Err(BatchError::Store(StoreError::DiskFull))));
        disk.set(Fault::None);
        assert!(take().is_err(), "writes stay blocked until a trial succeeds");
        while !there.try_again() {}
        take().unwrap();
        replica.end_at(5);
        expect(&replica, 0..5);
    }
}

#[test]
fn a_full_disk_is_reported_and_reads_continue() {
    let (_dir, store, disk) = new_store();
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..5);
    disk.set(Fault::Full);
    let other = store.create(spec(2, Durability::PageCache));
    append(&other, 0..1);
    assert!(matches!(other.wait_local_end_blocking(1), Err(StoreError::DiskFull)));
    expect(&segment, 0..5);
    disk.set(Fault::None);
    append_durably(&store.create(spec(3, Durability::PageCache)), 0..5);
}

#[test]
fn a_write_that_completes_after_a_failed_fsync_is_not_acknowledged() {
    let (_dir, store, _) = new_store();
    without_threads(&store);
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..5);
    append(&segment, 5..10);
    let write = group_commit::prepare(inner(&segment)).unwrap();
    segment.inner().fail(&io::Error::from_raw_os_error(libc::EIO), "fsync");
    // A seal at this point would be at 5.
    assert_eq!(segment.next_index(), 5);
    let result = write.run();
    group_commit::complete(write, result);
    assert_eq!((segment.local_end(), segment.committed(), segment.next_index()), (5, 5, 5));
    assert!(segment.inner().state().is_drained());
    assert!(block_on(|cx| segment.poll_committed(10, cx)).is_err());
}

/// An entry whose write has failed may be only in the page cache, where the next process takes it for durable.
#[test]
fn a_start_writes_the_fence_entries_that_it_has_read_again() {
    let (dir, store, _) = new_store();
    store
        .record_ahead(&(1..=100).map(|partition| spec(partition, Durability::Synced).uid).collect::<Vec<_>>())
        .unwrap();
    crash(store);
    assert!(store_on(dir.path()).1.written() > 100 * format::FenceEntry::BYTES as u64);
}

#[test]
fn a_start_that_cannot_open_a_segment_leaves_the_journal_as_it_is() {
    let (dir, store, _) = new_store();
    let segment = store.create(spec(1, Durability::Synced));
    append_durably(&segment, 0..5);
    let path = store.running.shared.files.path(segment.spec().uid);
    crash(store);
    pretend_reboot(dir.path());
    // The segment's own pages never reached the device, and the first startup fails to open the file.
    std::fs::File::options().write(true).open(&path).unwrap().set_len(DATA_START + 100).unwrap();
    let aside = path.with_extension("aside");
    std::fs::rename(&path, &aside).unwrap();
    std::fs::create_dir(&path).unwrap();
    assert!(Store::open(StoreConfig::new(dir.path())).is_err());
    std::fs::remove_dir(&path).unwrap();
    std::fs::rename(&aside, &path).unwrap();
    let store = Store::open(StoreConfig::new(dir.path())).unwrap();
    let (segment, recovered) = store.recover(spec(1, Durability::Synced)).unwrap();
    assert_eq!(recovered.count, 5);
    expect(&segment, 0..5);
}

/// After a failed fsync the kernel marks the pages clean, so only a rewrite gets them to the device.
#[test]
fn a_replica_whose_fsync_failed_is_rewritten_when_it_is_reopened() {
    let (_leader_dir, here, _) = new_store();
    let (_dir, there, disk) = new_store();
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(NoopObserver));
    append_durably(&leader, 0..5);
    let open = || there.open_replica(spec(1, Durability::PageCache), Arc::new(NoopObserver)).unwrap().0;
    let replica = open();
    replica.append_batches(Epoch(3), &leader.read_batches(0, 1 << 20).unwrap().bytes).unwrap();
    replica.start_writing();
    replica.wait_local_end_blocking(5).unwrap();
    disk.set(Fault::Hang);
    replica.end_at(5);
    assert!(replica.is_being_finished(), "the records are readable but not yet fsynced");
    disk.set(Fault::Flush { errno: libc::EIO });
    assert!(!is_finished(&replica) && !replica.is_being_finished());
    assert!(!replica.is_complete().unwrap(), "the records may be only in the page cache");
    let known_sealed = there.sealed(spec(1, Durability::PageCache), 5);
    assert!(!known_sealed.is_complete().unwrap(), "a new handle must also see the failure");
    disk.set(Fault::None);
    let written = disk.written();
    let again = open();
    assert!(disk.written() - written >= replica.size_bytes());
    again.end_at(5);
    assert!(is_finished(&again) && again.is_complete().unwrap());
}

/// With a footer the replica would look complete and would never be scanned again.
#[test]
fn a_corrupt_replica_gets_its_footer_once_it_is_repaired() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let ((here, _), (there, _)) = (store_on(dirs[0].path()), store_on(dirs[1].path()));
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(NoopObserver));
    (0..3).for_each(|batch| append_durably(&leader, 10 * batch..10 * batch + 10));
    let open = |store: &Store| store.open_replica(spec(1, Durability::PageCache), Arc::new(NoopObserver)).unwrap();
    let replica = open(&there).0;
    while replica.next_index() < 30 {
        replica.append_batches(Epoch(3), &leader.read_batches(replica.next_index(), 1).unwrap().bytes).unwrap();
        replica.start_writing();
    }
    replica.wait_local_end_blocking(30).unwrap();
    drop(replica);
    let file = segment_file(&there, leader.spec().uid);
    there.shutdown();
    drop(there);
    let batch_bytes = (leader.size_bytes() - DATA_START) / 3;
    file.write_all_at(&[0xff; 80], DATA_START + batch_bytes).unwrap();
    let (there, _) = store_on(dirs[1].path());
    let (replica, found) = open(&there);
    assert_eq!((found.count, found.corrupt_ranges.as_slice()), (30, std::slice::from_ref(&(10..20))));
    replica.end_at(30);
    assert!(!is_finished(&replica) && !replica.is_complete().unwrap());
    replica.repair(&leader.read_batches(10, 1).unwrap().bytes).unwrap();
    assert!(is_finished(&replica) && replica.is_complete().unwrap());
}

#[test]
fn a_failed_fsync_prevents_the_footer_and_a_clean_shutdown() {
    let (dir, store, disk) = new_store();
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..5);
    segment.close();
    disk.set(Fault::Flush { errno: libc::EIO });
    segment.end_at(5);
    assert!(!is_finished(&segment));
    // The kernel reports a failure only once, so a successful second fsync proves nothing.
    disk.set(Fault::None);
    footer::write_all(&store.running.shared, &[inner(&segment)]);
    assert!(!is_finished(&segment));
    store.shutdown();
    drop(store);
    pretend_reboot(dir.path());
    let store = Store::open(StoreConfig::new(dir.path())).unwrap();
    assert!(store.recover(spec(1, Durability::PageCache)).unwrap().1.possible_loss);
}

#[test]
fn an_abandoned_segment_is_never_finished() {
    let (_dir, store, _) = new_store();
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..5);
    segment.abandon();
    assert!(!is_finished(&segment));
}

/// Writes three large records, shuts down cleanly and returns the segment's file.
fn three_large_records(dir: &Path, durability: Durability) -> std::fs::File {
    let (store, _) = store_on(dir);
    let segment = store.create_observed(spec(1, durability), Arc::new(NoopObserver));
    for index in 0..3 {
        segment.append_blocking(&[&[b'x'; 10_000]], SplitPolicy::AllOrNone).unwrap();
        segment.wait_local_end_blocking(index + 1).unwrap();
    }
    let file = segment_file(&store, segment.spec().uid);
    store.shutdown();
    file
}

#[test]
fn a_bad_sector_loses_only_the_records_on_it() {
    let dir = tempfile::tempdir().unwrap();
    three_large_records(dir.path(), Durability::PageCache);
    // After a clean shutdown, only a read would find the bad sector.
    crash(store_on(dir.path()).0);
    let (store, disk) = store_on(dir.path());
    let open = || store.open_replica(spec(1, Durability::PageCache), Arc::new(NoopObserver));
    disk.set(Fault::BadSector { position: DATA_START + 15_000 });
    assert!(open().is_err(), "the error may be transient");
    store.salvage(spec(1, Durability::PageCache).uid).unwrap();
    let (replica, found) = open().unwrap();
    assert_eq!((found.count, found.corrupt_ranges.as_slice()), (3, std::slice::from_ref(&(1..2))));
    assert!(store.is_suspect(&replica));
}

#[test]
fn a_replica_without_a_header_keeps_its_records_and_is_suspect() {
    let dir = tempfile::tempdir().unwrap();
    let file = three_large_records(dir.path(), Durability::PageCache);
    let open = || {
        let (store, _) = store_on(dir.path());
        let (replica, found) = store.open_replica(spec(1, Durability::PageCache), Arc::new(NoopObserver)).unwrap();
        assert!(store.is_suspect(&replica));
        (found.count, found.corrupt_ranges)
    };
    file.write_all_at(&[0; DATA_START as usize], 0).unwrap();
    assert_eq!([open(), open()], [(3, Vec::new()), (3, Vec::new())]);
    // Also corrupt the first and the second batch.
    file.write_all_at(&[0; DATA_START as usize + 100], 0).unwrap();
    file.write_all_at(&[0; 100], DATA_START + 15_000).unwrap();
    let (count, damaged) = open();
    assert_eq!((count, damaged.as_slice()), (3, std::slice::from_ref(&(0..2))));
}

/// Salvages the segment as a startup does, and checks that its `old` file is left as it was.
fn zero_unreadable(dir: &Path, old: &std::fs::File, disk: &FaultDisk) -> io::Result<()> {
    let stamp = || old.metadata().map(|it| (it.len(), it.modified().unwrap())).unwrap();
    let before = stamp();
    let files = Files::open(dir.join("segments"), 8)?;
    let salvaged = salvage::zero_unreadable(&files, spec(1, Durability::Synced).uid, disk);
    assert_eq!(stamp(), before, "a file that cannot be read is not written");
    salvaged.map(drop)
}

/// The startup that zeroes a page may crash before it persists the suspect flag.
#[test]
fn a_file_with_a_page_zeroed_by_replay_is_suspect() {
    let dir = tempfile::tempdir().unwrap();
    let (file, disk) = (three_large_records(dir.path(), Durability::Synced), FaultDisk::default());
    disk.set(Fault::BadSector { position: DATA_START + 15_000 });
    zero_unreadable(dir.path(), &file, &disk).unwrap();
    let (store, _) = store_on(dir.path());
    let (replica, found) = store.open_replica(spec(1, Durability::Synced), Arc::new(NoopObserver)).unwrap();
    assert_eq!((found.count, found.corrupt_ranges.as_slice()), (3, std::slice::from_ref(&(1..2))));
    assert!(store.is_suspect(&replica));
}

/// Consumers that keep retrying load the unreadable folio again, whatever the salvage has evicted.
#[test]
fn a_bad_sector_in_a_large_folio_costs_only_its_own_page() {
    let dir = tempfile::tempdir().unwrap();
    let (file, disk) = (three_large_records(dir.path(), Durability::Synced), FaultDisk::default());
    disk.set(Fault::BadFolio { position: DATA_START + 15_000 });
    zero_unreadable(dir.path(), &file, &disk).unwrap();
    let (store, _) = store_on(dir.path());
    let (_, found) = store.open_replica(spec(1, Durability::Synced), Arc::new(NoopObserver)).unwrap();
    assert_eq!((found.count, found.corrupt_ranges.as_slice()), (3, std::slice::from_ref(&(1..2))));
}

/// The device may only be offline.
#[test]
fn nothing_is_zeroed_in_a_file_without_a_readable_page() {
    let dir = tempfile::tempdir().unwrap();
    let (file, disk) = (three_large_records(dir.path(), Durability::Synced), FaultDisk::default());
    disk.set(Fault::Unreadable);
    assert!(zero_unreadable(dir.path(), &file, &disk).is_err());
    let (store, _) = store_on(dir.path());
    let (_, found) = store.open_replica(spec(1, Durability::Synced), Arc::new(NoopObserver)).unwrap();
    assert_eq!((found.count, found.corrupt_ranges.len()), (3, 0));
}

/// A remount discards the page cache without changing the boot id.
#[test]
fn a_remount_after_a_crash_is_treated_like_power_loss() {
    for remounted in [false, true] {
        let (dir, store, disk) = new_store();
        append_durably(&store.create(spec(1, Durability::PageCache)), 0..5);
        crash(store);
        if remounted {
            disk.remount();
        }
        let store = Store::open_on(StoreConfig::new(dir.path()), disk).unwrap();
        assert_eq!(store.recover(spec(1, Durability::PageCache)).unwrap().1.possible_loss, remounted);
    }
}

#[test]
fn a_crash_on_an_unidentified_mount_may_have_lost_records_and_may_have_left_them_unsynced() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(FaultDisk::default());
    disk.hide_mount_id();
    let open = || Store::open_on(StoreConfig::new(dir.path()), Arc::clone(&disk) as Arc<dyn Disk>).unwrap();
    let store = open();
    (1..=2).for_each(|partition| append_durably(&store.create(spec(partition, Durability::PageCache)), 0..5));
    crash(store);
    let store = open();
    let flushes = disk.flushes();
    assert!(store.recover(spec(1, Durability::PageCache)).unwrap().1.possible_loss);
    assert!(disk.flushes() > flushes, "the recovered records may be only in the page cache");
    assert!(store.running.identity.inherits_unflushed(), "so may those of the other segment");
    store.shutdown();
    drop(store);
    assert_eq!(open().power_failures(), 1, "a clean shutdown needs no mount id");
}

#[test]
fn a_bad_sector_in_the_journal_loses_only_the_records_on_it() {
    for bad_page in [0, 10] {
        let (dir, store, _) = new_store();
        let segment = store.create(spec(1, Durability::Synced));
        store.record_replicas(&[(segment.clone(), true)], None).unwrap();
        (0..20).for_each(|index| append_durably(&segment, index..index + 1));
        let path = store.running.shared.files.path(segment.spec().uid);
        crash(store);
        // Simulate that the segment's own pages never reached the device.
        std::fs::File::options().write(true).open(path).unwrap().set_len(DATA_START).unwrap();
        pretend_reboot(dir.path());
        let disk = Arc::new(FaultDisk::default());
        disk.set(Fault::BadSector { position: (bad_page + 1) * 4096 + 100 });
        let store = Store::open_on(StoreConfig::new(dir.path()), Arc::clone(&disk) as Arc<dyn Disk>).unwrap();
        disk.set(Fault::None);
        let (replica, found) = store.open_replica(spec(1, Durability::Synced), Arc::new(NoopObserver)).unwrap();
        assert!(store.is_suspect(&replica));
        assert_eq!(
            (found.count, found.corrupt_ranges.as_slice()),
            (20, std::slice::from_ref(&(bad_page..bad_page + 1)))
        );
    }
}

/// The device may work again at the next startup, and only its journal holds the acknowledged records.
#[test]
fn a_device_that_is_unreadable_at_startup_loses_no_records() {
    let (dir, store, disk) = new_store();
    let segment = store.create(spec(1, Durability::Synced));
    append_durably(&segment, 0..5);
    let path = store.running.shared.files.path(segment.spec().uid);
    crash(store);
    std::fs::File::options().write(true).open(path).unwrap().set_len(DATA_START).unwrap();
    pretend_reboot(dir.path());
    disk.set(Fault::Unreadable);
    assert!(Store::open_on(StoreConfig::new(dir.path()), Arc::clone(&disk) as Arc<dyn Disk>).is_err());
    disk.set(Fault::None);
    let store = Store::open_on(StoreConfig::new(dir.path()), disk).unwrap();
    assert_eq!(store.recover(spec(1, Durability::Synced)).unwrap().1.count, 5);
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "invariant 6")]
fn a_broken_invariant_is_reported_when_the_state_is_unlocked() {
    let (_dir, store, _) = new_store();
    store.create(spec(1, Durability::PageCache)).inner().state().record_fsync(DATA_START);
}

#[test]
fn a_missing_file_is_a_disk_fault_only_if_the_store_has_not_removed_it() {
    for durability in [Durability::PageCache, Durability::Synced] {
        for is_fault in [false, true] {
            let (_dir, store, _disk) = new_store();
            let shared = &store.running.shared;
            let segment = store.create_observed(spec(1, durability), Arc::new(NoopObserver));
            let uid = segment.spec().uid;
            append_durably(&segment, 0..10);
            if is_fault {
                shared.files.remove(uid).unwrap();
            } else {
                store.remove(uid).unwrap();
            }
            append(&segment, 10..20);
            assert!(segment.wait_local_end_blocking(20).is_err());
            assert_eq!(store.health().write_error().is_some(), is_fault, "{durability:?}");
            // A writer thread marks the replica only after the failure is visible, so wait for that thread.
            store.shutdown();
            assert_eq!(shared.is_suspect(uid), is_fault, "{durability:?}");
        }
    }
}
