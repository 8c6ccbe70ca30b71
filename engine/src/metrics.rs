//! What a node counts.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

/// What the broker counts. Hot paths add once a read, never once a record.
#[derive(Debug)]
pub struct Counters {
    /// When the process started to serve.
    pub started: Instant,
    /// Connections open now.
    pub connections: AtomicUsize,
    /// Connections that were turned away.
    pub connections_refused: AtomicU64,
    /// Records that this node has taken to store: in a cluster, those of topics that it leads.
    pub records_in: AtomicU64,
    /// Bytes read from connections.
    pub bytes_in: AtomicU64,
    /// Bytes written to connections.
    pub bytes_out: AtomicU64,
    /// Connections closed for a deadline that they missed.
    pub deadlines_missed: AtomicU64,
}

impl Counters {
    /// Records were taken.
    pub fn add_records(&self, records: u64) {
        self.records_in.fetch_add(records, Ordering::Relaxed);
    }
}

impl Default for Counters {
    fn default() -> Self {
        Counters {
            started: Instant::now(),
            connections: AtomicUsize::new(0),
            connections_refused: AtomicU64::new(0),
            records_in: AtomicU64::new(0),
            bytes_in: AtomicU64::new(0),
            bytes_out: AtomicU64::new(0),
            deadlines_missed: AtomicU64::new(0),
        }
    }
}
