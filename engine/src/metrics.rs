//! The node's counters, exported by `METRICS` and `/metrics`.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use walrus_common::histogram::Histogram;

/// Counters of client traffic. Hot paths update them once per socket read, never once per record.
#[derive(Debug)]
pub struct Counters {
    /// When the process started to serve.
    pub started: Instant,
    /// Client connections that are currently open.
    pub connections: AtomicUsize,
    /// Client connections rejected because of the connection limit.
    pub connections_rejected: AtomicU64,
    /// Records that this node has accepted as a partition leader.
    pub records_in: AtomicU64,
    /// Bytes read from connections.
    pub bytes_in: AtomicU64,
    /// Bytes written to connections.
    pub bytes_out: AtomicU64,
    /// Client connections closed because of a timeout.
    pub connection_timeouts: AtomicU64,
    /// Durations of produce requests.
    pub produce_latency: Histogram,
    /// Durations of fetch requests.
    pub fetch_latency: Histogram,
}

impl Counters {
    /// Counts accepted records.
    pub fn add_records(&self, records: u64) {
        self.records_in.fetch_add(records, Ordering::Relaxed);
    }
}

impl Default for Counters {
    fn default() -> Self {
        Counters {
            started: Instant::now(),
            connections: AtomicUsize::new(0),
            connections_rejected: AtomicU64::new(0),
            records_in: AtomicU64::new(0),
            bytes_in: AtomicU64::new(0),
            bytes_out: AtomicU64::new(0),
            connection_timeouts: AtomicU64::new(0),
            produce_latency: Histogram::default(),
            fetch_latency: Histogram::default(),
        }
    }
}
