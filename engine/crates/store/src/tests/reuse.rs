//! Invariant 10, and the life cycle of reused files. See [`crate::write::reuse`].
//!
//! The old bytes are the worst possible: a complete, sealed file of the very segment that overwrites them, with batches
//! at the same positions.

use std::sync::LazyLock;

use tokio::time::Instant;

use super::faults::without_threads;
use super::replicas::NoopObserver;
use super::*;
use crate::inspect::StoppedStore;
use crate::write::reuse::HOLD_TIME;

/// A whole number of blocks, so that no zeros follow a batch and hide the old one after it.
const BATCH_BYTES: u64 = 64 << 10;
pub(super) const RECORD_BYTES: usize = BATCH_BYTES as usize - format::BATCH_HEADER_BYTES - format::RECORD_PREFIX_BYTES;
const OLD_RECORDS: u64 = write::spare::HALF_BYTES_MIN / BATCH_BYTES;

pub(super) static OLD_BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let (_dir, store, _) = new_store();
    let segment = store.create(reusing());
    write(&segment, b'o', OLD_RECORDS);
    segment.end_at(OLD_RECORDS);
    assert!(is_finished(&segment));
    std::fs::read(store.running.shared.files.path(reusing().uid)).unwrap()
});

/// Returns the segment that gets the reused file.
pub(super) fn reusing() -> SegmentSpec {
    let first = spec(1, Durability::PageCache);
    SegmentSpec { uid: first.uid.next(), ..first }
}

fn write(segment: &Segment, byte: u8, records: u64) {
    for _ in 0..records {
        let appended = segment.append_blocking(&[&vec![byte; RECORD_BYTES]], SplitPolicy::AllOrNone).unwrap();
        segment.wait_local_end_blocking(appended.first_index + 1).unwrap();
    }
}

fn expect_new(segment: &Segment, count: u64) {
    assert!(read_all(segment, 0).unwrap() == vec![vec![b'n'; RECORD_BYTES]; count as usize]);
}

/// Makes partition 1 busy, which asks for a spare file for [`reusing`].
fn ask_for_spare(store: &Store) {
    let previous = store.create(spec(1, Durability::PageCache));
    previous.make_file_ahead();
    store.running.shared.spares.make(previous.inner(), OLD_BYTES.len() as u64);
}

/// Gives a segment of `partition` a file with [`OLD_BYTES`], and returns its uid.
fn old_file(store: &Store, partition: u64) -> SegmentUid {
    let uid = spec(partition, Durability::PageCache).uid;
    let file = store.running.shared.files.create(uid).unwrap();
    file.write_all_at(&OLD_BYTES, 0).and_then(|()| file.sync_data()).unwrap();
    uid
}

/// Puts the store under the load at which it keeps expired files.
fn make_busy(store: &Store) {
    let shared = &store.running.shared;
    assert!(shared.expired.take(shared, reusing().uid, 0).is_none());
}

/// Deletes a segment, and lets [`reusing`] have its file as a spare one.
pub(super) fn expire_and_ask(store: &Store) {
    make_busy(store);
    store.remove(old_file(store, 9)).unwrap();
    ask_for_spare(store);
}

/// Returns a segment in a reused file with five records, of which two are fsynced.
fn partly_fsynced(store: &Store) -> Segment {
    expire_and_ask(store);
    let segment = store.create(reusing());
    write(&segment, b'n', 2);
    store.sync(std::slice::from_ref(&segment)).unwrap();
    write(&segment, b'n', 3);
    assert_eq!((store.reused_files(), store.file_bytes(reusing().uid)), (1, OLD_BYTES.len() as u64));
    segment
}

/// Returns the number of files in the segment directory that are neither segments nor the stamp.
fn other_files(dir: &Path) -> usize {
    let names = std::fs::read_dir(dir.join("segments")).unwrap().map(|entry| entry.unwrap().path());
    names.filter(|path| path.extension().is_some_and(|extension| extension != "seg")).count()
}

fn wait_until_no_other_file_is_left(dir: &Path) {
    eventually("no file with old bytes is left", || other_files(dir) == 0);
}

pub(super) fn inspected_records(dir: &Path) -> u64 {
    let stopped = StoppedStore::open(dir, false).unwrap();
    let scan = stopped.open_segment(&stopped.segment_path(reusing().uid)).unwrap().scan(|_, _, _| Ok(())).unwrap();
    assert_eq!(scan.findings, []);
    scan.records
}

