//! The send schedule of an open loop.

use std::time::{Duration, Instant};

/// Intended send times of the open loop.
#[derive(Debug, Clone, Copy)]
pub struct Schedule {
    pub(super) start: Instant,
    producers: u32,
    rate_per_s: f64,
    /// Records scheduled within this time after the start are not timed.
    pub warmup: Duration,
    /// Neither are those scheduled later than this after the start.
    pub timed_until: Duration,
    /// Number of records that each producer sent before the start. They are not timed.
    pub prefilled: u64,
}

impl Schedule {
    /// Creates a schedule in which the producers take turns and together offer `rate_per_s`.
    pub fn new(start: Instant, producers: u32, rate_per_s: f64, warmup: Duration) -> Schedule {
        Schedule { start, producers, rate_per_s, warmup, timed_until: Duration::MAX, prefilled: 0 }
    }

    /// Returns the time from the start at which `producer` should send record `sequence_number`.
    pub fn due_after(&self, producer: u32, sequence_number: u64) -> Duration {
        let turn =
            sequence_number.saturating_sub(self.prefilled) as f64 * f64::from(self.producers) + f64::from(producer);
        Duration::from_secs_f64(turn / self.rate_per_s)
    }

    /// Like [`Self::due_after`], as an instant.
    pub fn due(&self, producer: u32, sequence_number: u64) -> Instant {
        self.start + self.due_after(producer, sequence_number)
    }

    /// Returns the latency of a record that was acknowledged (or read) at `now`, or `None` if it is not timed.
    pub fn latency(&self, producer: u32, sequence_number: u64, now: Instant) -> Option<Duration> {
        let after = self.due_after(producer, sequence_number);
        ((self.warmup..=self.timed_until).contains(&after) && sequence_number >= self.prefilled)
            .then(|| now.saturating_duration_since(self.start + after))
    }
}
