//! Adapts compaction to a disk that is running out of space.
//!
//! A pass needs space for its output before it frees its input, and it cannot touch the open segment. Waiting for the
//! usual rollover and dirty ratio could therefore leave the disk full of superseded records. The store's reserve lets a
//! pass run even then, but only if its output fits, so the cleaner starts while more space is left.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use walrus_common::types::PartitionId;
use walrus_metadata::placement::sealed::{self, OUTPUT_SPACE_DIVISOR};
use walrus_metadata::state::{Compaction, PartitionInfo};

use super::{Cleaner, plan};
use crate::partition::Partition;
use crate::rollover;

/// Fewer bytes are not worth an early rollover or pass, which needs files and metadata of its own.
const WORTHWHILE_BYTES: u64 = 64 << 10;

/// Returns true if records of this size must be compacted now, because soon there may be no space for a copy of them.
fn is_urgent(uncompacted_bytes: u64, available_bytes: u64) -> bool {
    uncompacted_bytes >= WORTHWHILE_BYTES.max(available_bytes / 2)
}

/// Returns the settings to plan with: the topic's, but without the dirty ratio if space is short.
pub(super) fn adapt(info: &PartitionInfo, settings: Compaction, available_bytes: u64) -> Compaction {
    let is_urgent = is_urgent(plan::dirty_bytes(info), available_bytes);
    if is_urgent { Compaction { min_dirty_ratio: 0.0, ..settings } } else { settings }
}

/// Updates `assumed_bytes`, a lower bound of the available space, with which the schedule decides whether an idle
/// partition may sleep. The bound is half of a measured value, so it rarely changes.
///
/// Returns true if the space has fallen below the bound. The caller must then wake all partitions, because writes to
/// other partitions may have made the compaction of an idle one urgent.
pub(super) fn update_assumption(assumed_bytes: &mut u64, available_bytes: u64) -> bool {
    let has_fallen = available_bytes < *assumed_bytes;
    if has_fallen || available_bytes / 2 > *assumed_bytes {
        *assumed_bytes = available_bytes / 2;
    }
    has_fallen
}

impl Cleaner {
    /// Measures and returns the available space.
    pub(super) fn measure_space(&self) -> u64 {
        let available_bytes = self.log.store.available_bytes();
        self.available_bytes.store(available_bytes, Ordering::Relaxed);
        available_bytes
    }

    /// Returns true if this node leads the partition, and the records in its open segment must be compacted now.
    pub(super) fn must_roll_over(partition: &Partition, available_bytes: u64) -> bool {
        partition.config().compaction().is_some()
            && partition.led_segment().is_some_and(|open| is_urgent(open.size_bytes(), available_bytes))
    }

    /// Rolls over those of the `partitions` whose open segments must be compacted now.
    pub(super) async fn roll_over_urgent(&self, partitions: &[Arc<Partition>]) {
        let available_bytes = self.available_bytes.load(Ordering::Relaxed);
        let partitions: Vec<_> =
            partitions.iter().filter(|partition| Self::must_roll_over(partition, available_bytes)).cloned().collect();
        if !partitions.is_empty() {
            tracing::info!(partitions = partitions.len(), available_bytes, "compacting early to free disk space");
            rollover::hand_over(&self.log, partitions).await;
            self.log.wait_reconciled().await;
        }
    }

    /// Calls [`adapt`] with the space that was measured last.
    pub(super) fn adapt(&self, info: &PartitionInfo, settings: Compaction) -> Compaction {
        adapt(info, settings, self.available_bytes.load(Ordering::Relaxed))
    }

    /// Returns true if the output's nodes should take in the segment `number`, and so let it grow to `bytes`. If not,
    /// the pass swaps the output in now, which frees the space of its inputs.
    pub(super) fn may_place(&self, partition_id: PartitionId, number: u64, bytes: u64) -> bool {
        // This node's own figure is newer than its report, and the only one on a single node.
        let free_bytes = self.log.store.available_bytes().saturating_add(self.log.store.reserve_bytes());
        bytes <= free_bytes / OUTPUT_SPACE_DIVISOR
            && self.log.context.metadata.view(|state| sealed::may_merge(state, partition_id, number, bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_partitions_are_checked_again_when_half_of_the_space_is_gone() {
        let mut assumed_bytes = 0;
        let wakes = [100, 50, 49, 51, 49, 400, 199].map(|available| update_assumption(&mut assumed_bytes, available));
        assert_eq!(wakes, [false, false, true, false, false, false, true]);
    }

    #[test]
    fn records_are_urgent_once_they_take_half_as_much_as_is_available() {
        assert!(is_urgent(50 << 20, 100 << 20) && !is_urgent(49 << 20, 100 << 20));
        assert!(is_urgent(65_536, 0) && !is_urgent(65_535, 0), "a nearly empty segment would roll over forever");
    }
}
