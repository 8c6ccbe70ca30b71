//! What the metadata records about the transactions in a partition.
//!
//! *Invariant:* a transaction's records and markers are as durable as its decision. Fsyncing only the records before
//! the decision would not be enough: a power cut leaves a gap in a page-cache segment, and a gap before the marker
//! aborts them.

use serde::{Deserialize, Serialize};
use walrus_common::level::Level;
use walrus_common::types::{Durability, Offset};

use super::{INTERNAL_TOPICS, PartitionInfo, State};

/// Limits the segments in which nodes must look for transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransactionBounds {
    /// No transactional batch or marker precedes this offset, at which a segment began.
    pub first_offset: Offset,
    /// Every transaction with a record below this offset has ended in a sealed segment or at a gap.
    pub stable_before: Offset,
}

impl State {
    /// Returns true if the new segments of a partition with transactions are synced, whatever its topic's durability.
    pub fn syncs_transactions(&self) -> bool {
        let decisions = self.topics.get(INTERNAL_TOPICS[1]);
        self.level >= Level::SYNCED_TRANSACTIONS
            && decisions.is_some_and(|topic| topic.config.durability == Durability::Synced)
    }
}

impl PartitionInfo {
    /// Records the last stable offset at a rollover whose next segment begins at `tail`.
    pub(super) fn advance_stable(&mut self, stable_before: Offset, tail: Offset) {
        let bounds = self.transactions.get_or_insert(TransactionBounds { first_offset: tail, stable_before: tail });
        bounds.stable_before = bounds.stable_before.max(stable_before.min(tail));
    }
}
