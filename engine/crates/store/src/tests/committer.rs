//! The committer and its journal. The store's threads are stopped, and each test decides when a job ends.

use super::copies::cut_power;
use super::faults::without_threads;
use super::*;
use crate::inspect::StoppedStore;
use crate::write::commit::Job;
use crate::write::journal::{STAGE_TIME, ZONE_BYTES, ZONES_MAX};

pub(super) static LARGE: [u8; 900_000] = [7; _];

fn synced(partition: u64) -> SegmentSpec {
    spec(partition, Durability::Synced)
}

/// Returns a store without threads, and `N` registered segments.
fn fixture<const N: usize>() -> (tempfile::TempDir, Store, Arc<FaultDisk>, [Segment; N]) {
    let (dir, store, disk) = new_store();
    without_threads(&store);
    let segments = std::array::from_fn(|index| store.create_observed(synced(index as u64 + 1), Arc::new(NoopObserver)));
    store.record_replicas(&segments.each_ref().map(|it| (it.clone(), true)), None).unwrap();
    (dir, store, disk, segments)
}

pub(super) fn poll(store: &Store) -> Vec<Job> {
    store.running.shared.committer.poll(&store.running.shared).0
}

pub(super) fn run(store: &Store, job: Job) {
    let shared = &store.running.shared;
    let result = job.run(shared);
    shared.committer.finish(shared, job, result);
}

/// Runs jobs until there is one of `kind`, and returns those. Returns none once the committer has nothing to do.
pub(super) fn run_until(store: &Store, kind: &str) -> Vec<Job> {
    loop {
        let (found, others): (Vec<_>, Vec<_>) = poll(store).into_iter().partition(|job| job.kind() == kind);
        let is_done = !found.is_empty() || others.is_empty();
        others.into_iter().for_each(|job| run(store, job));
        if is_done {
            return found;
        }
    }
}

pub(super) fn settle(store: &Store) {
    run_until(store, "");
}

/// Stores one more record in each segment.
fn store_next(store: &Store, segments: &[Segment]) {
    segments.iter().for_each(|it| _ = append(it, it.local_end()..it.local_end() + 1));
    settle(store);
}

fn checkpoint(store: &Store, later: Duration) {
    let shared = &store.running.shared;
    let fsync = |segments: &[Arc<segment::Inner>]| segments.iter().for_each(flush::background::fsync_or_fail);
    while !shared.journal.checkpoint(shared, tokio::time::Instant::now() + later, fsync) {}
}

/// Cuts the power, and returns the length of each segment. No replica may be suspect, and no file damaged.
fn survivors<const N: usize>(store: Store, dir: &Path) -> [u64; N] {
    cut_power(store, dir);
    assert_eq!(StoppedStore::open(dir, false).unwrap().verify_control_files(), []);
    let (store, _) = store_on(dir);
    std::array::from_fn(|index| {
        let (replica, found) = store.open_replica(synced(index as u64 + 1), Arc::new(NoopObserver)).unwrap();
        assert!(!store.is_suspect(&replica) && found.corrupt_ranges.is_empty());
        found.count
    })
}

#[test]
fn the_first_records_of_many_segments_share_one_fsync_and_delay_no_other_write() {
    let (dir, store, disk, segments) = fixture::<50>();
    (0..3).for_each(|_| store_next(&store, &segments[..1]));
    segments[1..].iter().for_each(|it| _ = append(it, 0..1));
    let [create] = poll(&store).try_into().unwrap();
    store_next(&store, &segments[..1]);
    assert_eq!(segments[0].local_end(), 4);

    let before = disk.flushes();
    run(&store, create);
    settle(&store);
    assert_eq!(disk.flushes() - before, 1);
    // As on ext4 without a journal.
    std::fs::remove_file(store.running.shared.files.path(synced(2).uid)).unwrap();
    assert_eq!(survivors::<50>(store, dir.path())[1..], [1; 49]);
}

