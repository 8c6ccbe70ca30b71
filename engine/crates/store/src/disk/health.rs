//! Tracks whether the disk is under pressure, is stalled or rejects writes.
//!
//! A node that is reachable but cannot store records must give up its partitions. It therefore stops renewing its lease
//! while the disk is stalled, and reports with each renewal whether writes are blocked. See `lease/self_check.rs` in
//! the metadata crate.

use std::fs::OpenOptions;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::histogram::Histogram;
use walrus_common::platform::clock;
use walrus_common::types::{Durability, Pressure};

use super::stall_detector::{IoGuard, StallDetector};
use crate::flush::throttle::WritebackThrottle;
use crate::{Shared, StoreError};

/// Initial backoff between trial writes. It doubles whenever a write fails soon after a successful trial.
const TRIAL_PAUSE_MIN: Duration = Duration::from_millis(200);
const TRIAL_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Free space that a trial requires before writes are unblocked.
const TRIAL_BYTES: u64 = 4 << 20;
/// The backoff is reset after this many backoff periods without a failure.
const BACKOFF_RESET_PAUSES: u32 = 10;

/// The current health of a store's disk.
#[derive(Debug, Default)]
pub struct Health {
    /// Durations of the writes that include an fsync, to the journal or to a segment. Producers wait for them.
    pub synced_writes: Histogram,
    /// Durations of the fsyncs of segments that were written through the page cache.
    pub background_fsyncs: Histogram,
    /// Writes to the page cache.
    cached: Arc<StallDetector>,
    /// Writes that include an fsync.
    synced: Arc<StallDetector>,
    throttle: Arc<WritebackThrottle>,
    /// As of the last look at the free space.
    space_pressure: Mutex<Pressure>,
    is_blocked: AtomicBool,
    block: Mutex<WriteBlock>,
}

#[derive(Debug, Default)]
struct WriteBlock {
    /// The reason that writes are blocked, if they are.
    error: Option<StoreError>,
    /// When the next trial is due, or when the last one succeeded.
    trial: Option<Instant>,
    pause: Duration,
}

impl Health {
    pub(crate) fn new(throttle: Arc<WritebackThrottle>) -> Self {
        Health { throttle, ..Health::default() }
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

    /// Returns true if writes are in flight but none completes (see [`StallDetector`]), or if writers wait for a stalled
    /// writeback. Call it several times per second.
    pub fn is_stalled(&self, now: clock::Instant) -> bool {
        // Do not short-circuit: each detector must be polled regularly.
        let [cached, synced] = [&self.cached, &self.synced].map(|writes| writes.is_stalled(now, self.backlog_bytes()));
        self.throttle.is_stalled(now) || cached || synced
    }

    /// Returns how long writes have waited without progress, as of a call of [`Health::is_stalled`] with the same time.
    pub fn longest_wait(&self, now: clock::Instant) -> Duration {
        self.cached.longest_wait(now).max(self.synced.longest_wait(now)).max(self.throttle.longest_wait(now))
    }

    /// Returns the page-cache data that has not reached the device, in bytes.
    pub fn backlog_bytes(&self) -> u64 {
        self.throttle.backlog_bytes()
    }

    /// Returns how close the backlog is to the limit at which writers are slowed.
    pub fn backlog_pressure(&self) -> Pressure {
        self.throttle.pressure()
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

    /// Records a failed write and blocks writes until a trial succeeds.
    pub(crate) fn record_failure(&self, error: &StoreError) {
        let mut block = self.block.lock();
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
    pub(crate) fn is_trial_due(&self) -> bool {
        let block = self.block.lock();
        block.error.is_some() && block.trial.is_none_or(|trial| Instant::now() >= trial)
    }

    /// Records the outcome of a trial. Returns true if writes are unblocked.
    pub(crate) fn record_trial(&self, outcome: Result<(), StoreError>) -> bool {
        let mut block = self.block.lock();
        let pause = if outcome.is_ok() { Duration::ZERO } else { block.pause };
        block.trial = Some(Instant::now() + pause);
        block.error = outcome.err();
        self.is_blocked.store(block.error.is_some(), Ordering::Release);
        block.error.is_none()
    }
}

/// Runs a trial that imitates a segment's first write: it creates a file, reserves space and writes. This exercises
/// every resource that may have run out: bytes, inodes, quota and descriptors.
pub(crate) fn run_trial(shared: &Shared) -> io::Result<()> {
    let Shared { files, disk, space, .. } = shared;
    let has_space = || space.available(shared) >= TRIAL_BYTES;
    if !has_space() {
        space.reclaim(shared);
    }
    if !has_space() {
        return Err(io::Error::from_raw_os_error(libc::ENOSPC));
    }
    let path = files.dir().join("trial");
    let tried = OpenOptions::new().write(true).create(true).truncate(true).open(&path).and_then(|file| {
        disk.reserve(&file, 0, TRIAL_BYTES)?;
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

    #[tokio::test(start_paused = true)]
    async fn trials_back_off_while_writes_keep_failing() {
        let health = Health::default();
        let mut pauses = Vec::new();
        for failure in 0..10 {
            if failure == 9 {
                tokio::time::advance(TRIAL_PAUSE_MAX * (BACKOFF_RESET_PAUSES + 1)).await;
            }
            health.record_failure(&StoreError::DiskFull);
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