#[test]
fn after_a_process_crash_a_reused_file_ends_with_its_last_acknowledged_record() {
    for has_second_name in [true, false] {
        let (dir, store, _) = new_store();
        partly_fsynced(&store);
        assert_eq!(store.held(reusing(), OLD_RECORDS).unwrap(), 5);
        if !has_second_name {
            std::fs::remove_file(store.running.shared.files.reused_path(reusing().uid)).unwrap();
        }
        let file = inspect::SegmentFile::open(&store.running.shared.files.path(reusing().uid)).unwrap();
        assert_eq!(file.scan(|_, _, _| Ok(())).unwrap().records, 5);
        crash(store);
        let (store, _) = store_on(dir.path());
        assert_eq!(store.file_bytes(reusing().uid) == DATA_START + 5 * BATCH_BYTES, has_second_name);
        let (segment, recovered) = store.recover(reusing()).unwrap();
        assert_eq!((recovered.count, recovered.possible_loss), (5, false));
        segment.end_at(5);
        assert!(is_finished(&segment));
        assert!(store.sealed(reusing(), 5).summary().is_ok_and(|summary| summary.end() == 5));
        assert!(inspect::SegmentFile::open(&store.running.shared.files.path(reusing().uid)).unwrap().footer.is_some());
        expect_new(&segment, 5);
        wait_until_no_other_file_is_left(dir.path());
    }
}

#[test]
fn after_a_power_failure_a_reused_file_ends_with_its_last_fsynced_record() {
    let (dir, store, _) = new_store();
    partly_fsynced(&store);
    // The header page has reached the device, but the last three batches have not.
    let lost = (DATA_START + 2 * BATCH_BYTES) as usize;
    segment_file(&store, reusing().uid).write_all_at(&OLD_BYTES[lost..], lost as u64).unwrap();
    crash(store);
    pretend_reboot(dir.path());
    assert_eq!(inspected_records(dir.path()), 2);
    // The incarnation that opens the segment may not be the one that saw the power failure.
    crash(store_on(dir.path()).0);
    let (store, _) = store_on(dir.path());
    expect_new(&store.recover(reusing()).unwrap().0, 2);
}

#[test]
fn a_reused_file_is_empty_if_the_power_fails_before_its_header_is_written() {
    let (dir, store, _) = new_store();
    expire_and_ask(&store);
    assert!(store.running.shared.files.use_reused(reusing().uid));
    crash(store);
    pretend_reboot(dir.path());
    assert_eq!(inspected_records(dir.path()), 0);
    let (store, _) = store_on(dir.path());
    assert_eq!(store.recover(reusing()).unwrap().1.count, 0);
    wait_until_no_other_file_is_left(dir.path());
}

#[test]
fn an_fsync_of_a_reused_file_counts_only_once_its_mark_is_durable() {
    let (_dir, store, disk) = new_store();
    let segments = [partly_fsynced(&store)];
    let flushes = disk.flushes();
    store.sync(&segments).unwrap();
    assert_eq!(disk.flushes() - flushes, 2);
    write(&segments[0], b'n', 1);
    disk.set(Fault::Write { errno: libc::EIO, after_bytes: 0 });
    assert!(store.sync(&segments).is_err());
}

#[test]
fn a_reused_file_that_is_reported_complete_survives_a_power_failure() {
    let (dir, store, _) = new_store();
    partly_fsynced(&store);
    assert!(store.sealed(reusing(), 5).is_complete().unwrap());
    crash(store);
    pretend_reboot(dir.path());
    assert_eq!(store_on(dir.path()).0.held(reusing(), 5).unwrap(), 5);
}

/// The kernel has marked the lost pages clean, so the device keeps their old bytes unless they are written again.
#[test]
fn after_a_failed_fsync_the_batches_are_written_again_before_the_reuse_mark_is_removed() {
    for is_restarted in [false, true] {
        let (dir, store, disk) = new_store();
        let segments = [partly_fsynced(&store)];
        disk.set(Fault::Flush { errno: libc::EIO });
        assert!(store.sync(&segments).is_err());
        disk.set(Fault::None);
        let shared = &store.running.shared;
        let written = if is_restarted {
            shared.fences.record([reusing().uid], |entry| entry.suspect = true).unwrap();
            crash(store);
            store_on(dir.path()).1.written()
        } else {
            let before = disk.written();
            shared.spares.release_all(shared);
            disk.written() - before
        };
        assert!(written >= 5 * BATCH_BYTES, "{written} bytes were written, is_restarted = {is_restarted}");
    }
}

