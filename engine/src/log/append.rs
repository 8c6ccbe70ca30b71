//! The append path. An append never waits: it either goes to the open segment or returns a [`Blocked`] reason that says
//! what to wait for.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::records::Records;
use walrus_common::records::kafka::{ProducerSequence, RecordBatch};
use walrus_common::types::{NodeId, Offset};
use walrus_metadata::state::SegmentAt;
use walrus_store::{Role, Segment, SplitPolicy, StoreError};

use super::Log;
use super::lifecycle::rollover;
use super::partition::producer_state::BatchStatus;
use super::partition::{AppendState, Partition};
use crate::error::{BrokerError, ErrorKind};

/// How long a write waits for a write buffer before it checks the leader again. A stalled disk never frees buffers.
const WRITE_BUFFER_TIMEOUT: Duration = Duration::from_millis(200);

/// The records of one append.
#[derive(Clone, Copy)]
pub enum Payload<'a> {
    /// Separate records.
    Records(&'a [&'a [u8]], SplitPolicy),
    /// Separate records from another node, which are accepted only if `at` is still the open segment and epoch.
    Forwarded { at: SegmentAt, records: &'a [&'a [u8]], take: SplitPolicy },
    /// An encoded record list. All records are appended or none.
    List(Records<'a>),
    /// A Kafka record batch. All records are appended or none. A duplicate of an idempotent batch gets the offsets of
    /// the original.
    ///
    /// `is_behind` means that an earlier batch of this producer was rejected and will be retried, so this batch must
    /// not be mistaken for the producer's first.
    Batch { batch: RecordBatch<'a>, is_behind: bool },
}

/// Records that have been assigned offsets. They may be acknowledged once they are committed.
pub struct Accepted {
    /// The segment that holds the records.
    pub segment: Segment,
    /// Offset of the segment's first record.
    pub base_offset: Offset,
    /// Index of the first record within the segment.
    pub first_index: u64,
    /// Number of records accepted. With [`SplitPolicy::UpToLimit`], the remainder must go to the next segment.
    pub count: u64,
}

/// The final outcome of an append.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendOutcome {
    /// Number of leading records that are committed.
    pub stored: u64,
    /// The error for the remaining records, which may or may not be stored.
    pub rejection: Option<BrokerError>,
}

impl Accepted {
    /// Returns the partition offset of the first record.
    pub fn first_offset(&self) -> Offset {
        self.base_offset + self.first_index
    }

    /// Polls until the records are committed or have failed. Starts a rollover if the segment has failed.
    pub fn poll_outcome(
        &self,
        cx: &mut Context<'_>,
        log: &Arc<Log>,
        partition: &Arc<Partition>,
    ) -> Poll<AppendOutcome> {
        match self.segment.poll_committed(self.first_index + self.count, cx) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Ok(())) => Poll::Ready(AppendOutcome { stored: self.count, rejection: None }),
            Poll::Ready(Err(error)) => Poll::Ready(self.failed(&error, log, partition)),
        }
    }

    /// Async form of [`Accepted::poll_outcome`].
    pub async fn outcome(&self, log: &Arc<Log>, partition: &Arc<Partition>) -> AppendOutcome {
        std::future::poll_fn(|cx| self.poll_outcome(cx, log, partition)).await
    }

    /// Builds the outcome of a failed append. Records committed before the failure stay committed.
    #[cold]
    fn failed(&self, error: &StoreError, log: &Arc<Log>, partition: &Arc<Partition>) -> AppendOutcome {
        let stored = self.segment.acknowledged_end().saturating_sub(self.first_index).min(self.count);
        if error.ends_segment() {
            rollover::start(log, partition, &self.segment, Some(error));
        }
        AppendOutcome { stored, rejection: Some(error.clone().into()) }
    }
}

/// The reason why no record was appended.
#[derive(Debug)]
pub enum Blocked {
    /// The write buffers are full: call [`Log::wait_for_write_buffer`], then try again.
    Pool,
    /// The partition is written faster than the device allows: call [`walrus_store::Store::wait_for_writeback`], then
    /// try again.
    Throttled,
    /// The next segment is being opened: wait for [`Partition::wait_writable`], then try again.
    RollingOver,
    /// This node's lease has expired. Either it is renewed or another node takes over.
    NoLease,
    /// The producer state is not loaded: call [`crate::log::lifecycle::producer_replay::load`], then try again.
    UnknownProducers,
    /// The node with this id leads the partition.
    Elsewhere(NodeId),
    /// The open segment is not the one that the caller named.
    OtherSegment,
    /// The partition was deleted. A new one with the same name may exist.
    Deleted,
    /// The Kafka record batch duplicates one in a sealed segment, which starts at this offset.
    Duplicate(Offset),
    /// The append was rejected.
    Rejected(BrokerError),
}

impl Log {
    /// Appends records to a partition, and starts a rollover if they fill the segment.
    pub fn append(self: &Arc<Self>, partition: &Arc<Partition>, payload: Payload<'_>) -> Result<Accepted, Blocked> {
        if let Payload::Batch { batch, is_behind } = payload
            && let Some(stamp) = batch.stamp
        {
            return append_idempotent(self, partition, batch, stamp, is_behind);
        }
        let (segment, base_offset) = open_segment(partition)?;
        let spec = segment.spec();
        if matches!(payload, Payload::Forwarded { at, .. } if at != SegmentAt { uid: spec.uid, epoch: spec.epoch }) {
            return Err(Blocked::OtherSegment);
        }
        append_to(self, partition, segment, base_offset, payload)
    }

