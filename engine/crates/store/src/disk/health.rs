//! Tracks whether the disk is under pressure, is stalled or rejects writes.
//!
//! A node that is reachable but cannot store records must give up its partitions. It therefore stops renewing its lease
//! while the disk is stalled, and reports with each renewal whether writes are blocked. See `lease/self_check.rs` in
//! the Raft crate.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::histogram::Histogram;
use walrus_common::platform::clock;
use walrus_common::platform::page_cache::WriteCounter;
use walrus_common::types::{Durability, PartitionId, Pressure};

use super::stall_detector::{IoGuard, StallDetector};
use crate::flush::throttle::WritebackThrottle;
use crate::write::commit::StandingDelay;
use crate::{Shared, StoreError};

/// Initial backoff between trial writes. It doubles whenever a write fails soon after a successful trial.
const TRIAL_PAUSE_MIN: Duration = Duration::from_millis(200);
const TRIAL_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Free space that a trial requires before writes are unblocked.
const TRIAL_BYTES: u64 = 4 << 20;
/// The same for the partitions that may use the reserve.
const RESERVE_TRIAL_BYTES: u64 = 256 << 10;
/// The backoff is reset after this many backoff periods without a failure.
const BACKOFF_RESET_PAUSES: u32 = 10;

/// The current health of a store's disk.
#[derive(Debug, Default)]
pub struct Health {
    /// Durations of the writes that include an fsync, to the journal or to a segment. Producers wait for them.
    pub synced_writes: Histogram,
    /// Durations of the fsyncs of segments that were written through the page cache.
    pub background_fsyncs: Histogram,
    /// Bytes of batches that were written past the page cache.
    pub direct_bytes: AtomicU64,
    pub(crate) standing_delay: StandingDelay,
    /// Writes to the page cache.
    cached: Arc<StallDetector>,
    /// Writes that include an fsync.
    synced: Arc<StallDetector>,
    throttle: Arc<WritebackThrottle>,
    /// `None` unless the disk is real.
    device: Option<WriteCounter>,
    /// See [`Health::record_device_progress`].
    device_steps: AtomicU64,
    /// As of the last look at the free space.
    space_pressure: Mutex<Pressure>,
    is_blocked: AtomicBool,
    block: Mutex<WriteBlock>,
    /// See [`Health::open_reserve_to`].
    reserve_users: Mutex<BTreeSet<PartitionId>>,
}

#[derive(Debug, Default)]
struct WriteBlock {
    /// The reason that writes are blocked, if they are.
    error: Option<StoreError>,
    /// True if a partition that may use the reserve has found the disk full too.
    is_reserve_spent: bool,
    /// When the next trial is due, or when the last one succeeded.
    trial: Option<Instant>,
    pause: Duration,
}

impl Health {
    pub(crate) fn new(throttle: Arc<WritebackThrottle>, device: Option<WriteCounter>) -> Self {
        Health { throttle, device, ..Health::default() }
    }

    /// Records the start of a write for stall detection.
    pub(crate) fn begin(&self, durability: Durability) -> IoGuard {
        self.stall_detector(durability).begin()
    }

    /// Records that a long operation has completed a step, so that the writes behind it do not count as stalled.
    pub(crate) fn record_progress(&self, durability: Durability) {
        self.stall_detector(durability).record_progress();
    }

    pub(crate) fn stall_detector(&self, durability: Durability) -> &Arc<StallDetector> {
        match durability {
            Durability::PageCache => &self.cached,
            Durability::Synced => &self.synced,
        }
    }

    /// Returns how long writes have been in flight without any completing (see [`StallDetector`]), or how long writers
    /// have waited for a writeback that completes nothing. Call it several times per second.
    pub fn time_without_progress(&self, now: clock::Instant) -> Duration {
        let cached = self.cached.time_without_progress(now);
        let synced = self.synced.time_without_progress(now);
        cached.max(synced).max(self.throttle.time_without_progress(now))
    }