#[test]
fn a_record_is_not_acknowledged_unless_the_reuse_mark_covers_it() {
    let (_dir, store, disk) = new_store();
    let segment = partly_fsynced(&store);
    disk.set(Fault::Write { errno: libc::EIO, after_bytes: BATCH_BYTES });
    segment.append_blocking(&[&vec![b'n'; RECORD_BYTES]], SplitPolicy::AllOrNone).unwrap();
    assert!(segment.wait_local_end_blocking(6).is_err());
    disk.set(Fault::None);
    let (reopened, _) = store.open_replica(reusing(), Arc::new(NoopObserver)).unwrap();
    reopened.commit(u64::MAX);
    expect_new(&reopened, 5);
    assert!(!segment.inner().state().is_reused(), "the failed handle must not trim the file again");
}

#[test]
fn a_seal_or_a_clean_shutdown_cuts_the_old_bytes_off() {
    for is_sealed in [true, false] {
        let (dir, store, _) = new_store();
        let segment = partly_fsynced(&store);
        if is_sealed {
            segment.end_at(5);
            assert!(is_finished(&segment));
            wait_until_no_other_file_is_left(dir.path());
        }
        store.shutdown();
        drop(store);
        pretend_reboot(dir.path());
        let (store, disk) = store_on(dir.path());
        assert!(store.file_bytes(reusing().uid) < DATA_START + 6 * BATCH_BYTES);
        let (segment, _) = store.recover(reusing()).unwrap();
        assert!(disk.read_bytes() < BATCH_BYTES);
        expect_new(&segment, 5);
    }
}

#[test]
fn old_bytes_leave_the_disk_in_time_wherever_they_wait() {
    let (dir, store, _) = new_store();
    let segment = partly_fsynced(&store);
    let shared = &store.running.shared;
    [8, 9].into_iter().for_each(|partition| store.remove(old_file(&store, partition)).unwrap());
    shared.spares.make(segment.inner(), 1 << 20);
    assert!(shared.spares.release_unused(shared, Instant::now() + HOLD_TIME / 2));
    assert_eq!(other_files(dir.path()), 3, "an expired file, a spare one, and the segment's second name");
    assert!(segment.inner().state().take_write_slot());
    assert!(!shared.spares.release_unused(shared, Instant::now() + HOLD_TIME), "a write is in flight");
    segment.inner().release_write_slot();
    shared.background.schedule.lock().run(shared, Instant::now() + HOLD_TIME);
    assert_eq!(store.file_bytes(reusing().uid), DATA_START + 5 * BATCH_BYTES);
    wait_until_no_other_file_is_left(dir.path());
    store.remove(old_file(&store, 9)).unwrap();
    assert_eq!(other_files(dir.path()), 0, "no partition is busy any longer");
    write(&segment, b'n', 2);
    crash(store);
    expect_new(&store_on(dir.path()).0.recover(reusing()).unwrap().0, 7);
}

#[test]
fn deleting_a_segment_or_filling_the_disk_frees_the_old_bytes() {
    for is_full in [true, false] {
        let (dir, store, disk) = new_store();
        partly_fsynced(&store);
        if is_full {
            store.remove(old_file(&store, 9)).unwrap();
            disk.set(Fault::Full);
            let other = store.create(spec(2, Durability::PageCache));
            append(&other, 0..1);
            assert!(other.wait_local_end_blocking(1).is_err());
        } else {
            store.remove(reusing().uid).unwrap();
        }
        wait_until_no_other_file_is_left(dir.path());
    }
}

#[test]
fn only_a_few_large_files_without_another_name_are_kept() {
    let (dir, store, _) = new_store();
    let kept_after = |uid| store.remove(uid).map(|()| other_files(dir.path())).unwrap();
    assert_eq!(kept_after(old_file(&store, 9)), 0, "no partition is busy");
    make_busy(&store);
    assert_eq!(kept_after(spec(1, Durability::PageCache).uid), 0, "it is small");
    let linked = old_file(&store, 9);
    std::fs::hard_link(store.running.shared.files.path(linked), dir.path().join("backup")).unwrap();
    assert_eq!(kept_after(linked), 0);
    assert_eq!([7, 8, 9].map(|partition| kept_after(old_file(&store, partition))), [1, 2, 2]);
    assert!(store.list().unwrap().is_empty());
}

