//! Counts the records that enter and leave a partition on this node.
//!
//! The counters belong to the partition, so a hot path needs no lookup, and they disappear when the topic is deleted.
//! Each record is counted on exactly one node, so the sum over all nodes is the cluster's traffic. Replication is not
//! counted.

use std::sync::atomic::{AtomicU64, Ordering};

/// The records that moved in one direction.
#[derive(Debug, Default)]
pub struct Traffic {
    records: AtomicU64,
    bytes: AtomicU64,
    /// The value of `bytes` at the last call of [`Traffic::take_recent_bytes`].
    taken_bytes: AtomicU64,
}

impl Traffic {
    /// Counts records. `bytes` is the size of a Kafka batch as it was sent, or of the payloads of text records.
    pub fn add(&self, records: u64, bytes: usize) {
        self.records.fetch_add(records, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the number of records so far.
    pub fn records(&self) -> u64 {
        self.records.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes since the previous call.
    pub(crate) fn take_recent_bytes(&self) -> u64 {
        let bytes = self.bytes();
        bytes.saturating_sub(self.taken_bytes.swap(bytes, Ordering::Relaxed))
    }

    /// Returns the number of bytes so far.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}
