//! Tests of paced writeback and back-pressure. The store's threads are stopped, and each test runs the schedule itself.

use std::fs::File;
use std::io::{self, IoSlice};
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::clock;

use super::faults::without_threads;
use super::*;
use crate::flush::throttle::ALLOWANCE_BYTES;
use crate::flush::writeback::{TURN_BYTES_MIN, TURN_PAUSE};
use crate::format::{FlushedMark, MARK_POSITION};

static RECORD: [u8; 64 << 10] = [7; 64 << 10];
const MIB: u64 = 1 << 20;
/// Number of records per MiB.
const PER_MIB: u64 = 16;

/// A faulty disk that records what reaches the device for a single file.
#[derive(Debug, Default)]
struct Device {
    faults: FaultDisk,
    seen: Mutex<Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    durable_end: u64,
    written_back_end: u64,
    in_flight_bytes: u64,
    in_flight_bytes_max: u64,
    /// The most that one fsync had to write or flush from the device's cache.
    fsync_bytes_max: u64,
}

impl Device {
    fn record_fsync(&self, end: u64) {
        let mut seen = self.seen.lock();
        seen.fsync_bytes_max = seen.fsync_bytes_max.max(end.saturating_sub(seen.durable_end));
        seen.durable_end = seen.durable_end.max(end);
    }
}

impl Disk for Device {
    fn write(&self, file: &File, position: u64, pieces: &mut [IoSlice<'_>], synced: bool) -> io::Result<()> {
        self.faults.write(file, position, pieces, synced)
    }

    fn flush(&self, file: &File) -> io::Result<()> {
        self.faults.flush(file).inspect(|()| self.record_fsync(file.metadata().unwrap().len()))
    }

    fn flush_up_to(&self, file: &File, end: u64) -> io::Result<()> {
        self.faults.flush_up_to(file, end).inspect(|()| self.record_fsync(end))
    }

    fn reserve(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        self.faults.reserve(file, position, length)
    }

    fn start_writeback(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        let mut seen = self.seen.lock();
        seen.in_flight_bytes += length;
        seen.in_flight_bytes_max = seen.in_flight_bytes_max.max(seen.in_flight_bytes);
        self.faults.start_writeback(file, position, length)
    }

    fn wait_for_writeback(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        self.faults.wait_for_writeback(file, position, length)?;
        let mut seen = self.seen.lock();
        seen.in_flight_bytes -= length;
        seen.written_back_end = position + length;
        Ok(())
    }

    fn read(&self, file: &File, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.faults.read(file, position, buffer)
    }
}

struct Fixture {
    store: Store,
    device: Arc<Device>,
    config: StoreConfig,
    /// The time that the schedule sees.
    now: Instant,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new(backlog_bytes: u64) -> Self {
        let (dir, device) = (tempfile::tempdir().unwrap(), Arc::new(Device::default()));
        let config = StoreConfig { backlog_bytes: Some(backlog_bytes), ..StoreConfig::new(dir.path()) };
        let store = Store::open_on(config.clone(), Arc::<Device>::clone(&device)).unwrap();
        without_threads(&store);
        // Keep the schedule's time ahead of the real one, so that the speed of the test does not matter.
        let now = Instant::now() + Duration::from_hours(1);
        *store.running.shared.background.schedule.lock() = flush::writeback::Schedule::new(Duration::from_secs(5), now);
        *device.seen.lock() = Seen::default();
        Fixture { store, device, config, now, _dir: dir }
    }

    fn segment(&self, partition: u64, records: u64) -> Segment {
        let segment = self.store.create(spec(partition, Durability::PageCache));
        fill(&segment, records);
        segment
    }

    /// Runs one turn. Returns true if more work is due.
    fn turn(&self) -> bool {
        let shared = &self.store.running.shared;
        shared.background.schedule.lock().run(shared, self.now) <= self.now + TURN_PAUSE
    }

    /// Advances the time and runs all work that is due.
    fn pass(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
        while self.turn() {}
    }

