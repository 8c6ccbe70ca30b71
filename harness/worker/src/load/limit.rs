//! The stop condition and the progress counters of a load.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::follow::Followers;

/// Producers reserve the fixed volume in portions of this size, so that they all finish together.
const PORTION_BYTES: u64 = 256 << 10;

/// The stop condition shared by all producers.
#[derive(Debug)]
pub struct Limit<'a> {
    pub(super) start: Instant,
    pub(super) deadline: Option<Instant>,
    bytes_left: Option<AtomicU64>,
    abort: AtomicBool,
    stop: AtomicBool,
    /// The consumers that the producers must not outrun.
    pub(crate) followers: Option<&'a Followers>,
}

impl Limit<'_> {
    /// Creates a limit of `seconds` or `payload_bytes`, whichever is reached first.
    pub fn new(start: Instant, seconds: Option<f64>, payload_bytes: Option<u64>) -> Self {
        Limit {
            start,
            deadline: seconds.map(|s| start + Duration::from_secs_f64(s)),
            bytes_left: payload_bytes.map(AtomicU64::new),
            abort: AtomicBool::new(false),
            stop: AtomicBool::new(false),
            followers: None,
        }
    }

    /// Ends the load. The producers still wait for their acknowledgements.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Stops the load immediately, because a producer has failed.
    pub fn abort(&self) {
        self.abort.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_aborted(&self) -> bool {
        self.abort.load(Ordering::Relaxed)
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        self.is_aborted()
            || self.stop.load(Ordering::Relaxed)
            || self.followers.is_some_and(Followers::is_stopped)
            || self.deadline.is_some_and(|deadline| now >= deadline)
    }

    /// Reserves a portion large enough for a record of `record_bytes`, or the remainder. Returns 0 when the volume is
    /// used up.
    pub(super) fn take_portion(&self, record_bytes: u64) -> u64 {
        self.take(PORTION_BYTES.max(record_bytes))
    }

    /// Reserves `portion` bytes, or the remainder, and returns their number.
    pub(super) fn take(&self, portion: u64) -> u64 {
        let Some(left) = &self.bytes_left else { return u64::MAX };
        let take = |left: u64| Some(left.saturating_sub(portion));
        // Cannot fail: the closure always returns a value.
        let before = left.try_update(Ordering::Relaxed, Ordering::Relaxed, take).unwrap_or(0);
        before.min(portion)
    }
}

/// One producer's progress, read by the sampling thread.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Progress {
    /// Records acknowledged.
    pub records: AtomicU64,
    /// Payload bytes acknowledged.
    pub bytes: AtomicU64,
    /// Set during the ramp, in which latencies and pauses do not count.
    pub is_ramping: AtomicBool,
}
