//! What the store promises on a disk that fails.

use std::io;

use super::replicas::Nobody;
use super::*;
use crate::BatchError;
use crate::recovery::salvage;
use crate::segment::{Inner, footer};
use crate::write::group_commit;

fn store_on(dir: &Path) -> (Store, Arc<FaultDisk>) {
    let disk = Arc::new(FaultDisk::default());
    let store = Store::open_on(StoreConfig::new(dir), Arc::<FaultDisk>::clone(&disk)).unwrap();
    (store, disk)
}

/// Ends the threads, so that the test does their work, in its own order.
fn without_threads(store: &Store) -> &Shared {
    let threads = lock(&store.running.threads).take().unwrap();
    assert!(threads.stop(&store.running.shared));
    &store.running.shared
}

fn inner(segment: &Segment) -> Arc<Inner> {
    Arc::clone(segment.inner())
}

fn is_finished(segment: &Segment) -> bool {
    let mut finished = Box::pin(segment.finished());
    block_on(|cx| finished.as_mut().poll(cx))
}

#[test]
fn after_a_failed_write_nothing_is_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let (store, disk) = store_on(dir.path());
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..5);
    disk.set(Fault::Write { errno: libc::EIO, after_bytes: 100 });
    append(&segment, 5..10);
    assert!(matches!(segment.wait_local_end_blocking(10), Err(StoreError::Poisoned { .. })));
    disk.set(Fault::None);
    assert!(matches!(segment.try_append(&[b"no"], SplitPolicy::UpToLimit), Err(StoreError::Poisoned { .. })));
    assert_eq!((segment.local_end(), segment.next_index()), (5, 5));
    expect(&segment, 0..5);
    segment.seal(5).unwrap();
}

#[test]
fn a_failed_flush_ends_a_synced_segment() {
    let dir = tempfile::tempdir().unwrap();
    let (store, disk) = store_on(dir.path());
    let (small, large) = (store.create(spec(1, Durability::Synced)), store.create(spec(2, Durability::Synced)));
    append_durably(&small, 0..5);
    append_durably(&large, 0..500);
    disk.set(Fault::Flush { errno: libc::EIO });
    append(&small, 5..6);
    append(&large, 500..1000);
    assert!(small.wait_local_end_blocking(6).is_err());
    assert!(large.wait_local_end_blocking(1000).is_err());
    disk.set(Fault::None);
    assert!(small.try_append(&[b"no"], SplitPolicy::UpToLimit).is_err(), "a failed flush is never tried again");
    expect(&small, 0..5);
}

/// Else a recovery that needs this copy would wait for ever.
#[test]
fn a_copy_that_a_full_disk_has_stopped_goes_on_once_there_is_space() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let ((here, _), (there, disk)) = (store_on(dirs[0].path()), store_on(dirs[1].path()));
    for (topic, durability) in [(1, Durability::PageCache), (2, Durability::Synced)] {
        let leader = here.create_observed(spec(topic, durability), Arc::new(Nobody));
        append_durably(&leader, 0..5);
        let copy = there.open_replica(spec(topic, durability), Arc::new(Nobody)).unwrap().0;
        let sent = leader.read_batches(0, 1 << 20).unwrap().bytes;
        let take = || {
            copy.append_batches(3, &sent)?;
            copy.start_writing();
            Ok::<_, BatchError>(copy.wait_local_end_blocking(5)?)
        };
        disk.set(Fault::Full);
        assert!(matches!(take(), Err(BatchError::Store(StoreError::DiskFull))));
        disk.set(Fault::None);
        assert!(take().is_err(), "nobody has tried yet whether there is space");
        while !there.try_again() {}
        take().unwrap();
        copy.end_at(5);
        expect(&copy, 0..5);
    }
}

