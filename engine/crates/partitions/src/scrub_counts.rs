//! The scrubber's counters, for the node's metrics.

use std::sync::atomic::AtomicU64;

/// What the scrubber has done since the node started.
#[derive(Debug, Default)]
pub struct ScrubCounts {
    /// Size of the batches that it has found intact.
    pub bytes: AtomicU64,
    /// Number of times that it has come to a damaged batch.
    pub damaged: AtomicU64,
    /// Number of times that it has reached the end of the node's segments.
    pub passes: AtomicU64,
}