#[test]
fn a_large_write_takes_several_batches_past_the_page_cache_unless_a_reader_needs_the_file() {
    let (_dir, store, disk, [segment]) = fixture();
    let write = |count| {
        let before = (disk.flushes(), store.health().direct_bytes.load(std::sync::atomic::Ordering::Relaxed));
        (0..count).for_each(|_| _ = segment.try_append(&[&LARGE], SplitPolicy::AllOrNone).unwrap());
        settle(&store);
        (disk.flushes() - before.0, store.health().direct_bytes.load(std::sync::atomic::Ordering::Relaxed) - before.1)
    };
    assert_eq!([write(3), write(6)].map(|(_, direct_bytes)| direct_bytes > 0), [false, can_bypass_cache(&store)]);
    assert_eq!(write(6).0, 1);
    segment.commit(15);
    assert_eq!(read_all(&segment, 0).unwrap(), [&LARGE[..]; 15]);
    eventually("the reader counts", || segment.read(0, 1, 1).is_ok() && write(1).1 == 0);
}

#[test]
fn a_live_consumer_reads_large_batches_from_memory() {
    let (_dir, store, disk, [segment]) = fixture();
    append(&segment, 0..500);
    append(&segment, 500..3000);
    let shared = &store.running.shared;
    // A consumer counts as live only for a moment.
    eventually("it has read the new batches from memory", || {
        let from = segment.next_index();
        append(&segment, from..from + 300);
        assert!(segment.read(from, 10, 10).unwrap().is_empty());
        settle(&store);
        segment.commit(from + 299);
        let before = disk.read_bytes();
        expect(&segment, from + 7..from + 299);
        disk.read_bytes() == before
    });
    shared.tail.expire(tokio::time::Instant::now() + Duration::from_mins(1));
    expect(&segment, 0..segment.committed());
}

fn can_bypass_cache(store: &Store) -> bool {
    RealDisk.bypass_cache(&tempfile::tempfile_in(store.running.shared.files.dir()).unwrap())
}

#[test]
fn a_quiet_segment_waits_neither_for_the_writes_nor_for_the_memory_of_loud_ones() {
    let (_dir, store, _, [quiet, loud @ ..]) = fixture::<4>();
    store_next(&store, std::slice::from_ref(&quiet));
    while loud.iter().all(|it| it.try_append(&[&LARGE], SplitPolicy::AllOrNone).is_ok()) {}
    let mut in_flight = run_until(&store, "large");
    in_flight.extend(run_until(&store, "large"));
    assert!(store.health().unwritten_bytes() < 16 << 20);

    quiet.try_append(&[&LARGE[..10_000]], SplitPolicy::AllOrNone).unwrap();
    settle(&store);
    assert_eq!([&quiet, &loud[0]].map(Segment::local_end), [2, 0]);
    in_flight.into_iter().for_each(|job| run(&store, job));
    settle(&store);
    assert!(loud.iter().all(|it| it.local_end() == it.next_index()));
}

#[derive(Debug, Default)]
struct SentEnd(Mutex<u64>);

impl Observer for SentEnd {
    fn submitted(&self, _: &Segment, batch: &Submitted) {
        assert_eq!(std::mem::replace(&mut *self.0.lock(), batch.indices().end), batch.indices().start);
    }

    fn progressed(&self, _: &Segment) {}
}

#[test]
fn followers_get_their_batches_while_the_leader_waits_for_its_disk() {
    let (_dir, store, _, []) = fixture();
    let sent = Arc::new(SentEnd::default());
    let leader = store.create_observed(synced(1), Arc::<SentEnd>::clone(&sent));
    append(&leader, 0..1);
    let [round] = run_until(&store, "round").try_into().unwrap();
    append(&leader, 1..2);
    assert!(poll(&store).is_empty() && *sent.0.lock() == 1, "the next batch grows meanwhile");

    leader.commit(1);
    assert!(poll(&store).is_empty());
    assert_eq!((*sent.0.lock(), leader.local_end()), (2, 0));
    let unwritten = leader.read_submitted(0, 1 << 20).unwrap();
    assert_eq!(unwritten.end_index, 2, "a follower can catch up with the live batches");
    run(&store, round);
    settle(&store);
    assert_eq!(leader.read_submitted(0, 1 << 20).unwrap().bytes, unwritten.bytes);
}