#[test]
fn a_full_disk_is_said_so_and_reads_go_on() {
    let dir = tempfile::tempdir().unwrap();
    let (store, disk) = store_on(dir.path());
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
fn a_write_that_ends_after_a_failed_flush_is_not_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _disk) = store_on(dir.path());
    without_threads(&store);
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..5);
    append(&segment, 5..10);
    let write = group_commit::prepare(inner(&segment)).unwrap();
    segment.inner().fail(&io::Error::from_raw_os_error(libc::EIO), "flushing");
    // Whoever seals it now seals it at 5.
    assert_eq!(segment.next_index(), 5);
    let result = write.run();
    group_commit::complete(write, result);
    assert_eq!((segment.local_end(), segment.committed(), segment.next_index()), (5, 5, 5));
    assert!(!lock(&segment.inner().state).in_flight);
    assert!(block_on(|cx| segment.poll_committed(10, cx)).is_err());
}

#[test]
fn what_the_journal_alone_may_hold_is_not_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let (store, disk) = store_on(dir.path());
    let segment = store.create(spec(1, Durability::Synced));
    append_durably(&segment, 0..5);
    disk.set(Fault::Flush { errno: libc::EIO });
    let journal = &store.running.shared.journal;
    journal.fill(0, vec![inner(&segment)]);
    journal.release(0);
    disk.set(Fault::None);
    assert!(journal.is_held());
    let other = store.create(spec(2, Durability::Synced));
    (0..5).for_each(|index| append_durably(&other, index..index + 1));
    let path = store.running.shared.files.path(segment.spec().uid);
    crash(store);
    // The device never got the segment's own pages.
    std::fs::File::options().write(true).open(path).unwrap().set_len(DATA_START + 100).unwrap();
    pretend_reboot(dir.path());
    let store = Store::open(StoreConfig::new(dir.path())).unwrap();
    for topic in [1, 2] {
        let (segment, recovered) = store.recover(spec(topic, Durability::Synced)).unwrap();
        assert_eq!(recovered.count, 5, "topic {topic}");
        expect(&segment, 0..5);
    }
}

#[test]
fn a_start_that_cannot_open_a_segment_leaves_the_journal_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _disk) = store_on(dir.path());
    let segment = store.create(spec(1, Durability::Synced));
    append_durably(&segment, 0..5);
    let path = store.running.shared.files.path(segment.spec().uid);
    crash(store);
    pretend_reboot(dir.path());
    // The device never got the segment's own pages, and at the first start the file cannot be opened.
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

/// A large synced write goes to the file itself, and its flush is told of pages that small ones have left there.
#[test]
fn a_device_without_space_that_tells_it_late_puts_what_the_journal_holds_in_doubt() {
    let dir = tempfile::tempdir().unwrap();
    let (store, disk) = store_on(dir.path());
    let segment = store.create(spec(1, Durability::Synced));
    (0..5).for_each(|index| append_durably(&segment, index..index + 1));
    disk.set(Fault::Flush { errno: libc::ENOSPC });
    segment.append_blocking(&[&vec![b'x'; 4 << 20]], SplitPolicy::AllOrNone).unwrap();
    assert!(segment.wait_local_end_blocking(6).is_err());
    disk.set(Fault::None);
    let journal = &store.running.shared.journal;
    journal.fill(0, vec![inner(&segment)]);
    journal.release(0);
    assert!(journal.is_held());
}

