//! Lets a consumer at the end of a partition reuse the result of its last read, and wait until that is out of date.
//!
//! *Invariant:* a read that has found no record would return the same again, as long as the [`PartitionVersion`] that
//! was taken before it is current and [`Log::may_report_end`] holds. On a leader, the latter can only become false
//! together with a change of [`Log::leadership_version`]. On a follower, that change may come a second later.

use std::sync::Arc;

use walrus_common::platform::clock;
use walrus_store::Segment;

use super::Reader;
use crate::Log;
use crate::partition::Partition;

/// Identifies the state of a partition's chain and of its open segment. The log start offset, the high watermark and
/// the last stable offset all follow from that state.
#[derive(Clone)]
pub struct PartitionVersion {
    partition: Arc<Partition>,
    chain_changes: u64,
    /// The local replica of the last segment. It is kept here so that a check needs no lock.
    replica: Option<Segment>,
    committed: u64,
    readable_end: u64,
}

impl PartitionVersion {
    /// Returns the current version. Take it *before* a read; otherwise a change during the read would go unnoticed.
    pub fn of(partition: &Arc<Partition>) -> Self {
        let chain = partition.chain();
        let replica = chain.last().segment.clone();
        PartitionVersion {
            partition: Arc::clone(partition),
            chain_changes: partition.chain_changes(),
            committed: replica.as_ref().map_or(0, Segment::committed),
            readable_end: replica.as_ref().map_or(0, Segment::readable_end),
            replica,
        }
    }

    pub fn partition(&self) -> &Arc<Partition> {
        &self.partition
    }

    /// Returns true if the partition has not changed since. It costs a few atomic loads, and never becomes true again.
    #[inline]
    pub fn is_current(&self) -> bool {
        let is_same =
            |replica: &Segment| replica.committed() == self.committed && replica.readable_end() == self.readable_end;
        self.partition.chain_changes() == self.chain_changes && self.replica.as_ref().is_none_or(is_same)
    }

    /// Waits until the chain has changed or another record is readable. The future holds no lock, so its owner may
    /// stop polling it for any length of time.
    pub async fn outdated(self) {
        let chain_changed =
            self.partition.wait_for(|_| (self.partition.chain_changes() != self.chain_changes).then_some(()));
        let appended = async {
            if let Some(replica) = &self.replica {
                replica.readable(self.readable_end).await;
                if replica.readable_end() > self.readable_end {
                    return;
                }
            }
            // The segment has ended, so the next record follows a change of the chain.
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = appended => {}
            () = chain_changed => {}
        }
    }
}

/// Identifies the metadata by which a node with a valid lease leads its partitions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LeadershipVersion {
    commands: u64,
    /// For a [`Reader::NearbyConsumer`], the current time in seconds, so that the version changes once per second. A
    /// follower gets no event when its leader stops responding, so its consumers must check again periodically.
    second: Option<u64>,
}

impl Log {
    /// Returns `None` without a lease. As long as the result stays the same, this node still leads every partition that
    /// it led at the first call.
    ///
    /// The chains cannot give this guarantee, because the reconciler updates them some time after the metadata changes,
    /// and they do not reflect the lease.
    pub fn leadership_version(&self, reader: Reader) -> Option<LeadershipVersion> {
        // Check the lease before reading the metadata, like `knows_high_watermark`. In the other order, the node could
        // pause in between and then get a new lease, and the outdated metadata from before the pause would pass as
        // current.
        self.context.lease.is_valid().then(|| LeadershipVersion {
            commands: self.context.metadata.view(|state| state.commands),
            second: (reader == Reader::NearbyConsumer).then(|| clock::now_ms() / 1000),
        })
    }
}
