//! Lets single batches of a synced segment count as stored before their fsync.
//!
//! *Invariant:* when any other batch counts as stored, it is durable, and so is everything before it. A power failure
//! can therefore take only deferred batches at the end of a replica. That does not make the replica suspect.

use crate::flush::background::flush;
use crate::{Segment, StoreError};

/// When a batch of a synced segment is fsynced. A page-cache segment ignores this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fsync {
    /// Before it counts as stored.
    Required,
    /// With the next batch that requires it, or after the flush interval.
    Deferred,
}

impl Segment {
    /// Returns true if the last batch was deferred, so that other replicas may not have fsynced it yet.
    pub fn ends_deferred(&self) -> bool {
        self.inner().state().ends_deferred()
    }

    /// Fsyncs the deferred batches of a synced segment, if it has any. Returns the number of durable records. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the fsync does, which also fails the segment.
    pub fn fsync_deferred(&self) -> Result<u64, StoreError> {
        let inner = self.inner();
        // Read the length first. A batch that arrives after the check below may be deferred too.
        let length = inner.local_end();
        if inner.state().has_deferred() {
            let flushed = flush(inner).inspect_err(|error| inner.fail(error, "fsync"));
            flushed.map_err(|error| StoreError::io(format!("fsyncing segment {}", inner.spec.uid), error))?;
        }
        Ok(length)
    }
}
