//! Counts the passes and pins on this node that need a partition's [claim](crate::claim).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Partition;

/// Marks a partition's claim as in use on this node. The node periodically releases its claims that have no such guard,
/// because a failed pass or a dropped pin has left them behind.
pub(crate) struct ClaimUse(Arc<Partition>);

impl ClaimUse {
    /// Returns a new guard, and true if no other pass or pin on this node uses the claim.
    pub(crate) fn begin(partition: &Arc<Partition>) -> (Self, bool) {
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
    pub(crate) fn is_claim_in_use(&self) -> bool {
        self.claim_uses.load(Ordering::Acquire) > 0
    }
}
