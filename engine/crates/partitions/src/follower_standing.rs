//! What the leaders have said about this node as a follower. [`ask_leaders`](super::read::ask_leaders) keeps it
//! current.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use walrus_common::types::PartitionId;

/// Number of consecutive reports of a lag after which this follower sends its consumers back to the leader. One is not
/// enough, because every rollover and reconnect may cause one.
const BAD_REPORTS: u32 = 2;

/// For each partition that consumers read here as a follower: the number of bad reports in a row.
#[derive(Default)]
pub(crate) struct FollowerStanding(Mutex<BTreeMap<PartitionId, u32>>);

impl FollowerStanding {
    /// Returns false if the leader has repeatedly reported this node as lagging, or has not answered. Also registers
    /// the partition, so that the next round of `ask_leaders` asks about it.
    pub(crate) fn is_in_sync(&self, partition_id: PartitionId) -> bool {
        *self.0.lock().entry(partition_id).or_default() < BAD_REPORTS
    }

    pub(crate) fn partitions(&self) -> Vec<PartitionId> {
        self.0.lock().keys().copied().collect()
    }

    /// Records the leader's report on a partition. A good report removes the partition until a consumer reads it again.
    /// After a bad one, the partition stays and is asked about again, even if its consumers have left.
    pub(crate) fn record(&self, partition_id: PartitionId, lags: bool) {
        let mut counts = self.0.lock();
        if lags {
            *counts.entry(partition_id).or_default() += 1;
        } else {
            counts.remove(&partition_id);
        }
    }
}