#[test]
fn a_synced_segment_gets_a_new_file_while_an_earlier_release_can_open_the_store() {
    let (dir, store, _) = new_store();
    expire_and_ask(&store);
    write(&store.create(SegmentSpec { durability: Durability::Synced, ..reusing() }), b'n', 1);
    assert_eq!((store.reused_files(), store.file_bytes(reusing().uid)), (0, DATA_START + BATCH_BYTES));
    wait_until_no_other_file_is_left(dir.path());
}

#[test]
fn only_the_unread_pages_of_a_reused_file_on_a_saturated_device_are_evicted() {
    for (is_reused, is_saturated, is_read) in
        [(true, true, false), (false, true, false), (true, false, false), (true, true, true)]
    {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(FaultDisk::default());
        let backlog_bytes = Some(if is_saturated { BATCH_BYTES } else { 1 << 30 });
        let config = StoreConfig { backlog_bytes, flush_interval_ms: 5_000, ..StoreConfig::new(dir.path()) };
        let store = Store::open_on(config, Arc::<FaultDisk>::clone(&disk)).unwrap();
        let shared = without_threads(&store);
        if is_reused {
            expire_and_ask(&store);
        }
        let segment = store.create(reusing());
        write(&segment, b'n', 2);
        if is_read {
            store.sealed(spec(1, Durability::PageCache), 0).read(0, 1, 1).unwrap();
        }
        shared.background.schedule.lock().run(shared, Instant::now() + Duration::from_secs(1));
        let expected = if is_reused && is_saturated && !is_read { segment.size_bytes() } else { 0 };
        assert_eq!((store.backlog_bytes(), disk.evicted_end()), (0, expected));
    }
}

#[cfg(target_os = "linux")]
#[test]
fn the_pages_that_a_follower_waits_for_are_evicted_later() {
    use super::lent_batches::{append_large, lead};
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(FaultDisk::default());
    let config =
        StoreConfig { backlog_bytes: Some(BATCH_BYTES), flush_interval_ms: 5_000, ..StoreConfig::new(dir.path()) };
    let store = Store::open_on(config, Arc::<FaultDisk>::clone(&disk)).unwrap();
    let shared = without_threads(&store);
    expire_and_ask(&store);
    let (segment, queued) = lead(&store, reusing(), Demand::BufferedOrLent);
    let append_and_fsync = |seconds| {
        append_large(&segment);
        let lent = queued.take();
        shared.background.schedule.lock().run(shared, Instant::now() + Duration::from_secs(seconds));
        lent
    };
    let first_position = segment.size_bytes();
    let waiting = append_and_fsync(1);
    append_and_fsync(2);
    assert_eq!(disk.evicted_end(), first_position);
    drop(waiting);
    let last_position = segment.size_bytes();
    append_and_fsync(3);
    assert_eq!(disk.evicted_end(), last_position);
}

#[cfg(target_os = "linux")]
#[test]
fn a_loan_to_a_follower_never_sees_the_next_segment_in_its_file() {
    use super::lent_batches::{append_large, lead};
    for is_being_sent in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let Some(store) = real_store(StoreConfig::new(dir.path())) else { return };
        make_busy(&store);
        let (expiring, queued) = lead(&store, spec(9, Durability::PageCache), Demand::BufferedOrLent);
        append_large(&expiring);
        let lent = queued.take().remove(0);
        write(&expiring, b'o', OLD_RECORDS);
        expiring.end_at(expiring.local_end());
        assert!(is_finished(&expiring));
        let records = lent.records();
        let sending = is_being_sent.then(|| lent.file(records.start).unwrap());
        store.remove(expiring.spec().uid).unwrap();
        ask_for_spare(&store);
        write(&store.create(reusing()), b'n', 8);
        if let Some(file) = lent.file(records.start) {
            let bytes = RealDisk.read_new(&file, records.start, (records.end - records.start) as usize).unwrap();
            assert!(store.reused_files() == 0 && !bytes.contains(&b'n'));
        }
        assert!(sending.is_none() || store.reused_files() == 0);
    }
}

