//! Counts the passes and pins on this node that need a partition's [claim](crate::log::lifecycle::claim).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Partition;

/// Keeps this node from releasing the claim of a partition as abandoned.
pub struct ClaimUse(Arc<Partition>);

impl ClaimUse {
    /// Also returns true if no other pass or pin on this node uses the claim.
    pub fn begin(partition: &Arc<Partition>) -> (Self, bool) {
        (ClaimUse(Arc::clone(partition)), partition.claim_uses.fetch_add(1, Ordering::AcqRel) == 0)
    }
}

impl Drop for ClaimUse {
    fn drop(&mut self) {
        self.0.claim_uses.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Partition {
    /// Returns true while a [`ClaimUse`] of this partition exists.
    pub fn is_claim_in_use(&self) -> bool {
        self.claim_uses.load(Ordering::Acquire) > 0
    }
}
