//! Whether a disk still does what it is asked.
//!
//! A disk that hangs returns no error, so somebody has to look whether what is under way ever ends.
//! Whoever works marks where an operation begins and ends, for two additions. Whoever looks, from time
//! to time, turns over the slot in which operations begin, once the other one is empty:
//!
//! ```text
//! looks        1         2         3         4         5 …
//! slot 0   ├a┤   ├── b ──────────────────────────────────▶     b has been under way since look 2 at the latest
//! slot 1                   ├c┤  ├d┤                            slot 0 is not empty: no turn
//! ```
//! A slow disk is not one that hangs: as long as anything ends, it moves.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use walrus_common::platform::clock::Instant;
use walrus_common::platform::lock::lock;

/// A disk on which nothing has ended for so long, though something is under way, hangs.
pub const HANGS_AFTER: Duration = Duration::from_millis(1000);

/// Operations of one kind on one disk.
#[derive(Debug, Default)]
pub struct StallDetector {
    /// Where operations begin now.
    slot: AtomicUsize,
    begun: [AtomicU64; 2],
    ended: [AtomicU64; 2],
    seen: Mutex<Seen>,
}

/// What the looks have found.
#[derive(Debug, Default)]
struct Seen {
    /// When the slots were turned over, or anything had ended since the last look.
    moved: Instant,
    ended: u64,
}

/// An operation that is under way, until this is dropped.
#[derive(Debug)]
pub struct IoGuard {
    stall_detector: Arc<StallDetector>,
    slot: usize,
}

impl StallDetector {
    /// An operation begins.
    pub fn begin(self: &Arc<Self>) -> IoGuard {
        let slot = self.slot.load(Ordering::Relaxed);
        self.begun[slot].fetch_add(1, Ordering::Relaxed);
        IoGuard { stall_detector: Arc::clone(self), slot }
    }

    /// Has nothing ended for [`HANGS_AFTER`], though something was under way all the time? To be asked
    /// several times in that time: what it says is as exact as the looks are frequent.
    pub fn hangs(&self, now: Instant) -> bool {
        let mut seen = lock(&self.seen);
        let (current, other) = (self.slot.load(Ordering::Relaxed), 1 - self.slot.load(Ordering::Relaxed));
        // The ends first: what ends in between is counted as under way, never the other way round.
        let ended = [0, 1].map(|slot| self.ended[slot].load(Ordering::Acquire));
        let is_empty = self.begun[other].load(Ordering::Relaxed) == ended[other];
        if is_empty {
            self.slot.store(other, Ordering::Relaxed);
        }
        if is_empty || ended[0] + ended[1] != seen.ended {
            *seen = Seen { moved: now, ended: ended[current] + ended[other] };
        }
        now.since(seen.moved) >= HANGS_AFTER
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

    const LOOK_MS: u64 = 100;

    fn at(ms: u64) -> Instant {
        Instant(ms * 1_000_000)
    }

    /// Looks regularly in `from..to`, in milliseconds; whether the last look found that it hangs.
    fn look(stall_detector: &StallDetector, from: u64, to: u64) -> bool {
        (from..to).step_by(LOOK_MS as usize).fold(false, |_, ms| stall_detector.hangs(at(ms)))
    }

    #[test]
    fn what_never_ends_is_noticed_and_its_end_is() {
        let stall_detector = Arc::new(StallDetector::default());
        assert!(!look(&stall_detector, 0, 5000), "nothing is under way");
        let hanging = stall_detector.begin();
        assert!(!look(&stall_detector, 5000, 6000));
        assert!(look(&stall_detector, 6000, 6000 + 2 * LOOK_MS), "for a second nothing has ended");
        let behind = stall_detector.begin();
        assert!(look(&stall_detector, 6200, 9000));
        drop(hanging);
        assert!(!stall_detector.hangs(at(9000)));
        drop(behind);
        assert!(!look(&stall_detector, 9100, 20_000));
    }

    #[test]
    fn a_slow_disk_does_not_hang() {
        let stall_detector = Arc::new(StallDetector::default());
        let _long = stall_detector.begin();
        for second in 0..10 {
            let short = stall_detector.begin();
            assert!(!look(&stall_detector, second * 1000, second * 1000 + 900));
            drop(short);
        }
        assert!(look(&stall_detector, 10_000, 11_200), "now only the long one is left");
    }

    #[test]
    fn a_disk_that_is_always_at_work_does_not_hang() {
        let stall_detector = Arc::new(StallDetector::default());
        let mut under_way = stall_detector.begin();
        for ms in (0..10_000).step_by(LOOK_MS as usize) {
            // There is never a moment without an operation.
            under_way = std::mem::replace(&mut under_way, stall_detector.begin());
            drop(std::mem::replace(&mut under_way, stall_detector.begin()));
            assert!(!stall_detector.hangs(at(ms)));
        }
    }
}
