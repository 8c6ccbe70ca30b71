//! Invariant 11 for page-cache segments. The store's threads are stopped, and each test runs the schedule itself.
//!
//! A power failure cuts every segment file at its flushed mark, so a file that was never fsynced loses its header too.

use tokio::time::Instant;

use super::faults::without_threads;
use super::*;
use crate::flush::copies::COPY_BYTES_MAX;
use crate::flush::writeback::{Schedule, TURN_PAUSE};
use crate::inspect::StoppedStore;
use crate::recovery::marks::Marks;
use crate::write::journal::replay::FORMER_FILE_NAMES;
use crate::write::journal::{STAGE_TIME, ZONE_BYTES};

const INTERVAL: Duration = Duration::from_secs(5);

struct Fixture {
    store: Store,
    disk: Arc<FaultDisk>,
    segments: Vec<Segment>,
    /// The time that the schedule sees. It is ahead of the real one, so that the speed of the test does not matter.
    now: Instant,
    dir: tempfile::TempDir,
}

fn cached(partition: u64) -> SegmentSpec {
    spec(partition, Durability::PageCache)
}

fn open_replica(store: &Store, partition: u64) -> Segment {
    store.open_replica(cached(partition), Arc::new(NoopObserver)).unwrap().0
}

pub(super) fn cut_power(store: Store, dir: &Path) {
    for uid in store.list().unwrap() {
        let file = segment_file(&store, uid);
        if recovery::read_footer(&file, &RealDisk, uid).unwrap().is_none() {
            file.set_len(Marks::read(&file, &RealDisk).unwrap().flushed.position).unwrap();
        }
    }
    crash(store);
    pretend_reboot(dir);
}

impl Fixture {
    fn new(partitions: u64) -> Self {
        let (dir, store, disk) = new_store();
        let now = Instant::now() + Duration::from_hours(1);
        let shared = without_threads(&store);
        *shared.background.schedule.lock() = Schedule::new(INTERVAL, now);
        // The fsyncs of its growth would be counted.
        (0..5).for_each(|_| shared.journal.grow(shared));
        let segments = (1..=partitions).map(|partition| store.create(cached(partition))).collect();
        Fixture { store, disk, segments, now, dir }
    }

    /// Advances the time and runs all work that is due. Returns the number of fsyncs.
    fn pass(&mut self, time: Duration) -> u64 {
        let before = self.disk.flushes();
        let shared = &self.store.running.shared;
        self.now += time;
        while shared.background.schedule.lock().run(shared, self.now) <= self.now + TURN_PAUSE {}
        assert_eq!(self.store.backlog_bytes(), 0);
        self.disk.flushes() - before
    }

    fn append(&self) {
        self.segments.iter().for_each(|it| append_durably(it, it.local_end()..it.local_end() + 1));
    }

    /// Appends a record to each segment, and lets a flush interval pass. Returns the number of fsyncs.
    fn trickle(&mut self) -> u64 {
        self.append();
        self.pass(INTERVAL)
    }

    /// Reads the first record of the first segment, then opens a `replica` and stores that record in it.
    fn refill(&self, replica: impl FnOnce() -> Segment) -> Segment {
        let first = self.segments[0].read_batches(0, 1).unwrap();
        let replica = replica();
        replica.append_batches(Epoch(3), &first.bytes).unwrap();
        replica.wait_local_end_blocking(1).unwrap();
        replica
    }

    /// Cuts the power, and returns the length of each segment. Recovery and the offline tools must find no damage.
    fn survivors(self) -> Vec<u64> {
        cut_power(self.store, self.dir.path());
        let stopped = StoppedStore::open(self.dir.path(), false).unwrap();
        assert_eq!(stopped.verify_control_files(), []);
        let inspect = |segment: &Segment| {
            let Ok(file) = stopped.open_segment(&stopped.segment_path(segment.spec().uid)) else { return 0 };
            let scan = file.scan(|_, _, _| Ok(())).unwrap();
            assert_eq!(scan.findings, []);
            scan.records
        };
        let counts: Vec<u64> = self.segments.iter().map(inspect).collect();
        drop(stopped);
        let (store, _) = store_on(self.dir.path());
        for (before, count) in self.segments.iter().zip(&counts) {
            expect(&store.recover(*before.spec()).unwrap().0, 0..*count);
            assert!(!store.running.shared.is_suspect(before.spec().uid), "its header is intact");
        }
        counts
    }
}

#[test]
fn small_writes_share_one_fsync_and_survive_a_power_failure() {
    let mut fixture = Fixture::new(20);
    fixture.append();
    assert_eq!([fixture.trickle(), fixture.trickle()], [1, 1]);
    fixture.append();
    assert_eq!(fixture.survivors(), [3; 20]);
}

#[test]
fn the_copies_that_an_earlier_release_has_left_in_files_of_their_own_are_replayed() {
    for name in FORMER_FILE_NAMES {
        let mut fixture = Fixture::new(2);
        fixture.trickle();
        let dir = fixture.dir.path().to_owned();
        std::fs::rename(dir.join("journal"), dir.join(name)).unwrap();
        cut_power(fixture.store, &dir);
        expect(&store_on(&dir).0.recover(cached(2)).unwrap().0, 0..1);
        assert!(!dir.join(name).exists());
    }
}