/// Returns a store on the real disk, unless its file system does not reuse files.
fn real_store(config: StoreConfig) -> Option<Store> {
    let store = Store::open(config.clone()).unwrap();
    let probe = std::fs::File::create_new(config.data_dir.join("probe")).unwrap();
    probe.write_all_at(b"x", 0).and_then(|()| probe.sync_data()).unwrap();
    if !RealDisk.prepare_overwrite(&probe) {
        println!("SKIPPED: reusing files needs ext4 or XFS");
        return None;
    }
    Some(store)
}

pub fn batches_of_any_size_overwrite_a_reused_file_in_whole_blocks(config: StoreConfig) {
    if config.is_portable || !cfg!(target_os = "linux") {
        return;
    }
    let Some(store) = real_store(config.clone()) else { return };
    // A child process of another test may have inherited a descriptor of the expired file.
    while !store.running.shared.files.reused_path(reusing().uid).exists() {
        store.running.shared.spares.release_all(&store.running.shared);
        expire_and_ask(&store);
    }
    let segment = store.create(reusing());
    let file = || std::fs::read(store.running.shared.files.path(reusing().uid)).unwrap();
    for (indices, is_list) in [(0..1, false), (1..3, false), (3..900, false), (900..1_100, true), (1_100..1_101, true)]
    {
        if is_list {
            let encode = |record: Vec<u8>| [(record.len() as u32).to_le_bytes().to_vec(), record].concat();
            let list: Vec<u8> = indices.clone().map(record).flat_map(encode).collect();
            segment.try_append_list(&list, indices.end - indices.start).unwrap();
            segment.wait_local_end_blocking(indices.end).unwrap();
        } else {
            append_durably(&segment, indices.clone());
        }
        let end = segment.size_bytes() as usize;
        let block_end = end.next_multiple_of(4096);
        assert!(file()[end..block_end].iter().all(|byte| *byte == 0) && file()[block_end..] == OLD_BYTES[block_end..]);
        assert_eq!(store.held(reusing(), u64::MAX).unwrap(), indices.end);
    }
    crash(store);
    expect(&Store::open(config).unwrap().recover(reusing()).unwrap().0, 0..1_101);
}

#[cfg(target_os = "linux")]
#[test]
fn a_file_that_is_open_or_whose_pages_are_in_a_socket_is_not_overwritten() {
    for is_in_socket in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let Some(store) = real_store(StoreConfig::new(dir.path())) else { return };
        make_busy(&store);
        let uid = old_file(&store, 9);
        let mut reader = Some(segment_file(&store, uid));
        let (sender, _receiver) = std::os::unix::net::UnixStream::pair().unwrap();
        if let Some(file) = reader.take_if(|_| is_in_socket) {
            assert_eq!(rustix::fs::sendfile(&sender, &file, Some(&mut 0), 10_000), Ok(10_000));
        }
        store.remove(uid).unwrap();
        assert_eq!(other_files(dir.path()), 1);
        ask_for_spare(&store);
        write(&store.create(reusing()), b'n', 1);
        assert_eq!(store.reused_files(), 0);
        wait_until_no_other_file_is_left(dir.path());
    }
}

#[test]
fn a_last_record_that_looks_like_a_footer_is_a_record() {
    let uid = reusing().uid;
    let second_batch = DATA_START + BATCH_BYTES;
    let record_start = second_batch + (format::BATCH_HEADER_BYTES + format::RECORD_PREFIX_BYTES) as u64;
    for data_end in [DATA_START, second_batch, record_start] {
        let (dir, store, _) = new_store();
        let segment = store.create(reusing());
        write(&segment, b'n', 1);
        store.sync(std::slice::from_ref(&segment)).unwrap();
        let summary_bytes = (record_start - data_end) as u32;
        let footer =
            format::Footer { uid, epoch: Epoch(3), count: 1, data_end, entries: 0, summary_bytes, summary_crc: 0 };
        segment.append_blocking(&[&footer.encode(&[])], SplitPolicy::AllOrNone).unwrap();
        segment.wait_local_end_blocking(2).unwrap();
        crash(store);
        assert_eq!(store_on(dir.path()).0.recover(reusing()).unwrap().1.count, 2);
    }
}