    /// Waits until a write buffer is free or a short timeout expires. Retry the append in either case, because another
    /// node may be the leader by now.
    pub async fn wait_for_write_buffer(&self) {
        let _ = tokio::time::timeout(WRITE_BUFFER_TIMEOUT, self.store.pool_available()).await;
    }
}

/// Appends a batch of an idempotent producer, unless it is a duplicate or out of sequence.
fn append_idempotent(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    batch: RecordBatch<'_>,
    stamp: ProducerSequence,
    is_behind: bool,
) -> Result<Accepted, Blocked> {
    // Hold the lock until the batch is recorded: a retry may arrive on another connection.
    let mut producers = partition.producers();
    let (segment, base_offset) = open_segment(partition)?;
    let open = partition.chain().opened();
    if open.number != segment.spec().uid.number {
        return Err(Blocked::RollingOver);
    }
    if !producers.follow(open) {
        return Err(Blocked::UnknownProducers);
    }
    let too_early = || {
        let text = "an earlier batch was rejected and must be retried first";
        Err(Blocked::Rejected(BrokerError::new(ErrorKind::NotReady, text)))
    };
    let status = match producers.classify(&stamp) {
        Ok(BatchStatus::New) if is_behind && !producers.knows(&stamp) => return too_early(),
        Err(rejection) if is_behind && rejection.kind == ErrorKind::OutOfOrderSequence => return too_early(),
        Ok(status) => status,
        // Another leader may have stored the missing batches. Sequence errors are fatal, so only a current leader may
        // return one.
        Err(_) if !log.knows_tail(partition) => return Err(Blocked::NoLease),
        Err(rejection) => return Err(Blocked::Rejected(rejection)),
    };
    match status {
        BatchStatus::Duplicate(offset) if offset < base_offset => Err(Blocked::Duplicate(offset)),
        BatchStatus::Duplicate(offset) => {
            let (first_index, count) = (offset - base_offset, batch.count());
            Ok(Accepted { segment, base_offset, first_index, count })
        }
        // The batch is committed if everything before the later batch is.
        BatchStatus::DuplicateBefore(offset) if offset <= base_offset + segment.committed() => {
            Err(Blocked::Rejected(BrokerError::duplicate_batch()))
        }
        BatchStatus::DuplicateBefore(_) => {
            Err(Blocked::Rejected(BrokerError::new(ErrorKind::Timeout, "the batch is not committed yet")))
        }
        BatchStatus::New => {
            let accepted = append_to(log, partition, segment, base_offset, Payload::Batch { batch, is_behind })?;
            let is_added = producers.record(stamp, accepted.first_offset(), accepted.count, Instant::now());
            drop(producers);
            log.producer_budget.charge(usize::from(is_added), &log.partitions);
            Ok(accepted)
        }
    }
}

/// Returns the segment that accepts appends on this node, and its base offset.
fn open_segment(partition: &Partition) -> Result<(Segment, Offset), Blocked> {
    let chain = partition.chain();
    let last = chain.last();
    match (&chain.writing, &last.segment) {
        (AppendState::Open, Some(segment)) => Ok((segment.clone(), last.base_offset)),
        (AppendState::Open, None) | (AppendState::RollingOver, _) => Err(Blocked::RollingOver),
        (AppendState::Elsewhere(node_id), _) => Err(Blocked::Elsewhere(*node_id)),
        (AppendState::Rejecting(rejection), _) => Err(Blocked::Rejected(rejection.clone())),
        (AppendState::Deleted, _) => Err(Blocked::Deleted),
    }
}

fn append_to(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    segment: Segment,
    base_offset: Offset,
    payload: Payload<'_>,
) -> Result<Accepted, Blocked> {
    if !log.lease.is_valid() {
        return Err(Blocked::NoLease);
    }
    if segment.is_throttled(Role::Leader) {
        return Err(Blocked::Throttled);
    }
    let appended = match payload {
        Payload::Records(records, take) | Payload::Forwarded { records, take, .. } => segment.try_append(records, take),
        // The wire format of a list equals the format of the records in a stored batch.
        Payload::List(list) => segment.try_append_list(list.as_bytes(), list.len()),
        Payload::Batch { batch, .. } => segment.try_append_batch(batch, base_offset),
    };
    match appended {
        Ok(appended) => {
            if appended.full {
                rollover::start(log, partition, &segment, None);
            } else if appended.overruns {
                rollover::start_when_fast(log, partition, &segment);
            }
            Ok(Accepted { segment, base_offset, first_index: appended.first_index, count: appended.count })
        }
        Err(StoreError::PoolEmpty) => Err(Blocked::Pool),
        Err(StoreError::Closed) => {
            rollover::start(log, partition, &segment, None);
            Err(Blocked::RollingOver)
        }
        // The records would not fit in any segment.
        Err(error @ StoreError::TooLarge { .. }) => {
            Err(Blocked::Rejected(BrokerError::new(ErrorKind::BadRequest, error.to_string())))
        }
        Err(error) if error.is_shortage() => {
            rollover::start(log, partition, &segment, Some(&error));
            Err(Blocked::Rejected(error.into()))
        }
        // None of the records were appended, so it is safe to retry in the next segment.
        Err(error) => {
            rollover::start(log, partition, &segment, Some(&error));
            Err(Blocked::RollingOver)
        }
    }
}