    fn mark(&self, segment: &Segment) -> FlushedMark {
        let mut bytes = [0; FlushedMark::BYTES];
        segment_file(&self.store, segment.spec().uid).read_exact_at(&mut bytes, MARK_POSITION).unwrap();
        FlushedMark::decode(&bytes)
    }
}

pub(super) fn fill(segment: &Segment, records: u64) {
    for _ in 0..records {
        let appended = segment.append_blocking(&[&RECORD], SplitPolicy::AllOrNone).unwrap();
        segment.wait_local_end_blocking(appended.first_index + 1).unwrap();
    }
}

/// Appends until the segment is throttled, and returns the number of records.
fn fill_allowance(segment: &Segment) -> usize {
    (0..100).take_while(|_| !segment.is_throttled()).map(|_| fill(segment, 1)).count()
}

#[test]
fn few_partitions_are_fsynced_within_half_a_second_and_idle_ones_cost_nothing() {
    let mut fixture = Fixture::new(1 << 30);
    let segments = [1, 2, 3].map(|partition| fixture.segment(partition, 1));
    fixture.pass(400);
    assert!(segments.iter().all(|segment| fixture.mark(segment).index == 0));
    fixture.pass(100);
    assert!(segments.iter().all(|segment| fixture.mark(segment).index == 1));
    let flushes = fixture.device.faults.flushes();
    (0..30).for_each(|_| fixture.pass(500));
    assert_eq!((fixture.device.faults.flushes(), fixture.store.backlog_bytes()), (flushes, 0));
}

#[test]
fn a_burst_is_left_alone_for_a_second() {
    let mut fixture = Fixture::new(1 << 30);
    let segment = fixture.segment(1, 64 * PER_MIB);
    [0, 900].into_iter().for_each(|ms| fixture.pass(ms));
    assert_eq!(fixture.mark(&segment).index, 0);
    fixture.now += Duration::from_millis(100);
    assert!(fixture.turn() && fixture.mark(&segment).index > 0);
}

#[test]
fn a_backlog_reaches_the_device_in_small_portions_even_after_a_seal() {
    let mut fixture = Fixture::new(1 << 30);
    let segment = fixture.segment(1, 12 * PER_MIB);
    segment.end_at(12 * PER_MIB);
    fixture.store.running.shared.background.schedule.lock().seal(Arc::clone(segment.inner()));
    fixture.pass(0);
    assert!(!segment.is_being_finished() && segment.is_complete().unwrap());
    let seen = fixture.device.seen.lock();
    assert!((1..=MIB).contains(&seen.in_flight_bytes_max) && seen.fsync_bytes_max <= TURN_BYTES_MIN + MIB, "{seen:?}");
    assert_eq!(fixture.store.backlog_bytes(), 0);
}

#[test]
fn a_quiet_partition_is_fsynced_without_waiting_for_the_backlog_of_a_busy_one() {
    let mut fixture = Fixture::new(1 << 30);
    let (busy, quiet) = (fixture.segment(1, 12 * PER_MIB), fixture.segment(2, 1));
    fixture.now += Duration::from_millis(500);
    assert!(fixture.turn() && fixture.turn());
    assert!(fixture.mark(&quiet).index == 1 && fixture.mark(&busy).index < 6 * PER_MIB);
}

/// Invariant 6. The power fails after each number of turns, and also between a turn's writeback and its fsync.
#[test]
fn power_loss_during_writeback_keeps_the_fsynced_records_and_reports_no_corruption() {
    for (turns, fsync_completes) in [(1, true), (2, true), (1, false), (2, false)] {
        let mut fixture = Fixture::new(1 << 30);
        let segment = fixture.segment(1, 6 * PER_MIB);
        fixture.now += Duration::from_millis(500);
        (0..turns).for_each(|_| assert!(fixture.turn()));
        if !fsync_completes {
            fixture.device.faults.set(Fault::Flush { errno: libc::EIO });
            fixture.turn();
        }
        let (mark, seen) = (fixture.mark(&segment), std::mem::take(&mut *fixture.device.seen.lock()));
        assert!(mark.index > 0 && mark.position <= seen.durable_end, "{mark:?} {seen:?}");
        assert_eq!(seen.written_back_end > seen.durable_end, !fsync_completes);
        // The device's cache loses the first page that no fsync covered, and keeps the later ones.
        segment_file(&fixture.store, segment.spec().uid).write_all_at(&[0; 4096], seen.durable_end).unwrap();
        crash(fixture.store);
        pretend_reboot(&fixture.config.data_dir);
        let store = Store::open(fixture.config).unwrap();
        let (_, found) = store.recover(spec(1, Durability::PageCache)).unwrap();
        assert_eq!((found.count, found.possible_loss, found.corrupt_ranges.len()), (mark.index, true, 0));
    }
}

/// Invariants 6 and 7.
#[test]
fn a_failed_writeback_counts_as_a_failed_fsync() {
    let mut fixture = Fixture::new(1 << 30);
    let segment = fixture.segment(1, 3 * PER_MIB);
    fixture.device.faults.set(Fault::Writeback { errno: libc::EIO });
    fixture.pass(500);
    fixture.device.faults.set(Fault::None);
    fixture.pass(500);
    assert!(matches!(segment.try_append(&[b"no"], SplitPolicy::UpToLimit), Err(StoreError::Poisoned { .. })));
    assert_eq!((fixture.mark(&segment).index, fixture.store.backlog_bytes()), (0, 0));
    let shared = &fixture.store.running.shared;
    assert!(shared.is_suspect(segment.spec().uid));
    assert!(shared.fsync_failed.load(std::sync::atomic::Ordering::Relaxed), "the shutdown must not count as clean");
}

/// Invariant 7.
#[test]
fn a_deleted_segment_leaves_the_backlog() {
    let mut fixture = Fixture::new(1 << 30);
    let segment = fixture.segment(1, 3 * PER_MIB);
    fixture.store.remove(segment.spec().uid).unwrap();
    fixture.pass(500);
    assert_eq!((fixture.store.backlog_bytes(), fixture.device.seen.lock().in_flight_bytes_max), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn only_heavy_writers_wait_at_the_limit_and_they_get_equal_shares() {
    let mut fixture = Fixture::new(16 * MIB);
    let [heavy, other, quiet] = [1, 2, 3].map(|partition| fixture.segment(partition, 0));
    let share = ALLOWANCE_BYTES as usize / RECORD.len();
    fill(&heavy, 12 * PER_MIB);
    assert_eq!(fill_allowance(&heavy), 4 * PER_MIB as usize + share, "full speed up to the limit");
    assert_eq!(fill_allowance(&other), share);
    for index in 0..100 {
        assert!(!quiet.is_throttled());
        append_durably(&quiet, index..index + 1);
    }
    // Without any writeback, writers continue slowly until the backlog is a sixteenth above the limit.
    fixture.store.wait_for_writeback().await;
    assert_eq!([&heavy, &other].map(fill_allowance), [share; 2]);
    // Each of these gets one allowance, which takes the backlog past that.
    (4..10).for_each(|partition| assert_eq!(fill_allowance(&fixture.segment(partition, 0)), share));
    fixture.store.wait_for_writeback().await;
    assert!(heavy.is_throttled() && other.is_throttled());
    assert!(!quiet.is_throttled());

    let store = fixture.store.clone();
    let (began, mut waiting) = (Instant::now(), std::pin::pin!(store.wait_for_writeback()));
    assert!(std::future::poll_fn(|cx| std::task::Poll::Ready(waiting.as_mut().poll(cx).is_pending())).await);
    fixture.pass(0);
    waiting.await;
    assert!(began.elapsed().is_zero() && !heavy.is_throttled(), "writeback did not wait for its round");
    assert_eq!(fixture.mark(&quiet).index, 0, "only large backlogs are urgent");
}

#[tokio::test(start_paused = true)]
async fn a_large_append_at_the_limit_is_paid_off_before_the_next_one() {
    let fixture = Fixture::new(32 * MIB);
    let segment = fixture.segment(1, 0);
    fill(&segment, 32 * PER_MIB);
    assert!(!segment.is_throttled());
    fill(&segment, PER_MIB / 2);
    let began = Instant::now();
    while segment.is_throttled() {
        fixture.store.wait_for_writeback().await;
    }
    assert_eq!(began.elapsed().as_millis(), 4 * 50, "the append used four allowances");
}

#[test]
fn stalled_writeback_is_a_stalled_disk_only_once_writers_wait_for_it() {
    let fixture = Fixture::new(MIB);
    let health = fixture.store.health();
    let is_stalled_at = |second: u64| !health.time_without_progress(clock::Instant(second * 1_000_000_000)).is_zero();
    let segment = fixture.segment(1, 1);
    let step = fixture.store.running.shared.throttle.begin_writeback();
    assert!(!(0..10).any(is_stalled_at));
    fill(&segment, PER_MIB);
    assert!(is_stalled_at(10));
    drop(step);
    assert!(!is_stalled_at(11));
}

#[test]
fn a_synced_segment_is_written_back_in_steps_before_its_fsync() {
    for (is_scheduled, is_behind) in [(false, false), (true, false), (false, true)] {
        let mut fixture = Fixture::new(1 << 30);
        let segment = fixture.store.create(spec(1, Durability::Synced));
        while is_behind && !fixture.store.running.shared.journal.is_behind() {
            segment.append_blocking(&[b"x"], SplitPolicy::AllOrNone).unwrap();
            committer::settle(&fixture.store);
        }
        for _ in 0..5 * PER_MIB {
            segment.append_blocking(&[&RECORD], SplitPolicy::AllOrNone).unwrap();
            committer::settle(&fixture.store);
        }
        if is_scheduled {
            fixture.pass(5000);
        } else {
            flush::background::flush(segment.inner()).unwrap();
        }
        let seen = fixture.device.seen.lock();
        assert_eq!((seen.written_back_end / MIB, seen.in_flight_bytes_max), (5, MIB / if is_behind { 4 } else { 16 }));
    }
}