/// The kernel takes the pages for clean, so that only another write gets them to the device.
#[test]
fn a_copy_whose_flush_failed_is_written_once_more_when_it_is_opened_again() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let ((here, _), (there, disk)) = (store_on(dirs[0].path()), store_on(dirs[1].path()));
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(Nobody));
    append_durably(&leader, 0..5);
    let open = || there.open_replica(spec(1, Durability::PageCache), Arc::new(Nobody)).unwrap().0;
    let copy = open();
    copy.append_batches(3, &leader.read_batches(0, 1 << 20).unwrap().bytes).unwrap();
    copy.start_writing();
    copy.wait_local_end_blocking(5).unwrap();
    disk.set(Fault::Hang);
    copy.end_at(5);
    assert!(copy.is_being_finished(), "what can be read is not flushed yet");
    disk.set(Fault::Flush { errno: libc::EIO });
    assert!(!is_finished(&copy) && !copy.is_being_finished());
    assert!(!copy.is_whole().unwrap(), "what can be read may be in the cache alone");
    let known_sealed = there.sealed(spec(1, Durability::PageCache), 5);
    assert!(!known_sealed.is_whole().unwrap(), "whoever looks at it anew must not be fooled either");
    disk.set(Fault::None);
    let written = disk.written();
    let again = open();
    assert!(disk.written() - written >= copy.size_bytes());
    again.end_at(5);
    assert!(is_finished(&again) && again.is_whole().unwrap());
}

/// With a footer it would pass for whole, and nobody would look at it again.
#[test]
fn a_copy_with_damage_gets_its_footer_once_it_is_mended() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let ((here, _), (there, _)) = (store_on(dirs[0].path()), store_on(dirs[1].path()));
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(Nobody));
    (0..3).for_each(|batch| append_durably(&leader, 10 * batch..10 * batch + 10));
    let open = |store: &Store| store.open_replica(spec(1, Durability::PageCache), Arc::new(Nobody)).unwrap();
    let copy = open(&there).0;
    while copy.next_index() < 30 {
        copy.append_batches(3, &leader.read_batches(copy.next_index(), 1).unwrap().bytes).unwrap();
        copy.start_writing();
    }
    copy.wait_local_end_blocking(30).unwrap();
    drop(copy);
    let file = segment_file(&there, leader.spec().uid);
    there.shutdown();
    drop(there);
    let batch_bytes = (leader.size_bytes() - DATA_START) / 3;
    file.write_all_at(&[0xff; 80], DATA_START + batch_bytes).unwrap();
    let (there, _) = store_on(dirs[1].path());
    let (copy, found) = open(&there);
    assert_eq!((found.count, found.damaged.as_slice()), (30, std::slice::from_ref(&(10..20))));
    copy.end_at(30);
    assert!(!is_finished(&copy) && !copy.is_whole().unwrap());
    copy.mend(&leader.read_batches(10, 1).unwrap().bytes).unwrap();
    assert!(is_finished(&copy) && copy.is_whole().unwrap());
}

#[test]
fn a_file_whose_flush_failed_gets_no_footer_and_no_clean_end() {
    let dir = tempfile::tempdir().unwrap();
    let (store, disk) = store_on(dir.path());
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..5);
    segment.close();
    disk.set(Fault::Flush { errno: libc::EIO });
    segment.seal(5).unwrap();
    assert!(!is_finished(&segment));
    // The kernel tells of a failure once; that a second flush succeeds means nothing.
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
    let dir = tempfile::tempdir().unwrap();
    let (store, _disk) = store_on(dir.path());
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..5);
    segment.abandon();
    assert!(!is_finished(&segment));
}

/// A copy of three large records in a store that has ended in order.
fn three_large_records(dir: &Path, durability: Durability) -> std::fs::File {
    let (store, _) = store_on(dir);
    let segment = store.create_observed(spec(1, durability), Arc::new(Nobody));
    for index in 0..3 {
        segment.append_blocking(&[&[b'x'; 10_000]], SplitPolicy::AllOrNone).unwrap();
        segment.wait_local_end_blocking(index + 1).unwrap();
    }
    let file = segment_file(&store, segment.spec().uid);
    store.shutdown();
    file
}

