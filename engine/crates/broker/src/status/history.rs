//! Keeps this node's throughput and latency of the last minutes, so that the console's charts are filled when it opens.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use walrus_common::histogram::HistogramSnapshot;
use walrus_common::platform::clock::now_ms;
use walrus_context::metrics::Counters;

/// Time between samples. Nodes sample at its multiples by their wall clocks, so that their samples can be added up.
pub const INTERVAL_MS: u64 = 5000;
/// Number of samples that are kept.
pub const SAMPLES_MAX: usize = 120;

/// What a node did in one interval.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sample {
    /// The end of the interval, in milliseconds since the Unix epoch. A multiple of [`INTERVAL_MS`].
    pub at_ms: u64,
    /// The measured length of the interval.
    pub elapsed_ms: u64,
    pub records_in: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Number of requests in each bucket of the latency histogram.
    pub produce: Vec<u64>,
    pub fetch: Vec<u64>,
}

impl Sample {
    /// Returns what the node did since it started.
    fn total(counters: &Counters) -> Self {
        let produce: HistogramSnapshot = counters.protocols().iter().map(|(_, it)| it.produce.snapshot()).sum();
        let fetch: HistogramSnapshot = counters.protocols().iter().map(|(_, it)| it.fetch.snapshot()).sum();
        Sample {
            records_in: counters.records_in.load(Ordering::Relaxed),
            bytes_in: counters.bytes_in.load(Ordering::Relaxed),
            bytes_out: counters.bytes_out.load(Ordering::Relaxed),
            produce: produce.counts.to_vec(),
            fetch: fetch.counts.to_vec(),
            ..Sample::default()
        }
    }

    fn since(&self, earlier: &Sample, at_ms: u64, elapsed: Duration) -> Self {
        let subtract = |now: &[u64], then: &[u64]| now.iter().zip(then).map(|(now, then)| now - then).collect();
        Sample {
            at_ms,
            elapsed_ms: elapsed.as_millis() as u64,
            records_in: self.records_in - earlier.records_in,
            bytes_in: self.bytes_in - earlier.bytes_in,
            bytes_out: self.bytes_out - earlier.bytes_out,
            produce: subtract(&self.produce, &earlier.produce),
            fetch: subtract(&self.fetch, &earlier.fetch),
        }
    }
}

/// The last [`SAMPLES_MAX`] samples.
#[derive(Default)]
pub(super) struct History(Mutex<VecDeque<Sample>>);

impl History {
    /// Returns the samples, oldest first.
    pub(super) fn samples(&self) -> Vec<Sample> {
        self.0.lock().iter().cloned().collect()
    }

    /// Takes a sample at the end of each interval. Never returns.
    pub(super) async fn take_samples(&self, counters: &Counters) {
        let nearest = |ms: u64| (ms + INTERVAL_MS / 2) / INTERVAL_MS * INTERVAL_MS;
        let mut before = Sample::total(counters);
        let mut taken = Instant::now();
        loop {
            let now = now_ms();
            tokio::time::sleep(Duration::from_millis(nearest(now) + INTERVAL_MS - now)).await;

            let total = Sample::total(counters);
            let at_ms = nearest(now_ms());
            let mut samples = self.0.lock();
            // The wall clock may have been set back.
            samples.retain(|sample| sample.at_ms < at_ms);
            if samples.len() == SAMPLES_MAX {
                samples.pop_front();
            }
            samples.push_back(total.since(&before, at_ms, taken.elapsed()));

            before = total;
            taken = Instant::now();
        }
    }
}