    /// Returns the bytes that the device has written since some fixed time, if the system counts them.
    pub fn device_written_bytes(&self) -> Option<u64> {
        self.device.as_ref()?.bytes()
    }

    /// Returns the bytes that an fsync may have to wait for: the backlog, and the synced writes in flight.
    pub fn unwritten_bytes(&self) -> u64 {
        self.backlog_bytes() + self.synced.declared_bytes()
    }

    /// Returns a count that rises whenever the disk gets work done for segments of this durability.
    pub fn progress(&self, durability: Durability) -> u64 {
        let written_back = if durability == Durability::PageCache { self.throttle.completed() } else { 0 };
        self.stall_detector(durability).completed() + written_back + self.device_steps.load(Ordering::Relaxed)
    }

    /// Records that the device is working off a queue in which operations wait, although none of them completes.
    pub fn record_device_progress(&self) {
        self.device_steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the page-cache data that has not reached the device, in bytes.
    pub fn backlog_bytes(&self) -> u64 {
        self.throttle.backlog_bytes()
    }

    /// Returns how close the backlog is to the limit at which writers are slowed, or how long synced writes queue.
    pub fn backlog_pressure(&self) -> Pressure {
        self.throttle.pressure().max(self.standing_delay.pressure())
    }

    /// Returns the pressure from the backlog or from a lack of space, whichever is higher. Makes no system call.
    pub fn pressure(&self) -> Pressure {
        self.backlog_pressure().max(*self.space_pressure.lock())
    }

    pub(crate) fn set_space_pressure(&self, pressure: Pressure) {
        *self.space_pressure.lock() = pressure;
    }

    /// Returns the reason that writes are blocked, such as a full disk. Takes no lock while the disk is healthy.
    pub fn write_error(&self) -> Option<StoreError> {
        if self.is_blocked.load(Ordering::Acquire) { self.block.lock().error.clone() } else { None }
    }

    /// Lets a partition write to most of the reserve, so that it keeps working when producers have filled the disk.
    pub fn open_reserve_to(&self, id: PartitionId) {
        self.reserve_users.lock().insert(id);
    }

    pub(crate) fn may_use_reserve(&self, id: PartitionId) -> bool {
        self.reserve_users.lock().contains(&id)
    }

    /// Like [`Health::write_error`], for the writes of one partition, which may still have the reserve.
    pub fn write_error_of(&self, id: PartitionId) -> Option<StoreError> {
        let has_reserve = || self.may_use_reserve(id) && !self.is_reserve_spent();
        self.write_error().filter(|error| !(error.is_lack_of_space() && has_reserve()))
    }

    fn is_reserve_spent(&self) -> bool {
        self.block.lock().is_reserve_spent
    }

    /// Records a failed write to a partition, and blocks writes until a trial succeeds.
    pub(crate) fn record_failure(&self, id: PartitionId, error: &StoreError) {
        let has_used_reserve = self.may_use_reserve(id);
        let mut block = self.block.lock();
        block.is_reserve_spent |= has_used_reserve;
        if block.error.is_some() {
            return;
        }
        let trusted = block.trial.is_none_or(|tried| tried.elapsed() > block.pause * BACKOFF_RESET_PAUSES);
        block.pause = if trusted { TRIAL_PAUSE_MIN } else { (2 * block.pause).min(TRIAL_PAUSE_MAX) };
        // Run the first trial immediately, because most failures affect only one segment.
        block.trial = Some(if trusted { Instant::now() } else { Instant::now() + block.pause });
        block.error = Some(error.clone());
        self.is_blocked.store(true, Ordering::Release);
    }

    /// Returns true if writes are blocked and the backoff has expired.
    fn is_trial_due(&self) -> bool {
        let block = self.block.lock();
        block.error.is_some() && block.trial.is_none_or(|trial| Instant::now() >= trial)
    }

    /// Records the outcome of a trial. Returns true if writes are unblocked.
    fn record_trial(&self, outcome: Result<(), StoreError>) -> bool {
        let mut block = self.block.lock();
        let pause = if outcome.is_ok() { Duration::ZERO } else { block.pause };
        block.trial = Some(Instant::now() + pause);
        block.error = outcome.err();
        block.is_reserve_spent &= block.error.is_some();
        self.is_blocked.store(block.error.is_some(), Ordering::Release);
        block.error.is_none()
    }
}

/// Runs the trials that are due. Returns true if that has unblocked any partition.
pub(crate) fn try_again(shared: &Shared) -> bool {
    let Shared { health, space, .. } = shared;
    if !health.is_trial_due() {
        return false;
    }

    let refused = |error| StoreError::of_write(shared.files.dir(), &error);
    if health.record_trial(run_trial(shared, TRIAL_BYTES, || space.available(shared)).map_err(refused)) {
        return true;
    }

    let has_reserve = health.is_reserve_spent()
        && health.write_error().is_some_and(|error| error.is_lack_of_space())
        && run_trial(shared, RESERVE_TRIAL_BYTES, || space.available_with_reserve(shared)).is_ok();
    if has_reserve {
        health.block.lock().is_reserve_spent = false;
    }
    has_reserve
}

/// Runs a trial that imitates a segment's first write: it creates a file, reserves space and writes. This exercises
/// every resource that may have run out: bytes, inodes, quota and descriptors.
fn run_trial(shared: &Shared, bytes: u64, available_bytes: impl Fn() -> u64) -> io::Result<()> {
    let Shared { files, disk, space, .. } = shared;
    let has_space = || available_bytes() >= bytes;
    if !has_space() {
        space.reclaim(shared);
    }
    if !has_space() {
        return Err(io::Error::from_raw_os_error(libc::ENOSPC));
    }
    let path = files.dir().join("trial");
    let tried = OpenOptions::new().write(true).create(true).truncate(true).open(&path).and_then(|file| {
        disk.reserve(&file, 0, bytes)?;
        disk.write(&file, 0, &mut [IoSlice::new(&[0; 4096])], false)
    });
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    tried
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_disk_blocks_a_user_of_the_reserve_only_once_that_has_failed_too() {
        let (health, [records, groups]) = (Health::default(), [1, 2].map(PartitionId));
        let blocked = || [records, groups].map(|id| health.write_error_of(id).is_some());
        health.open_reserve_to(groups);

        health.record_failure(records, &StoreError::DiskFull);
        assert_eq!(blocked(), [true, false]);
        health.record_failure(groups, &StoreError::DiskFull);
        health.record_trial(Err(StoreError::DiskFull));
        assert_eq!(blocked(), [true, true]);

        health.record_trial(Ok(()));
        health.record_failure(records, &StoreError::DiskFull);
        assert_eq!(blocked(), [true, false]);
        health.record_trial(Err(StoreError::TooManyFiles));
        assert_eq!(blocked(), [true, true], "the reserve helps only against a lack of space");
    }

    #[tokio::test(start_paused = true)]
    async fn trials_back_off_while_writes_keep_failing() {
        let health = Health::default();
        let mut pauses = Vec::new();
        for failure in 0..10 {
            if failure == 9 {
                tokio::time::advance(TRIAL_PAUSE_MAX * (BACKOFF_RESET_PAUSES + 1)).await;
            }
            health.record_failure(PartitionId(1), &StoreError::DiskFull);
            let failed = Instant::now();
            while !health.is_trial_due() {
                assert!(health.write_error().is_some());
                tokio::time::advance(TRIAL_PAUSE_MIN).await;
            }
            pauses.push(failed.elapsed().as_millis());
            assert!(health.record_trial(Ok(())) && health.write_error().is_none());
        }
        assert_eq!(pauses, [0, 400, 800, 1600, 3200, 6400, 10_000, 10_000, 10_000, 0]);
    }
}