#[test]
fn what_a_device_cannot_read_costs_no_more_than_the_records_there() {
    let dir = tempfile::tempdir().unwrap();
    three_large_records(dir.path(), Durability::PageCache);
    let (store, disk) = store_on(dir.path());
    let open = || store.open_replica(spec(1, Durability::PageCache), Arc::new(Nobody));
    disk.set(Fault::BadSector { position: DATA_START + 15_000 });
    assert!(open().is_err(), "it may pass");
    store.salvage(spec(1, Durability::PageCache).uid).unwrap();
    let (copy, found) = open().unwrap();
    assert_eq!((found.count, found.damaged.as_slice()), (3, std::slice::from_ref(&(1..2))));
    assert!(store.is_suspect(&copy));
}

#[test]
fn a_copy_whose_header_is_gone_keeps_its_records_and_swears_to_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let file = three_large_records(dir.path(), Durability::PageCache);
    let open = || {
        let (store, _) = store_on(dir.path());
        let (copy, found) = store.open_replica(spec(1, Durability::PageCache), Arc::new(Nobody)).unwrap();
        assert!(store.is_suspect(&copy));
        (found.count, found.damaged)
    };
    file.write_all_at(&[0; DATA_START as usize], 0).unwrap();
    assert_eq!([open(), open()], [(3, Vec::new()), (3, Vec::new())]);
    // The first batch as well, and the one in the midst.
    file.write_all_at(&[0; DATA_START as usize + 100], 0).unwrap();
    file.write_all_at(&[0; 100], DATA_START + 15_000).unwrap();
    let (count, damaged) = open();
    assert_eq!((count, damaged.as_slice()), (3, std::slice::from_ref(&(0..2))));
}

/// The start that gives a page up may not get to noting the doubt.
#[test]
fn a_file_of_which_a_replay_has_given_up_a_page_says_so_itself() {
    let dir = tempfile::tempdir().unwrap();
    let (file, disk) = (three_large_records(dir.path(), Durability::Synced), FaultDisk::default());
    disk.set(Fault::BadSector { position: DATA_START + 15_000 });
    salvage::give_up_unreadable(&file, &disk).unwrap();
    let (store, _) = store_on(dir.path());
    let (copy, found) = store.open_replica(spec(1, Durability::Synced), Arc::new(Nobody)).unwrap();
    assert_eq!((found.count, found.damaged.as_slice()), (3, std::slice::from_ref(&(1..2))));
    assert!(store.is_suspect(&copy));
}

/// The page cache has gone with the mount, while the machine has been running all the time.
#[test]
fn a_file_system_that_was_mounted_anew_after_a_crash_puts_what_was_not_flushed_in_doubt() {
    for remounted in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (store, disk) = store_on(dir.path());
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
fn a_journal_that_the_device_cannot_read_everywhere_costs_no_more_than_what_is_there() {
    for bad_page in [0, 10] {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = store_on(dir.path());
        let segment = store.create(spec(1, Durability::Synced));
        store.record_replicas(&[(segment.clone(), true)], None).unwrap();
        (0..20).for_each(|index| append_durably(&segment, index..index + 1));
        let path = store.running.shared.files.path(segment.spec().uid);
        crash(store);
        // The device never got the segment's own pages.
        std::fs::File::options().write(true).open(path).unwrap().set_len(DATA_START).unwrap();
        pretend_reboot(dir.path());
        let disk = Arc::new(FaultDisk::default());
        disk.set(Fault::BadSector { position: bad_page * 4096 + 100 });
        let store = Store::open_on(StoreConfig::new(dir.path()), Arc::clone(&disk) as Arc<dyn Disk>).unwrap();
        disk.set(Fault::None);
        let (copy, found) = store.open_replica(spec(1, Durability::Synced), Arc::new(Nobody)).unwrap();
        assert!(store.is_suspect(&copy));
        assert_eq!((found.count, found.damaged.as_slice()), (20, std::slice::from_ref(&(bad_page..bad_page + 1))));
    }
}

/// It may be back at the next start, and what it alone has was acknowledged.
#[test]
fn a_device_that_reads_nothing_at_a_start_costs_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (store, disk) = store_on(dir.path());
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
