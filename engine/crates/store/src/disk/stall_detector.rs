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
//! Any completed operation counts as progress. The Raft crate's `delays` module decides what a long wait means.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use walrus_common::platform::clock::Instant;

/// A disk may be stalled if operations are in flight but none has completed for this long.
pub const STALL_TIMEOUT: Duration = Duration::from_millis(1000);

/// Tracks one kind of operation on one disk.
#[derive(Debug, Default)]
pub struct StallDetector {
    /// The slot in which new operations are counted.
    slot: AtomicUsize,
    begun: [AtomicU64; 2],
    ended: [AtomicU64; 2],
    /// The total size of the declared writes that are in flight.
    declared_bytes: AtomicU64,
    seen: Mutex<Seen>,
}

/// The state as of the last check that saw progress.
#[derive(Debug, Default)]
struct Seen {
    /// When a check last switched slots or found that an operation had completed.
    moved: Instant,
    ended: u64,
}

/// Counts an operation as in flight until it is dropped.
#[derive(Debug)]
pub struct IoGuard {
    stall_detector: Arc<StallDetector>,
    slot: usize,
    declared_bytes: u64,
}

impl StallDetector {
    /// Records the start of an operation.
    pub fn begin(self: &Arc<Self>) -> IoGuard {
        let slot = self.slot.load(Ordering::Relaxed);
        self.begun[slot].fetch_add(1, Ordering::Relaxed);
        IoGuard { stall_detector: Arc::clone(self), slot, declared_bytes: 0 }
    }

    /// Returns how many operations and steps have completed.
    pub(crate) fn completed(&self) -> u64 {
        self.ended.iter().map(|ended| ended.load(Ordering::Relaxed)).sum()
    }

    /// Records that a long operation has completed one of its steps.
    pub fn record_progress(self: &Arc<Self>) {
        drop(self.begin());
    }

    /// Returns the total size of the writes in flight that were [declared](IoGuard::declare_write).
    pub(crate) fn declared_bytes(&self) -> u64 {
        self.declared_bytes.load(Ordering::Relaxed)
    }

    /// Returns for how long operations have been in flight without any of them completing. Call it several times per
    /// second, because the polling interval limits its precision.
    pub fn time_without_progress(&self, now: Instant) -> Duration {
        let mut seen = self.seen.lock();
        let current = self.slot.load(Ordering::Relaxed);
        let other = 1 - current;
        // Read the end counts first, so that a race can only make a completed operation look in flight.
        let ended = [0, 1].map(|slot| self.ended[slot].load(Ordering::Acquire));
        let is_empty = self.begun[other].load(Ordering::Relaxed) == ended[other];
        if is_empty {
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
    /// Declares that the operation ends only once `bytes` are on the device.
    pub fn declare_write(&mut self, bytes: usize) {
        self.declared_bytes += bytes as u64;
        self.stall_detector.declared_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

impl Drop for IoGuard {
    fn drop(&mut self) {
        if self.declared_bytes > 0 {
            self.stall_detector.declared_bytes.fetch_sub(self.declared_bytes, Ordering::Relaxed);
        }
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

    fn is_stalled(stall_detector: &StallDetector, ms: u64) -> bool {
        stall_detector.time_without_progress(at(ms)) >= STALL_TIMEOUT
    }

    /// Polls during `from..to`, in milliseconds, and returns the last result.
    fn poll(stall_detector: &StallDetector, from: u64, to: u64) -> bool {
        (from..to).step_by(POLL_MS as usize).fold(false, |_, ms| is_stalled(stall_detector, ms))
    }

    #[test]
    fn a_stall_is_detected_and_clears_when_the_operation_ends() {
        let stall_detector = Arc::new(StallDetector::default());
        assert!(!poll(&stall_detector, 0, 5000), "no operation is in flight");
        let hanging = stall_detector.begin();
        assert!(!poll(&stall_detector, 5000, 6000));
        assert!(poll(&stall_detector, 6000, 6000 + 2 * POLL_MS), "no operation has completed for a second");
        assert_eq!(stall_detector.time_without_progress(at(6100)), Duration::from_millis(1100));
        let behind = stall_detector.begin();
        assert!(poll(&stall_detector, 6200, 9000));
        drop(hanging);
        assert!(!is_stalled(&stall_detector, 9000));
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
    fn a_continuously_busy_disk_is_not_stalled() {
        let stall_detector = Arc::new(StallDetector::default());
        let mut in_flight_writes = stall_detector.begin();
        for ms in (0..10_000).step_by(POLL_MS as usize) {
            // There is never a moment without an operation.
            in_flight_writes = std::mem::replace(&mut in_flight_writes, stall_detector.begin());
            drop(std::mem::replace(&mut in_flight_writes, stall_detector.begin()));
            assert!(!is_stalled(&stall_detector, ms));
        }
    }
}
