//! Appending: to the open segment if there is one, else the caller learns what to wait for.

use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::time::Instant;
use walrus_common::records::Records;
use walrus_common::records::kafka::RecordBatch;
use walrus_common::types::Offset;
use walrus_metadata::state::SegmentAt;
use walrus_store::{Appended, Segment, SplitPolicy, StoreError};

use super::Log;
use super::lifecycle::rollover;
use super::partition::producer_state::Place;
use super::partition::{AppendState, Partition};
use crate::error::{BrokerError, ErrorKind};

/// Records that have their indices; acknowledge them once they are committed.
pub struct Accepted {
    /// Where they are.
    pub segment: Segment,
    /// Offset of the segment's first record.
    pub base_offset: Offset,
    /// Index of the first of them in the segment.
    pub first_index: u64,
    /// How many were taken, from the front; with [`SplitPolicy::UpToLimit`] the rest wants the next segment.
    pub count: u64,
}

/// What became of records that were appended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendOutcome {
    /// How many are committed, from the front.
    pub stored: u64,
    /// Why the others are not, or may not be.
    pub rejection: Option<BrokerError>,
}

impl Accepted {
    /// Offset of the first record in the topic.
    pub fn first_offset(&self) -> Offset {
        self.base_offset + self.first_index
    }

    /// Ready once the records are committed, or will never be. Starts the rollover if the segment has failed.
    pub fn poll_settled(&self, cx: &mut Context<'_>, log: &Arc<Log>, topic: &Arc<Partition>) -> Poll<AppendOutcome> {
        match self.segment.poll_committed(self.first_index + self.count, cx) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Ok(())) => Poll::Ready(AppendOutcome { stored: self.count, rejection: None }),
            Poll::Ready(Err(error)) => Poll::Ready(self.failed(&error, log, topic)),
        }
    }

    /// Async form of [`Accepted::poll_settled`].
    pub async fn settled(&self, log: &Arc<Log>, topic: &Arc<Partition>) -> AppendOutcome {
        std::future::poll_fn(|cx| self.poll_settled(cx, log, topic)).await
    }

    /// Records that were committed before the failure stay committed. The others never will be, or it is unknown.
    #[cold]
    fn failed(&self, error: &StoreError, log: &Arc<Log>, topic: &Arc<Partition>) -> AppendOutcome {
        let stored = self.segment.acknowledged_end().saturating_sub(self.first_index).min(self.count);
        if error.ends_segment() {
            rollover::start(log, topic, &self.segment, Some(error));
        }
        AppendOutcome { stored, rejection: Some(error.clone().into()) }
    }
}

/// Why nothing was taken.
#[derive(Debug)]
pub enum Blocked {
    /// The write buffers are full: wait for [`walrus_store::Store::pool_available`], then try again.
    Pool,
    /// The next segment is being opened: wait for [`Partition::wait_writable`], then try again.
    RollingOver,
    /// This node may not write now; it will, or another one.
    NoLease,
    /// It does not know yet what the producer has written: have it [learned](crate::log::lifecycle::producer_replay::learn), then try again.
    UnknownProducers,
    /// Another node leads the topic.
    Elsewhere(u64),
    /// The open segment is not the one that was meant.
    OtherSegment,
    /// This topic object is deleted; one of the same name may exist anew.
    Deleted,
    /// Refused.
    Refused(BrokerError),
}

/// Appends records to a topic. Starts the rollover of a segment that this fills, at once.
pub fn try_append(
    log: &Arc<Log>,
    topic: &Arc<Partition>,
    records: &[&[u8]],
    take: SplitPolicy,
) -> Result<Accepted, Blocked> {
    let (segment, base_offset) = open_segment(topic)?;
    append_to(log, topic, segment, base_offset, |segment| segment.try_append(records, take))
}

/// As [`try_append`], of a list, all or none.
pub fn try_append_list(log: &Arc<Log>, topic: &Arc<Partition>, list: Records<'_>) -> Result<Accepted, Blocked> {
    let (segment, base_offset) = open_segment(topic)?;
    // A list on the wire has the form of a batch's records.
    append_to(log, topic, segment, base_offset, |segment| segment.try_append_list(list.as_bytes(), list.len()))
}

/// What became of a producer's batch.
pub enum AppendResult {
    /// It has its indices; if it has come before, those of that time.
    Accepted(Accepted),
    /// It has come before, and is committed: this is the offset of its first record.
    Stored(Offset),
}

