//! How the memory settings and the size of the largest batch depend on each other.

use super::{CLIENT_FRAME_BYTES_MAX, Config};

/// Write buffer space that a batch needs in addition to its records.
pub(crate) const BATCH_OVERHEAD_BYTES: usize = 64 << 10;

impl Config {
    /// Returns the highest `max.message.bytes` that the memory budgets allow. Such a batch takes at most all of the
    /// write buffers, and half of the memory for requests or for replies.
    pub fn batch_bytes_max(&self) -> usize {
        self.write_buffer_bytes.min(self.request_memory_bytes / 2).min(CLIENT_FRAME_BYTES_MAX)
    }

    /// Returns the size of the largest stored batch that every kind of read can return. Compaction may make a batch
    /// larger than [`Config::batch_bytes_max`], but not larger than this.
    pub fn readable_bytes_max(&self) -> usize {
        2 * self.batch_bytes_max()
    }

    /// Returns the memory settings that must be raised for the configured sizes of frames and batches, each with its
    /// lowest sufficient value.
    pub(crate) fn memory_shortfalls(&self) -> Vec<(&'static str, usize)> {
        let defaults =
            self.topic_defaults.iter().filter(|it| matches!(&*it.name, "max.message.bytes" | "message.max.bytes"));
        let batch_bytes: usize = defaults.filter_map(|it| it.value.parse().ok()).max().unwrap_or(0);
        // Cap both sizes at the largest frame. A larger value is rejected later by its own check, whose message is
        // clearer than an error about the memory settings that it would need.
        let batch_bytes = batch_bytes.min(CLIENT_FRAME_BYTES_MAX);
        let frame_bytes = self.max_frame_bytes.min(CLIENT_FRAME_BYTES_MAX);
        let needs = [
            ("write-buffer-bytes", self.write_buffer_bytes, batch_bytes.max(2 * (frame_bytes + BATCH_OVERHEAD_BYTES))),
            ("request-memory-bytes", self.request_memory_bytes, (2 * batch_bytes).max(4 * frame_bytes)),
        ];
        needs.into_iter().filter(|(_, has, needed)| has < needed).map(|(name, _, needed)| (name, needed)).collect()
    }
}