#[test]
fn a_large_portion_gets_its_own_fsync_between_two_copies() {
    let mut fixture = Fixture::new(2);
    fixture.trickle();
    append_durably(&fixture.segments[0], 1..100);
    assert!(fixture.segments[0].size_bytes() > 2 * COPY_BYTES_MAX);
    assert_eq!([fixture.trickle(), fixture.trickle()], [2, 1]);
    assert_eq!(fixture.survivors(), [102, 3]);
}

#[test]
fn no_record_is_lost_while_the_generations_take_turns() {
    for rounds in (ZONE_BYTES / DATA_START / 4..2 * ZONE_BYTES / DATA_START).step_by(23) {
        let mut fixture = Fixture::new(6);
        assert!((0..rounds).all(|_| fixture.trickle() <= 5), "the fsyncs are spread out");
        assert_eq!(fixture.survivors(), [rounds; 6]);
    }
}

#[test]
fn idle_segments_are_fsynced_gradually_and_then_cost_nothing() {
    let mut fixture = Fixture::new(8);
    fixture.trickle();
    assert_eq!(fixture.pass(STAGE_TIME), 0);
    assert_eq!([(); 5].map(|()| fixture.pass(STAGE_TIME / 4)), [2, 2, 2, 2, 0]);
    // The schedule would deadlock if it still looked at one of them.
    let segments = fixture.segments.clone();
    let locked: Vec<_> = segments.iter().map(|segment| segment.inner().state()).collect();
    fixture.pass(STAGE_TIME);
    drop(locked);
    assert_eq!(fixture.survivors(), [1; 8]);
}

#[test]
fn a_failed_read_falls_back_to_separate_fsyncs() {
    let mut fixture = Fixture::new(3);
    fixture.disk.set(Fault::Unreadable);
    assert_eq!(fixture.trickle(), 3);
    fixture.disk.set(Fault::None);
    assert_eq!(fixture.trickle(), 1);
    assert_eq!(fixture.survivors(), [2; 3]);
}

#[test]
fn a_file_that_is_reused_or_has_lost_a_page_is_not_copied() {
    let mut fixture = Fixture::new(3);
    fixture.append();
    fixture.segments[0].inner().state().set_reused(true);
    segment_file(&fixture.store, cached(2).uid).write_all_at(&[0; 8], DATA_START + 70).unwrap();
    fixture.pass(INTERVAL);
    assert_eq!([0, 1, 2].map(|index| fixture.segments[index].inner().state().is_fsynced()), [true, true, false]);
}

#[test]
fn a_segment_is_still_fsynced_after_a_read_has_found_corruption() {
    let mut fixture = Fixture::new(2);
    fixture.trickle();
    segment_file(&fixture.store, cached(1).uid).write_all_at(&[0xff; 8], DATA_START).unwrap();
    assert!(matches!(fixture.segments[0].read(0, 1, 1), Err(StoreError::Corrupt { .. })));
    assert_eq!([fixture.pass(STAGE_TIME), fixture.pass(STAGE_TIME)], [0, 2]);
}

#[test]
fn the_truncation_of_a_torn_file_is_fsynced() {
    let mut fixture = Fixture::new(2);
    fixture.append();
    fixture.store.sync(&fixture.segments[..1]).unwrap();
    let replica = fixture.refill(|| {
        segment_file(&fixture.store, cached(1).uid).set_len(100).unwrap();
        open_replica(&fixture.store, 1)
    });
    fixture.pass(INTERVAL);
    assert!(replica.inner().state().is_fsynced());
}

#[test]
fn after_a_failed_fsync_the_copies_are_kept_for_the_next_start() {
    let mut fixture = Fixture::new(2);
    fixture.trickle();
    fixture.pass(STAGE_TIME);
    fixture.disk.set(Fault::Flush { errno: libc::EIO });
    fixture.pass(STAGE_TIME);
    fixture.disk.set(Fault::None);
    let failed = std::mem::replace(&mut fixture.segments, [3, 4].map(|it| fixture.store.create(cached(it))).into());
    assert!(failed.iter().all(|segment| segment.failure().is_some()));
    assert_eq!(fixture.trickle(), 1);
    (0..4).for_each(|_| _ = fixture.pass(STAGE_TIME));
    fixture.segments.extend(failed);
    assert_eq!(fixture.survivors(), [1; 4]);
}

#[test]
fn replay_does_not_undo_a_seal_or_a_deletion() {
    let mut fixture = Fixture::new(3);
    (0..3).for_each(|_| _ = fixture.trickle());
    fixture.segments[0].end_at(1);
    fixture.store.running.shared.background.schedule.lock().seal(Arc::clone(fixture.segments[0].inner()));
    fixture.store.remove(cached(2).uid).unwrap();
    assert_eq!(fixture.pass(INTERVAL), 2, "the data is fsynced before the footer");
    assert_eq!(fixture.survivors(), [1, 0, 3]);
}

