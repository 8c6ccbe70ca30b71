//! The reasons why an append is not accepted, and the waits that belong to them.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use walrus_common::records::kafka::ProducerSequence;
use walrus_common::types::{NodeId, Offset, PartitionId, SegmentUid};
use walrus_context::error::BrokerError;

use crate::partition::Partition;
use crate::read::last_stable::last_stable_offset;
use crate::{Log, producer_replay, producer_search};

/// How long a write waits for a write buffer or for followers before it checks the leader again. A stalled disk never
/// frees buffers, and a dead follower never catches up.
const CAPACITY_TIMEOUT: Duration = Duration::from_millis(200);
/// Interval between checks of an expired lease.
const LEASE_INTERVAL: Duration = Duration::from_millis(20);

/// The reason why no record was appended.
#[derive(Debug)]
pub enum Blocked {
    /// The disk or the followers are behind: call [`Log::wait_for_capacity`], then try again.
    BackPressure(BackPressure),
    /// This node cannot act as the leader yet: call [`Log::wait_until_ready`], then try again.
    NotReady(NotReady),
    /// The node with this id leads the partition.
    Elsewhere(NodeId),
    /// The partition was deleted. A new one with the same name may exist.
    Deleted,
    /// The Kafka record batch duplicates one in a sealed segment, which starts at this offset.
    Duplicate(Offset),
    /// The producer's previous batch may not have arrived yet: try again later, and in the end without
    /// [`BatchOptions::may_overtake`](super::BatchOptions::may_overtake).
    Overtaking {
        /// It is certain that the partition has no batch of this producer, yet it would accept this one as the first.
        lacks_first_batch: bool,
    },
    Rejected(BrokerError),
}

/// The resource that an append lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackPressure {
    /// The write buffers are full.
    WriteBuffers,
    /// The partition is written faster than the device allows.
    Writeback,
    /// This segment is written faster than its followers receive it.
    Followers(SegmentUid),
    /// A rollover of this partition waits for the followers to receive the last records.
    Drain(PartitionId),
}

/// The reason why a node cannot append although it knows no other leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotReady {
    /// The next segment is being opened.
    RollingOver,
    /// The append is valid only in a specific segment, and that is not the open one.
    OtherSegment,
    /// This node's lease has expired. Either it is renewed or another node takes over.
    NoLease,
    /// The state of the idempotent producers is not loaded.
    UnknownProducers,
    /// The state lacks a segment to which this producer may have written.
    UnreadProducer,
    /// The state may have forgotten this batch, whose latest timestamp is `time_ms`.
    ForgottenBatch { sequence: ProducerSequence, time_ms: i64 },
    /// The open transactions are not known.
    UnknownTransactions,
}

impl NotReady {
    /// Returns true if the append waits for the cluster to settle who leads, and not for work on this node.
    pub fn awaits_leader(self) -> bool {
        matches!(self, NotReady::RollingOver | NotReady::OtherSegment | NotReady::NoLease)
    }
}

impl From<BrokerError> for Blocked {
    fn from(rejection: BrokerError) -> Self {
        Blocked::Rejected(rejection)
    }
}

impl Log {
    /// Waits until the append is worth another attempt. It may be blocked again, or find another leader.
    pub async fn wait_for_capacity(&self, lacking: BackPressure) {
        match lacking {
            BackPressure::WriteBuffers => drop(timeout(CAPACITY_TIMEOUT, self.store.pool_available()).await),
            BackPressure::Writeback => self.store.wait_for_writeback().await,
            BackPressure::Drain(id) => {
                let Some(partition) = self.partitions.by_id(id) else {
                    return tokio::time::sleep(LEASE_INTERVAL).await;
                };
                let drained =
                    partition.wait_for(|chain| (!chain.is_draining || !chain.is_rolling_over()).then_some(()));
                let _ = timeout(CAPACITY_TIMEOUT, drained).await;
            }
            BackPressure::Followers(uid) => match self.led.get(uid) {
                Some((segment, leading)) => drop(timeout(CAPACITY_TIMEOUT, leading.wait_for_followers(&segment)).await),
                // The segment has ended, and the partition is about to show that.
                None => tokio::time::sleep(LEASE_INTERVAL).await,
            },
        }
    }

    /// Waits until the append is worth another attempt. Fails if this node is cut off from the cluster, if no leader is
    /// known within `--request-timeout-ms`, or if the missing state cannot be loaded.
    pub async fn wait_until_ready(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        reason: NotReady,
    ) -> Result<(), BrokerError> {
        let lease = &self.context.lease;
        if reason.awaits_leader() && lease.is_isolated() {
            return Err(BrokerError::isolated());
        }
        let limit = self.context.request_timeout();
        let failed = |error: &BrokerError| self.failed_for_some_writers(partition, error);
        let waited = match reason {
            NotReady::UnknownProducers => return producer_replay::load(self, partition).await.inspect_err(failed),
            NotReady::UnreadProducer => return producer_replay::complete(self, partition).await.inspect_err(failed),
            NotReady::ForgottenBatch { sequence, time_ms } => {
                Box::pin(producer_search::search(self, partition, sequence, time_ms)).await;
                return Ok(());
            }
            NotReady::UnknownTransactions => {
                return last_stable_offset(self, partition).await.map(drop).inspect_err(failed);
            }
            NotReady::RollingOver | NotReady::OtherSegment => timeout(limit, partition.wait_writable()).await,
            NotReady::NoLease => {
                let led = partition.route();
                let decided = async {
                    // Sleep before the first check, even if the lease is valid again. The reconciler may not yet have
                    // applied the metadata that came with the lease, so the partition may still name this node as its
                    // leader.
                    loop {
                        tokio::time::sleep(LEASE_INTERVAL).await;
                        if lease.is_valid() || lease.is_isolated() || partition.route() != led {
                            return;
                        }
                    }
                };
                timeout(limit, decided).await
            }
        };
        waited.map_err(|_| BrokerError::no_leader_for_append())
    }
}
