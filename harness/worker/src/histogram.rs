//! Latency histograms.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// Percentiles that are written to `latency.csv`.
pub const PERCENTILES: [f64; 14] =
    [0.0, 10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 99.0, 99.5, 99.9, 99.95, 99.99, 99.999, 100.0];

/// One hour. Longer latencies are clamped to it.
const LATENCY_NS_MAX: u64 = 3_600_000_000_000;

/// Pairs of a latency in ns and the number of records that had it.
type Counts = Vec<(u64, u64)>;

/// A latency histogram with three significant digits.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(from = "Counts", into = "Counts")]
pub struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        // Cannot fail: the bounds are constants that satisfy `2 * low <= high`.
        Latencies(Histogram::new_with_bounds(1, LATENCY_NS_MAX, 3).expect("constant bounds"))
    }
}

impl From<Counts> for Latencies {
    fn from(counts: Counts) -> Latencies {
        let mut latencies = Latencies::default();
        for (latency_ns, count) in counts {
            latencies.0.saturating_record_n(latency_ns, count);
        }
        latencies
    }
}

impl From<Latencies> for Counts {
    fn from(latencies: Latencies) -> Counts {
        latencies.0.iter_recorded().map(|bucket| (bucket.value_iterated_to(), bucket.count_at_value())).collect()
    }
}

impl Latencies {
    pub fn record(&mut self, latency: Duration) {
        self.0.saturating_record(latency.as_nanos().min(u128::from(LATENCY_NS_MAX)) as u64);
    }

    /// Merges `other` into this histogram.
    pub fn add(&mut self, other: &Latencies) {
        // Cannot fail: both have the same bounds.
        self.0.add(&other.0).expect("same bounds");
    }

    /// Returns the latency in µs at `percentile` (0–100), or `None` if nothing was recorded.
    pub fn at_us(&self, percentile: f64) -> Option<f64> {
        (!self.0.is_empty()).then(|| self.0.value_at_percentile(percentile) as f64 / 1000.0)
    }
}
