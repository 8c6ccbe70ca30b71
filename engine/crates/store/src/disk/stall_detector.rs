//! Detects a stalled disk.
//!
//! A stalled disk returns no error, so the only symptom is that in-flight operations never complete. Each operation
//! counts its start and its end in one of two slots, at the cost of two atomic additions. A periodic check directs new
//! operations to the other slot once that one is empty:
//!
//! ```text
//! checks       1         2         3         4         5 …
//! slot 0   ├a┤   ├── b ──────────────────────────────────▶     b has been in flight at least since check 2
//! slot 1                   ├c┤  ├d┤                            slot 0 is not empty, so the slots do not switch
//! ```
//! A slow disk is not stalled: any completed operation counts as progress. Neither is a busy one. The kernel may submit
//! the whole writeback backlog at once, and an fsync then waits behind it, so the timeout grows with the backlog.
//! It also grows with the size of a synced write, which shows no progress until all of it is on the device.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use walrus_common::platform::clock::Instant;

/// A disk is stalled if operations are in flight but none has completed for this long.
pub const STALL_TIMEOUT: Duration = Duration::from_millis(1000);
/// The timeout also includes the time to write the backlog at this speed, in bytes per millisecond. It is far below
/// that of a typical device, which other processes may share.
const BACKLOG_BYTES_PER_MS: u64 = 64 << 10;
/// The same for the largest write in flight, at the speed of a slow device.
const WRITE_BYTES_PER_MS: u64 = 16 << 10;
const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// Tracks one kind of operation on one disk.
#[derive(Debug, Default)]
pub struct StallDetector {
    /// The slot in which new operations are counted.
    slot: AtomicUsize,
    begun: [AtomicU64; 2],
    ended: [AtomicU64; 2],
    /// The size of the largest write that was declared in each slot since it was last empty.
    largest_bytes: [AtomicU64; 2],
    seen: Mutex<Seen>,
}

/// The state as of the last check that saw progress.
#[derive(Debug, Default)]
struct Seen {
    /// When a check last switched slots or found that an operation had completed.
    moved: Instant,
    ended: u64,
    /// The writeback backlog at that time. Later writes cannot be ahead of the operations in flight.
    backlog_bytes: u64,
}

/// Counts an operation as in flight until it is dropped.
#[derive(Debug)]
pub struct IoGuard {
    stall_detector: Arc<StallDetector>,
    slot: usize,
}

impl StallDetector {
    /// Records the start of an operation.
    pub fn begin(self: &Arc<Self>) -> IoGuard {
        let slot = self.slot.load(Ordering::Relaxed);
        self.begun[slot].fetch_add(1, Ordering::Relaxed);
        IoGuard { stall_detector: Arc::clone(self), slot }
    }

    /// Records that a long operation has completed one of its steps.
    pub fn record_progress(self: &Arc<Self>) {
        drop(self.begin());
    }

    /// Returns true if an operation has been in flight for [`STALL_TIMEOUT`], plus an allowance for the disk's
    /// `backlog_bytes`, and none has completed in that time. Call it several times per second, because the polling
    /// interval limits its precision.
    pub fn is_stalled(&self, now: Instant, backlog_bytes: u64) -> bool {
        let waited = self.time_without_progress(now);
        let mut seen = self.seen.lock();
        if waited.is_zero() {
            seen.backlog_bytes = backlog_bytes;
        }
        let largest_bytes = self.largest_bytes.iter().map(|bytes| bytes.load(Ordering::Relaxed)).max().unwrap_or(0);
        let allowance_ms = seen.backlog_bytes / BACKLOG_BYTES_PER_MS + largest_bytes / WRITE_BYTES_PER_MS;
        let timeout = STALL_TIMEOUT + Duration::from_millis(allowance_ms);
        waited >= timeout.min(STALL_TIMEOUT_MAX)
    }

    /// Returns how long the operations in flight have waited without progress. Call [`Self::is_stalled`] with the same
    /// time first, because only that looks for progress.
    pub fn longest_wait(&self, now: Instant) -> Duration {
        now.since(self.seen.lock().moved)
    }

