//! What the leaders have said about this node as a follower. [`ask_leaders`](super::read::ask_leaders) keeps it current.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use walrus_common::types::PartitionId;

/// Number of bad reports in a row after which consumers are sent back. Every rollover and reconnect may cause one.
const BAD_REPORTS: u32 = 2;

/// For each partition that consumers read here as a follower: the number of bad reports in a row.
#[derive(Default)]
pub struct FollowerStanding(Mutex<BTreeMap<PartitionId, u32>>);

impl FollowerStanding {
    /// Returns false if the leader does not count this node as in sync, or does not answer. Makes the next round ask.
    pub(super) fn is_in_sync(&self, partition_id: PartitionId) -> bool {
        *self.0.lock().entry(partition_id).or_default() < BAD_REPORTS
    }

    pub(super) fn partitions(&self) -> Vec<PartitionId> {
        self.0.lock().keys().copied().collect()
    }

    /// Forgets a partition after a good report. A bad one is asked about again, even if its consumers have left.
    pub(super) fn record(&self, partition_id: PartitionId, lags: bool) {
        let mut counts = self.0.lock();
        if lags {
            *counts.entry(partition_id).or_default() += 1;
        } else {
            counts.remove(&partition_id);
        }
    }
}