#[test]
fn the_batches_of_a_failed_round_get_their_own_fsyncs() {
    let (dir, store, disk, segments) = fixture::<2>();
    store_next(&store, &segments);
    segments.iter().for_each(|it| _ = append(it, 1..2));
    let [round] = run_until(&store, "round").try_into().unwrap();
    store.running.shared.committer.finish(&store.running.shared, round, Err(std::io::ErrorKind::Other.into()));

    let [first, second] = poll(&store).try_into().unwrap();
    run(&store, first);
    disk.set(Fault::Flush { errno: libc::EIO });
    run(&store, second);
    disk.set(Fault::None);
    assert_eq!(segments.each_ref().map(Segment::local_end), [2, 1]);
    // The fixture's power cut goes by the flushed mark.
    flush::background::flush(segments[0].inner()).unwrap();
    store_next(&store, &segments[..1]);
    assert_eq!(survivors(store, dir.path()), [3, 1]);
}

#[test]
fn a_failed_write_leaves_the_length_of_a_replica_exact_and_nothing_after_it() {
    let (dir, store, disk, [segment]) = fixture();
    store_next(&store, std::slice::from_ref(&segment));
    (0..2).for_each(|_| _ = segment.try_append(&[&LARGE], SplitPolicy::AllOrNone).unwrap());
    let [write] = run_until(&store, "large").try_into().unwrap();
    disk.set(Fault::Flush { errno: libc::EIO });
    run(&store, write);
    disk.set(Fault::None);
    let fenced = store.fence(&[(segment, Epoch(4))]).unwrap().remove(0).unwrap();
    assert_eq!((fenced.length, fenced.certainty), (1, Certainty::Exact));

    // The device has taken only the second batch.
    segment_file(&store, synced(1).uid).write_all_at(&[0; 100], 2 * DATA_START).unwrap();
    crash(store);
    let stopped = StoppedStore::open(dir.path(), false).unwrap();
    let scan = stopped.open_segment(&stopped.segment_path(synced(1).uid)).unwrap().scan(|_, _, _| Ok(())).unwrap();
    assert!(scan.records == 1 && !scan.findings.iter().any(|finding| finding.is_damage), "{scan:?}");
    drop(stopped);
    let (store, disk) = store_on(dir.path());
    assert_eq!(store.recover(synced(1)).unwrap().1.count, 1);
    assert!(disk.evicted_end() > 1 << 30, "the scan must not believe the pages that the failed write has left clean");
    assert_eq!(survivors(store, dir.path()), [1]);
}

#[test]
fn after_a_failed_fsync_the_journal_keeps_the_batches_until_they_are_written_again() {
    for is_reopened in [false, true] {
        let (dir, store, disk, segments) = fixture::<2>();
        store_next(&store, &segments[..1]);
        checkpoint(&store, Duration::ZERO);
        checkpoint(&store, STAGE_TIME);
        disk.set(Fault::Flush { errno: libc::EIO });
        checkpoint(&store, 2 * STAGE_TIME);
        disk.set(Fault::None);
        // The kernel drops the page.
        segment_file(&store, synced(1).uid).set_len(DATA_START).unwrap();
        for stage in 3..7 {
            store_next(&store, &segments[1..]);
            checkpoint(&store, stage * STAGE_TIME);
        }

        if is_reopened {
            expect(&store.recover(synced(1)).unwrap().0, 0..1);
            (7..13).for_each(|stage| checkpoint(&store, stage * STAGE_TIME));
            let journal = std::fs::read(dir.path().join("journal")).unwrap();
            assert!(journal[DATA_START as usize..].iter().all(|byte| *byte == 0), "stale rounds are erased");
        }
        assert_eq!(survivors(store, dir.path()), [1, 4]);
    }
}