    /// Returns for how long operations have been in flight without any of them completing.
    pub(crate) fn time_without_progress(&self, now: Instant) -> Duration {
        let mut seen = self.seen.lock();
        let current = self.slot.load(Ordering::Relaxed);
        let other = 1 - current;
        // Read the end counts first, so that a race can only make a completed operation look in flight.
        let ended = [0, 1].map(|slot| self.ended[slot].load(Ordering::Acquire));
        let is_empty = self.begun[other].load(Ordering::Relaxed) == ended[other];
        if is_empty {
            self.largest_bytes[other].store(0, Ordering::Relaxed);
            self.slot.store(other, Ordering::Relaxed);
        }
        if is_empty || ended[0] + ended[1] != seen.ended {
            seen.moved = now;
            seen.ended = ended[current] + ended[other];
        }
        now.since(seen.moved)
    }
}

impl IoGuard {
    /// Declares that the operation has to write `bytes` to the device, which extends the timeout.
    pub fn declare_write(&self, bytes: usize) {
        self.stall_detector.largest_bytes[self.slot].fetch_max(bytes as u64, Ordering::Relaxed);
    }
}

impl Drop for IoGuard {
    fn drop(&mut self) {
        self.stall_detector.ended[self.slot].fetch_add(1, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLL_MS: u64 = 100;

    fn at(ms: u64) -> Instant {
        Instant(ms * 1_000_000)
    }

    /// Polls during `from..to`, in milliseconds, and returns the last result.
    fn poll(stall_detector: &StallDetector, from: u64, to: u64) -> bool {
        (from..to).step_by(POLL_MS as usize).fold(false, |_, ms| stall_detector.is_stalled(at(ms), 0))
    }

    #[test]
    fn a_stall_is_detected_and_clears_when_the_operation_ends() {
        let stall_detector = Arc::new(StallDetector::default());
        assert!(!poll(&stall_detector, 0, 5000), "no operation is in flight");
        let hanging = stall_detector.begin();
        assert!(!poll(&stall_detector, 5000, 6000));
        assert!(poll(&stall_detector, 6000, 6000 + 2 * POLL_MS), "no operation has completed for a second");
        assert_eq!(stall_detector.longest_wait(at(6100)), Duration::from_millis(1100));
        let behind = stall_detector.begin();
        assert!(poll(&stall_detector, 6200, 9000));
        drop(hanging);
        assert!(!stall_detector.is_stalled(at(9000), 0));
        drop(behind);
        assert!(!poll(&stall_detector, 9100, 20_000));
    }

    #[test]
    fn a_slow_disk_is_not_stalled() {
        let stall_detector = Arc::new(StallDetector::default());
        let _long = stall_detector.begin();
        for second in 0..10 {
            let short = stall_detector.begin();
            assert!(!poll(&stall_detector, second * 1000, second * 1000 + 900));
            drop(short);
        }
        assert!(poll(&stall_detector, 10_000, 11_200), "now only the long one is left");
    }

    #[test]
    fn an_operation_may_wait_for_the_backlog_that_was_ahead_of_it() {
        let stalled_after_ms = |ahead: u64, later: u64| {
            let stall_detector = Arc::new(StallDetector::default());
            let _waiting = stall_detector.begin();
            let mut polls = (0..60_000).step_by(POLL_MS as usize);
            polls.find(|ms| stall_detector.is_stalled(at(*ms), if *ms == 0 { ahead } else { later }))
        };
        assert_eq!(stalled_after_ms(0, 1 << 30), Some(1_000));
        assert_eq!(stalled_after_ms(125 << 20, 0), Some(3_000));
        assert_eq!(stalled_after_ms(8 << 30, 8 << 30), Some(10_000));
    }

    #[test]
    fn a_large_write_extends_the_timeout_until_it_ends() {
        let stall_detector = Arc::new(StallDetector::default());
        let large = stall_detector.begin();
        large.declare_write(32 << 20);
        assert!(!poll(&stall_detector, 0, 3000));
        assert!(poll(&stall_detector, 3000, 3200));
        drop(large);
        assert!(!poll(&stall_detector, 3200, 4000));
        let _small = stall_detector.begin();
        assert!(poll(&stall_detector, 4000, 5200));
    }

    #[test]
    fn a_continuously_busy_disk_is_not_stalled() {
        let stall_detector = Arc::new(StallDetector::default());
        let mut in_flight_writes = stall_detector.begin();
        for ms in (0..10_000).step_by(POLL_MS as usize) {
            // There is never a moment without an operation.
            in_flight_writes = std::mem::replace(&mut in_flight_writes, stall_detector.begin());
            drop(std::mem::replace(&mut in_flight_writes, stall_detector.begin()));
            assert!(!stall_detector.is_stalled(at(ms), 0));
        }
    }
}
