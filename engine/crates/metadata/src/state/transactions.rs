//! What the metadata records about the transactions in a partition.

use serde::{Deserialize, Serialize};
use walrus_common::types::Offset;

use super::PartitionInfo;

/// Limits the segments in which nodes must look for transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransactionBounds {
    /// No transactional batch or marker precedes this offset, at which a segment began.
    pub first_offset: Offset,
    /// Every transaction with a record below this offset has ended in a sealed segment or at a gap.
    pub stable_before: Offset,
}

impl PartitionInfo {
    /// Records the last stable offset at a rollover whose next segment begins at `tail`.
    pub(super) fn advance_stable(&mut self, stable_before: Offset, tail: Offset) {
        let bounds = self.transactions.get_or_insert(TransactionBounds { first_offset: tail, stable_before: tail });
        bounds.stable_before = bounds.stable_before.max(stable_before.min(tail));
    }
}