#[test]
fn an_erasure_empties_the_journal_without_delay_and_loses_nothing() {
    let (dir, store, _, segments) = fixture::<2>();
    // This fills a retired generation as well as the current one.
    let rounds = ZONE_BYTES / DATA_START * 2;
    (0..rounds).for_each(|_| store_next(&store, &segments));
    store.running.shared.journal.erase_soon();
    checkpoint(&store, Duration::ZERO);
    let journal = std::fs::read(dir.path().join("journal")).unwrap();
    assert!(journal[DATA_START as usize..].iter().all(|byte| *byte == 0));

    store_next(&store, &segments);
    assert_eq!(survivors(store, dir.path()), [rounds + 1; 2]);
}

#[test]
fn no_write_waits_for_the_checkpoint_and_none_is_lost_whether_it_keeps_up_or_not() {
    let rounds = ZONE_BYTES / DATA_START * (ZONES_MAX as u64 + 1);
    for keeps_up in [true, false] {
        let (dir, store, _, segments) = fixture::<3>();
        for _ in 0..rounds {
            store_next(&store, &segments);
            if keeps_up {
                checkpoint(&store, Duration::ZERO);
            }
        }
        let zones = dir.path().join("journal").metadata().unwrap().len() / ZONE_BYTES;
        assert_eq!(zones == ZONES_MAX as u64, !keeps_up, "{zones} zones");
        assert!(segments.iter().all(|it| it.inner().state().has_unjournaled() != keeps_up));
        if !keeps_up {
            segments.iter().for_each(|it| flush::background::flush(it.inner()).unwrap());
        }
        assert_eq!(survivors(store, dir.path()), [rounds; 3]);
    }
}

#[test]
fn a_generation_is_released_only_once_its_rounds_have_ended() {
    let (dir, store, _, [segment]) = fixture();
    append(&segment, 0..1);
    let [round] = run_until(&store, "round").try_into().unwrap();
    let shared = &store.running.shared;
    for stage in 1..4 {
        shared
            .journal
            .checkpoint(shared, tokio::time::Instant::now() + stage * STAGE_TIME, |it| assert!(it.is_empty()));
    }
    run(&store, round);
    (4..7).for_each(|stage| checkpoint(&store, stage * STAGE_TIME));
    assert!(segment.inner().state().is_fsynced());
    assert_eq!(survivors(store, dir.path()), [1]);
}

/// The kernel reports a lost page once per descriptor.
#[test]
#[cfg(target_os = "linux")]
fn a_synced_write_shares_its_descriptor_with_no_fsync() {
    use std::os::fd::AsRawFd;
    let (_dir, store, _, [segment]) = fixture();
    segment.try_append(&[&LARGE], SplitPolicy::AllOrNone).unwrap();
    let [write] = run_until(&store, "large").try_into().unwrap();
    let shared_file = store.running.shared.files.get(synced(1).uid).unwrap();
    assert_ne!(write.as_synced_write().unwrap().0.as_raw_fd(), shared_file.as_raw_fd());
    assert_eq!(store.health().unwritten_bytes(), LARGE.len().next_multiple_of(4096) as u64);
}

/// A buffered write to a folio that a direct one overlaps would fail the next fsync.
pub fn small_and_large_synced_writes_alternate_beside_a_reader(config: StoreConfig) {
    let store = Store::open(StoreConfig { flush_interval_ms: 10, ..config }).unwrap();
    let segment = store.create(synced(1));
    let length = |index: u64| if index % 5 < 2 { 100 } else { 200_000 + index as usize };
    let file = store.running.shared.files.path(synced(1).uid);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 0..100 {
                segment.append_blocking(&[&LARGE[..length(index)]], SplitPolicy::AllOrNone).unwrap();
                segment.wait_local_end_blocking(index + 1).unwrap();
            }
        });
        // A reader of the store itself would make it use the page cache.
        while !writer.is_finished() {
            let _ = std::fs::read(&file);
        }
    });
    let is_direct = store.health().direct_bytes.load(std::sync::atomic::Ordering::Relaxed) > 0;
    assert_eq!(is_direct, store.running.shared.disk.bypass_cache(&std::fs::File::open(file).unwrap()));
    segment.end_at(100);
    assert!(is_finished(&segment));
    assert!(read_all(&segment, 0).unwrap().iter().zip(0..).all(|(found, index)| *found == LARGE[..length(index)]));
}
