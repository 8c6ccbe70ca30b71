//! A latency histogram that hot paths update without a lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The inclusive upper bound of each bucket but the last, which has none. The bounds are a public interface.
const BOUNDS_MICROS: [u64; 17] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];
const BUCKETS: usize = BOUNDS_MICROS.len() + 1;

/// Counts durations in fixed buckets from 50 µs to 10 s.
#[derive(Debug, Default)]
pub struct Histogram {
    counts: [AtomicU64; BUCKETS],
    sum_micros: AtomicU64,
}

impl Histogram {
    /// Records one duration.
    pub fn observe(&self, duration: Duration) {
        self.observe_many(duration, 1);
    }

    /// Runs `work` and records how long it took. The clock is Tokio's, which the simulation controls.
    pub fn time<R>(&self, work: impl FnOnce() -> R) -> R {
        let started = Instant::now();
        let result = work();
        self.observe(started.elapsed());
        result
    }

    /// Records the same duration `count` times, at the cost of recording it once.
    pub fn observe_many(&self, duration: Duration, count: u64) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.counts[BOUNDS_MICROS.partition_point(|bound| *bound < micros)].fetch_add(count, Ordering::Relaxed);
        self.sum_micros.fetch_add(micros.saturating_mul(count), Ordering::Relaxed);
    }

    /// Returns the totals so far. A concurrent observation may be missing from the sum although it is counted.
    pub fn snapshot(&self) -> HistogramSnapshot {
        HistogramSnapshot {
            counts: self.counts.each_ref().map(|count| count.load(Ordering::Relaxed)),
            sum_micros: self.sum_micros.load(Ordering::Relaxed),
        }
    }
}

/// Everything that a [`Histogram`] has recorded. Subtract two snapshots to get the distribution of an interval.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistogramSnapshot {
    /// `counts[i]` is the number of durations above bound `i - 1` and up to bound `i` of [`Self::BOUNDS_SECONDS`]. The
    /// last element counts the durations above all bounds.
    pub counts: [u64; BUCKETS],
    /// The sum of all durations, in microseconds.
    pub sum_micros: u64,
}

impl HistogramSnapshot {
    /// The inclusive upper bound of each bucket but the last.
    pub const BOUNDS_SECONDS: [f64; BUCKETS - 1] = {
        let mut bounds = [0.0; BUCKETS - 1];
        let mut index = 0;
        while index < bounds.len() {
            bounds[index] = BOUNDS_MICROS[index] as f64 / 1e6;
            index += 1;
        }
        bounds
    };

    /// Returns the number of durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }
}

impl std::iter::Sum for HistogramSnapshot {
    fn sum<I: Iterator<Item = Self>>(snapshots: I) -> Self {
        snapshots.fold(Self::default(), |total, next| HistogramSnapshot {
            counts: std::array::from_fn(|bucket| total.counts[bucket] + next.counts[bucket]),
            sum_micros: total.sum_micros.wrapping_add(next.sum_micros),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_belongs_to_the_bucket_below_it() {
        let histogram = Histogram::default();
        histogram.observe(Duration::ZERO);
        histogram.observe(Duration::from_micros(50));
        histogram.observe_many(Duration::from_micros(51), 3);
        histogram.observe(Duration::from_secs(11));
        let snapshot = histogram.snapshot();
        assert_eq!((snapshot.counts[0], snapshot.counts[1], snapshot.counts[BUCKETS - 1]), (2, 3, 1));
        assert_eq!((snapshot.count(), snapshot.sum_micros), (6, 11_000_203));
        assert_eq!([snapshot, snapshot].into_iter().sum::<HistogramSnapshot>().counts[1], 6);
    }
}