#[test]
fn a_replica_that_is_deleted_and_fetched_again_does_not_get_its_old_flushed_mark() {
    let mut fixture = Fixture::new(2);
    (0..3).for_each(|_| _ = fixture.trickle());
    fixture.refill(|| {
        fixture.store.remove(cached(1).uid).unwrap();
        open_replica(&fixture.store, 1)
    });
    (0..3).for_each(|_| _ = fixture.pass(STAGE_TIME));
    assert_eq!(fixture.survivors(), [1, 3]);
}

#[test]
fn a_new_handle_fsyncs_what_its_predecessor_has_only_copied() {
    let mut fixture = Fixture::new(2);
    *fixture.store.running.shared.flushed.lock() = FlushedAtStart::AllExcept(HashSet::new());
    fixture.trickle();
    let before = fixture.disk.flushes();
    open_replica(&fixture.store, 1);
    assert_eq!(fixture.disk.flushes() - before, 1);
}

#[test]
fn after_a_power_failure_the_journal_is_kept_until_a_replay_succeeds() {
    let mut fixture = Fixture::new(2);
    fixture.trickle();
    cut_power(fixture.store, fixture.dir.path());
    fixture.disk.set(Fault::Flush { errno: libc::EIO });
    assert!(Store::open_on(StoreConfig::new(fixture.dir.path()), fixture.disk).is_err());
    expect(&store_on(fixture.dir.path()).0.recover(cached(1)).unwrap().0, 0..1);
}

#[test]
fn after_a_process_crash_a_copied_segment_is_suspect_only_if_its_replay_fails() {
    for fails in [false, true] {
        let mut fixture = Fixture::new(1);
        fixture.trickle();
        fixture.append();
        crash(fixture.store);
        fixture.disk.set(if fails { Fault::OneFlush } else { Fault::None });
        let store = Store::open_on(StoreConfig::new(fixture.dir.path()), fixture.disk).unwrap();
        assert_eq!(store.running.shared.is_suspect(cached(1).uid), fails);
        expect(&store.recover(cached(1)).unwrap().0, 0..2);
    }
}

#[test]
fn after_a_process_crash_a_copied_file_that_cannot_be_opened_does_not_stop_the_start() {
    let mut fixture = Fixture::new(2);
    fixture.trickle();
    let closed = fixture.store.running.shared.files.path(cached(1).uid);
    crash(fixture.store);
    std::fs::remove_file(&closed).and_then(|()| std::fs::create_dir(&closed)).unwrap();
    let (store, _) = store_on(fixture.dir.path());
    assert!(!store.running.shared.is_suspect(cached(1).uid));
    expect(&store.recover(cached(2)).unwrap().0, 0..1);
}

#[test]
fn after_a_process_crash_no_failed_read_makes_a_copied_segment_suspect() {
    for skipped in 0.. {
        let mut fixture = Fixture::new(1);
        fixture.trickle();
        crash(fixture.store);
        let (disk, config) = (fixture.disk, StoreConfig::new(fixture.dir.path()));
        let index = disk.blocking_reads() + skipped;
        disk.set(Fault::OneRead { index });

        let open = || Store::open_on(config.clone(), Arc::clone(&disk) as _);
        let store = open().or_else(|_| open()).unwrap();
        assert!(!store.running.shared.is_suspect(cached(1).uid), "read {skipped} of the start has failed");
        if disk.blocking_reads() <= index {
            break;
        }
    }
}

#[test]
fn a_shutdown_fsyncs_the_segments_of_both_generations() {
    let mut fixture = Fixture::new(2);
    fixture.trickle();
    fixture.pass(STAGE_TIME);
    let idle = std::mem::replace(&mut fixture.segments[0], fixture.store.create(cached(3)));
    fixture.trickle();
    let shared = &fixture.store.running.shared;
    shared.background.schedule.lock().flush_all(shared);
    assert!(fixture.segments.iter().chain([&idle]).all(|segment| segment.inner().state().is_fsynced()));
    shared.journal.close(shared);
    assert_eq!(fixture.dir.path().join("journal").metadata().unwrap().len(), DATA_START);
}

#[test]
fn a_copy_earns_a_clean_marker_which_is_void_without_the_journal() {
    for is_lost in [false, true] {
        let mut fixture = Fixture::new(2);
        let fresh: Vec<_> = fixture.segments.iter().map(|segment| (segment.clone(), true)).collect();
        fixture.store.record_replicas(&fresh, None).unwrap();
        fixture.trickle();
        fixture.pass(INTERVAL);
        // The thread writes the requested markers, and exits again.
        flush::clean_marker::start(&fixture.store.running.shared).unwrap().join().unwrap();
        cut_power(fixture.store, fixture.dir.path());
        if is_lost {
            std::fs::remove_file(fixture.dir.path().join("journal")).unwrap();
        }
        let (store, _) = store_on(fixture.dir.path());
        let replica = open_replica(&store, 1);
        assert_eq!((replica.local_end(), store.is_suspect(&replica)), (u64::from(!is_lost), is_lost));
    }
}
