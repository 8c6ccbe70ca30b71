//! Invariant 10 for synced segments, with the old bytes of [`super::reuse`], which imitate their batches and a footer.

use super::committer::{poll, run, run_until, settle};
use super::faults::without_threads;
use super::reuse::{OLD_BYTES, RECORD_BYTES, expire_and_ask, inspected_records, reusing};
use super::*;
use crate::format::REUSE_MARK_POSITION;
use crate::write::reuse::HOLD_TIME;

fn synced() -> SegmentSpec {
    SegmentSpec { durability: Durability::Synced, ..reusing() }
}

/// Appends one batch. With one record it is small, and ends where an old one begins.
fn add(segment: &Segment, records: usize) {
    let record = vec![b'n'; RECORD_BYTES];
    segment.try_append(&vec![&record[..]; records], SplitPolicy::AllOrNone).unwrap();
}

/// Returns a store without threads, and a segment in a reused file that has stored these batches.
fn fixture(batches: &[usize]) -> (tempfile::TempDir, Store, Segment) {
    let (dir, store, _) = new_store();
    without_threads(&store);
    store.upgrade_format().unwrap();
    expire_and_ask(&store);
    let segment = store.create(synced());
    for records in batches {
        add(&segment, *records);
        settle(&store);
    }
    assert_eq!(store.reused_files(), 1);
    (dir, store, segment)
}

/// Puts the old bytes back from `position` on, as if the later writes had never reached the device.
fn lose_from(store: &Store, position: u64) {
    segment_file(store, synced().uid).write_all_at(&OLD_BYTES[position as usize..], position).unwrap();
}

/// Returns the records that the next start finds. The offline tools must agree.
fn survivors(store: Store, dir: &Path, reboots: bool) -> Vec<Vec<u8>> {
    crash(store);
    if reboots {
        pretend_reboot(dir);
    }
    let inspected = inspected_records(dir);
    let records = read_all(&store_on(dir).0.recover(synced()).unwrap().0, 0).unwrap();
    assert_eq!(inspected, records.len() as u64);
    records
}

fn new_records(count: usize) -> Vec<Vec<u8>> {
    vec![vec![b'n'; RECORD_BYTES]; count]
}

#[test]
fn after_any_crash_the_file_ends_with_its_last_acknowledged_record() {
    for reboots in [false, true] {
        let (dir, store, segment) = fixture(&[3, 1, 4]);
        let durable_end = segment.size_bytes();
        add(&segment, 1);
        settle(&store);
        assert_eq!(store.held(synced(), 100).unwrap(), 9);
        if reboots {
            lose_from(&store, durable_end);
        }
        assert!(survivors(store, dir.path(), reboots) == new_records(9));
    }
}

/// The control: the old bytes do pass for records if nothing says where they begin.
#[test]
fn without_its_reuse_mark_the_file_would_revive_old_records() {
    let (dir, store, _) = fixture(&[1, 1]);
    let file = segment_file(&store, synced().uid);
    file.write_all_at(&[0; format::ReuseMark::BYTES], REUSE_MARK_POSITION).unwrap();
    assert!(survivors(store, dir.path(), true).contains(&vec![b'o'; RECORD_BYTES]));
}

#[test]
fn a_large_write_counts_only_once_the_journal_has_its_range() {
    let (dir, store, segment) = fixture(&[1, 1]);
    let durable_end = segment.size_bytes();
    add(&segment, 3);
    let _in_flight = run_until(&store, "round");
    assert_eq!(segment.local_end(), 2);
    lose_from(&store, durable_end);
    assert!(survivors(store, dir.path(), true) == new_records(2));
}

#[test]
fn the_ranges_after_a_damaged_round_do_not_vouch_for_its_old_bytes() {
    let (dir, store, _) = fixture(&[1, 1, 1]);
    let journal = std::fs::File::options().write(true).open(dir.path().join("journal")).unwrap();
    journal.write_all_at(&[0xff; 8], 100_000).unwrap();
    lose_from(&store, DATA_START);
    crash(store);
    pretend_reboot(dir.path());
    assert!(read_all(&store_on(dir.path()).0.recover(synced()).unwrap().0, 0).unwrap() == new_records(1));
}

#[test]
fn a_write_that_the_journal_refuses_trims_the_file() {
    let (dir, store, segment) = fixture(&[1]);
    add(&segment, 3);
    let [round] = run_until(&store, "round").try_into().unwrap();
    store.running.shared.committer.finish(&store.running.shared, round, Err(std::io::ErrorKind::Other.into()));
    settle(&store);
    assert!(segment.local_end() == 4 && !segment.inner().state().is_reused());
    assert!(survivors(store, dir.path(), true) == new_records(4));
}

#[test]
fn old_bytes_leave_in_time_although_a_write_is_always_in_flight() {
    let (dir, store, segment) = fixture(&[3]);
    add(&segment, 3);
    let [write] = poll(&store).into_iter().filter(|job| job.kind() == "large").collect::<Vec<_>>().try_into().unwrap();
    add(&segment, 3);
    let shared = &store.running.shared;
    assert!(!shared.spares.release_unused(shared, tokio::time::Instant::now() + HOLD_TIME));
    run(&store, write);
    settle(&store);
    assert_eq!(store.file_bytes(synced().uid), segment.size_bytes());
    assert!(survivors(store, dir.path(), true) == new_records(9));
}

#[test]
fn the_ranges_of_a_deleted_file_never_apply_to_a_second_one() {
    let (_dir, store, _) = fixture(&[3]);
    store.remove(synced().uid).unwrap();
    expire_and_ask(&store);
    add(&store.create(synced()), 1);
    settle(&store);
    assert_eq!(store.reused_files(), 1);
}