/// As [`try_append`], of a record batch that a Kafka client has sent, all or none. If its producer numbers its batches, it
/// is stored once, however often it comes. `is_behind`: an earlier one of that producer was refused and will come again, so
/// that this one must not pass for its first.
pub fn try_append_batch(
    log: &Arc<Log>,
    topic: &Arc<Partition>,
    batch: RecordBatch<'_>,
    is_behind: bool,
) -> Result<AppendResult, Blocked> {
    let Some(stamp) = batch.stamp else {
        let (segment, base_offset) = open_segment(topic)?;
        let appended =
            append_to(log, topic, segment, base_offset, |segment| segment.try_append_batch(batch, base_offset));
        return appended.map(AppendResult::Accepted);
    };
    // Held until its place is noted: the same batch may come through another connection.
    let mut producers = topic.producers();
    let (segment, base_offset) = open_segment(topic)?;
    let open = topic.chain().opened();
    if open.number != segment.spec().uid.number {
        return Err(Blocked::RollingOver);
    }
    if !producers.follow(open) {
        return Err(Blocked::UnknownProducers);
    }
    let too_early = || {
        let text = "a batch that was sent before this one was refused, and has to come first";
        Err(Blocked::Refused(BrokerError::new(ErrorKind::NotReady, text)))
    };
    let place = match producers.place(&stamp) {
        Ok(Place::New) if is_behind && !producers.knows(&stamp) => return too_early(),
        Err(rejection) if is_behind && rejection.kind == ErrorKind::OutOfOrderSequence => return too_early(),
        Ok(place) => place,
        // Another leader may have taken what seems to be missing. Producers give up after this answer, so it must be true.
        Err(_) if !log.knows_tail(topic) => return Err(Blocked::NoLease),
        Err(rejection) => return Err(Blocked::Refused(rejection)),
    };
    match place {
        Place::Known(offset) if offset < base_offset => Ok(AppendResult::Stored(offset)),
        Place::Known(offset) => {
            let (first_index, count) = (offset - base_offset, batch.count());
            Ok(AppendResult::Accepted(Accepted { segment, base_offset, first_index, count }))
        }
        // The batch is committed if everything before the later batch is.
        Place::Before(offset) if offset <= base_offset + segment.committed() => {
            Err(Blocked::Refused(BrokerError::new(ErrorKind::DuplicateSequence, "the batch is already stored")))
        }
        Place::Before(_) => {
            Err(Blocked::Refused(BrokerError::new(ErrorKind::Timeout, "the batch is not committed yet")))
        }
        Place::New => {
            let append = |segment: &Segment| segment.try_append_batch(batch, base_offset);
            let accepted = append_to(log, topic, segment, base_offset, append)?;
            let is_added = producers.note(stamp, accepted.first_offset(), accepted.count, Instant::now());
            drop(producers);
            log.producer_budget.charge(usize::from(is_added), &log.partitions);
            Ok(AppendResult::Accepted(accepted))
        }
    }
}

/// As [`try_append`], to that segment in that epoch and to no other.
pub fn try_append_in(
    log: &Arc<Log>,
    topic: &Arc<Partition>,
    at: SegmentAt,
    records: &[&[u8]],
    take: SplitPolicy,
) -> Result<Accepted, Blocked> {
    let (segment, base_offset) = open_segment(topic)?;
    let spec = segment.spec();
    if (SegmentAt { uid: spec.uid, epoch: spec.epoch }) != at {
        return Err(Blocked::OtherSegment);
    }
    append_to(log, topic, segment, base_offset, |segment| segment.try_append(records, take))
}

/// The segment that takes appends here, and the offset of its first record.
fn open_segment(topic: &Partition) -> Result<(Segment, Offset), Blocked> {
    let chain = topic.chain();
    let last = chain.last();
    match (&chain.writing, &last.segment) {
        (AppendState::Open, Some(segment)) => Ok((segment.clone(), last.base_offset)),
        (AppendState::Open, None) | (AppendState::RollingOver, _) => Err(Blocked::RollingOver),
        (AppendState::Elsewhere(node_id), _) => Err(Blocked::Elsewhere(*node_id)),
        (AppendState::Refusing(rejection), _) => Err(Blocked::Refused(rejection.clone())),
        (AppendState::Deleted, _) => Err(Blocked::Deleted),
    }
}

fn append_to(
    log: &Arc<Log>,
    topic: &Arc<Partition>,
    segment: Segment,
    base_offset: Offset,
    append: impl FnOnce(&Segment) -> Result<Appended, StoreError>,
) -> Result<Accepted, Blocked> {
    if !log.lease.is_valid() {
        return Err(Blocked::NoLease);
    }
    match append(&segment) {
        Ok(appended) => {
            if appended.full {
                rollover::start(log, topic, &segment, None);
            }
            Ok(Accepted { segment, base_offset, first_index: appended.first_index, count: appended.count })
        }
        Err(StoreError::PoolEmpty) => Err(Blocked::Pool),
        Err(StoreError::Closed) => {
            rollover::start(log, topic, &segment, None);
            Err(Blocked::RollingOver)
        }
        // No segment would take it.
        Err(error @ StoreError::TooLarge { .. }) => {
            Err(Blocked::Refused(BrokerError::new(ErrorKind::BadRequest, error.to_string())))
        }
        Err(error) if error.is_shortage() => {
            rollover::start(log, topic, &segment, Some(&error));
            Err(Blocked::Refused(error.into()))
        }
        // Nothing of these records was taken, so the next segment may have them.
        Err(error) => {
            rollover::start(log, topic, &segment, Some(&error));
            Err(Blocked::RollingOver)
        }
    }
}
