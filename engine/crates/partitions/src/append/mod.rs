//! The append path. An append never waits: it either goes to the open segment or returns a [`Blocked`] reason that says
//! what to wait for.

mod blocked;
pub mod mirror;
pub mod rules;
pub mod transactional;

use std::fmt::Display;
use std::sync::Arc;
use std::task::{Context, Poll};

use walrus_common::platform::clock::now_ms;
use walrus_common::records::Records;
use walrus_common::records::kafka::{ProducerSequence, RecordBatch};
use walrus_common::types::Offset;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{AppendRules, SegmentAt};
use walrus_security::acl::ResourceType;
use walrus_store::{Appended, Fsync, Segment, SplitPolicy, StoreError};

pub use self::blocked::{BackPressure, Blocked, NotReady};
use super::Log;
use super::failures::Attempt;
use super::partition::name_hash::NameHash;
use super::partition::producer_state::{BatchStatus, Unsearched, classify_first};
use super::partition::{AppendState, Partition};
use crate::rollover;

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
    Batch { batch: RecordBatch<'a>, options: BatchOptions },
}

/// What the leader must know about the request that carries a Kafka record batch.
#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct BatchOptions {
    /// An earlier batch of this producer was rejected, and the producer will retry it. The leader must not accept this
    /// batch as the first one of an unknown producer, because the earlier batch would then be out of order.
    pub is_behind: bool,
    /// False if the producer waives `min.insync.replicas`.
    pub acks_all: bool,
    /// True in transaction version 2, where each transaction has its own epoch and so starts at sequence number 0.
    pub is_version_2: bool,
    /// The user who sent the batch, or `None` in open mode.
    pub user: Option<NameHash>,
    /// The producer's previous batch may still be on its way through a former leader, so a batch that does not follow
    /// the last stored one is [`Blocked::Overtaking`].
    pub may_overtake: bool,
    /// For a forwarded batch: the only segment and epoch that may store it.
    pub at: Option<SegmentAt>,
}

impl BatchOptions {
    /// The options of a batch that the broker has built itself.
    pub const INTERNAL: BatchOptions = BatchOptions {
        is_behind: false,
        acks_all: true,
        is_version_2: false,
        user: None,
        may_overtake: false,
        at: None,
    };
}

impl Payload<'_> {
    /// Returns the only segment and epoch that may store a forwarded payload.
    fn at(&self) -> Option<SegmentAt> {
        match self {
            Payload::Forwarded { at, .. } => Some(*at),
            Payload::Batch { options, .. } => options.at,
            Payload::Records(..) | Payload::List(_) => None,
        }
    }

    /// Returns the size of the `accepted` leading records. Lists and batches are accepted whole.
    fn bytes(&self, accepted: u64) -> usize {
        match self {
            Payload::Records(records, _) | Payload::Forwarded { records, .. } => {
                records[..accepted as usize].iter().map(|record| record.len()).sum()
            }
            Payload::List(list) => list.payload_bytes() as usize,
            Payload::Batch { batch, .. } => batch.total_bytes(),
        }
    }
}

/// Records that have been assigned offsets. They may be acknowledged once they are committed.
pub struct Accepted {
    /// The segment that holds the records.
    pub segment: Segment,
    /// Offset of the segment's first record.
    pub base_offset: Offset,
    /// Index of the first record within the segment.
    pub first_index: u64,
    /// Number of records accepted. With [`SplitPolicy::UpToLimit`], the caller must append the remainder again.
    pub count: u64,
    /// The timestamp that the leader gave the records of a Kafka batch, if the topic uses `LogAppendTime`.
    pub append_time_ms: Option<u64>,
    /// The `min.insync.replicas` that the acknowledgement depends on, or 0.
    min_replicas: u32,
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
        let end = self.first_index + self.count;
        self.segment.poll_committed(end, cx).map(|result| match result {
            Ok(()) if self.segment.committed() >= end => AppendOutcome { stored: self.count, rejection: None },
            result => self.uncommitted(result.err(), log, partition),
        })
    }

    /// Async form of [`Accepted::poll_outcome`].
    pub async fn outcome(&self, log: &Arc<Log>, partition: &Arc<Partition>) -> AppendOutcome {
        std::future::poll_fn(|cx| self.poll_outcome(cx, log, partition)).await
    }

    /// Builds the outcome of an append that failed, or that a recovery decided. Records committed before a failure stay
    /// committed.
    #[cold]
    fn uncommitted(&self, error: Option<StoreError>, log: &Arc<Log>, partition: &Arc<Partition>) -> AppendOutcome {
        if let Some(error) = error.as_ref().filter(|error| error.ends_segment()) {
            rollover::start(log, partition, &self.segment, Some(error));
        }
        let below = |end: u64| end.saturating_sub(self.first_index).min(self.count);
        let stored = if error.is_some() { below(self.segment.acknowledged_end()) } else { self.count };
        let committed = below(self.segment.committed());
        if stored > committed
            && let Err(rejection) = rules::check_sealed(log, partition, self.first_offset(), self.min_replicas)
        {
            return AppendOutcome { stored: committed, rejection: Some(rejection) };
        }
        if let Some(error) = &error {
            log.failed_write(partition, error);
        }
        AppendOutcome { stored, rejection: error.map(Into::into) }
    }
}

/// The segment that accepts an append on this node.
struct Target {
    segment: Segment,
    base_offset: Offset,
    /// The rules that were in effect together with `segment`.
    rules: AppendRules,
    /// The `min.insync.replicas` that applies to the append, or 0.
    min_replicas: u32,
    fsync: Fsync,
}

impl Target {
    fn accepted(self, first_index: u64, count: u64, append_time_ms: Option<u64>) -> Accepted {
        let Target { segment, base_offset, min_replicas, .. } = self;
        Accepted { segment, base_offset, first_index, count, append_time_ms, min_replicas }
    }
}

impl Log {
    /// Appends records to a partition, and starts a rollover if they fill the segment.
    pub fn append(self: &Arc<Self>, partition: &Arc<Partition>, payload: Payload<'_>) -> Result<Accepted, Blocked> {
        if let Payload::Batch { batch, options } = payload
            && let Some(sequence) = batch.sequence
        {
            assert!(!batch.is_transactional(), "a transactional batch must be verified");
            return append_idempotent(self, partition, batch, sequence, options, |target| {
                transactional::check_outside_transaction(self, partition, &target, sequence.producer_id, options)?;
                append_to(self, partition, target, payload)
            });
        }
        let acks_all = !matches!(payload, Payload::Batch { options, .. } if !options.acks_all);
        let target = open_segment(self, partition, acks_all)?;
        append_to(self, partition, target, payload)
    }

    /// Appends a batch without a producer id, but only if the open segment has this number.
    pub fn append_in_segment(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        number: u64,
        batch: RecordBatch<'_>,
        fsync: Fsync,
    ) -> Result<Accepted, Blocked> {
        let target = open_segment(self, partition, true)?;
        if target.segment.spec().uid.number != number {
            return Err(Blocked::NotReady(NotReady::OtherSegment));
        }
        append_to(
            self,
            partition,
            Target { fsync, ..target },
            Payload::Batch { batch, options: BatchOptions::INTERNAL },
        )
    }

    /// Runs the checks of an append without appending anything. If the partition still rejects appends, the checks
    /// record that in `Failures` again, which keeps the failure reported.
    pub(crate) fn check_writable(self: &Arc<Self>, partition: &Arc<Partition>, acks_all: bool) {
        drop(open_segment(self, partition, acks_all));
    }

    /// Records a failure that affects all appends to the partition. Any later commit proves that it has ended.
    #[cold]
    pub fn failed_write(&self, partition: &Partition, error: &dyn Display) {
        let high_watermark = Some(partition.offsets().high_watermark);
        self.failures.record(partition, Attempt::Write { high_watermark }, error);
    }

    /// Records a failure that concerns only some producers, such as those with `acks=all`.
    #[cold]
    fn failed_for_some_writers(&self, partition: &Partition, error: &BrokerError) {
        self.failures.record(partition, Attempt::Write { high_watermark: None }, &error.text);
    }
}

/// Appends a batch of an idempotent producer with `append`, unless it is a duplicate or out of sequence.
fn append_idempotent<E: From<Blocked>>(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    batch: RecordBatch<'_>,
    sequence: ProducerSequence,
    BatchOptions { is_behind, acks_all, is_version_2, user, may_overtake, .. }: BatchOptions,
    append: impl FnOnce(Target) -> Result<Accepted, E>,
) -> Result<Accepted, E> {
    // Hold the lock until the batch is recorded in the producer table. Otherwise a retry that arrives on another
    // connection meanwhile would look new too, and the batch would be stored twice.
    let mut producers = partition.producers();
    let target = open_segment(log, partition, acks_all)?;
    let base_offset = target.base_offset;
    let open = partition.chain().opened();
    if open.number != target.segment.spec().uid.number {
        return Err(Blocked::NotReady(NotReady::RollingOver).into());
    }
    if !producers.follow(open) {
        return Err(Blocked::NotReady(NotReady::UnknownProducers).into());
    }
    if producers.may_lack(&sequence) {
        return Err(Blocked::NotReady(NotReady::UnreadProducer).into());
    }
    let time_ms = batch.times.about_ms();
    let original = producers
        .forgotten_original(&sequence, time_ms)
        .map_err(|Unsearched| Blocked::NotReady(NotReady::ForgottenBatch { sequence, time_ms }))?;

    let is_foreign = producers.is_foreign(sequence.producer_id, user);
    let classified = if let Some(offset) = original {
        Ok(BatchStatus::Duplicate(offset))
    } else if is_version_2 && producers.has_never_seen(sequence.producer_id) {
        classify_first(&sequence)
    } else if !is_foreign {
        producers.classify(&sequence)
    } else if batch.is_transactional() {
        // Another user wrote the last batch with this producer id. Treat this batch as new, because that user's
        // sequence numbers could make it look like a duplicate. This is safe for a transactional batch: `append`
        // succeeds only if the coordinator confirms that the producer id belongs to this sender.
        Ok(BatchStatus::New)
    } else {
        let text = format!("producer id {} is used by another user; create a new producer", sequence.producer_id);
        Err(BrokerError::new(ErrorKind::Forbidden(ResourceType::Topic), text))
    };

    // Either the batch leaves a gap, or the table cannot tell whether it does.
    let may_be_early = || match &classified {
        Ok(BatchStatus::New) => is_foreign || !producers.knows(&sequence),
        Ok(_) => false,
        Err(rejection) => rejection.kind == ErrorKind::OutOfOrderSequence,
    };
    if is_behind && may_be_early() {
        let text = "an earlier batch was rejected and must be retried first";
        return Err(Blocked::Rejected(BrokerError::not_ready(text)).into());
    }
    if may_overtake && sequence.first != 0 && may_be_early() && partition.history().had_other_leader {
        let lacks_first_batch = classified.is_ok() && producers.has_never_seen(sequence.producer_id);
        return Err(Blocked::Overtaking { lacks_first_batch }.into());
    }
    let status = classified.map_err(|rejection| reject_if_leader(log, partition, rejection))?;

    match status {
        BatchStatus::Duplicate(offset) if offset < base_offset => {
            rules::check_sealed(log, partition, offset, target.min_replicas).map_err(Blocked::Rejected)?;
            Err(Blocked::Duplicate(offset).into())
        }
        BatchStatus::Duplicate(offset) => Ok(target.accepted(offset - base_offset, batch.count(), None)),
        // The offset of the original batch is unknown, but it precedes the producer's batch at `offset`. Once all
        // records below `offset` are committed, so is the original, and the retry can be reported as a duplicate.
        BatchStatus::DuplicateBefore(offset) if offset <= base_offset + target.segment.committed() => {
            Err(Blocked::Rejected(BrokerError::duplicate_batch()).into())
        }
        BatchStatus::DuplicateBefore(_) => {
            Err(Blocked::Rejected(BrokerError::new(ErrorKind::Timeout, "the batch is not committed yet")).into())
        }
        BatchStatus::New => {
            let accepted = append(target)?;
            let is_added = producers.record_from(user, sequence, accepted.first_offset(), accepted.count);
            drop(producers);
            log.producer_budget.charge(usize::from(is_added), &log.partitions);
            Ok(accepted)
        }
    }
}

/// Returns a rejection that follows from the partition's earlier batches, if this node is certain that it still leads.
///
/// If it has been deposed, the batches or markers that seem to be missing may be stored at its successor. Such a
/// rejection is fatal for a producer, so the append must instead wait until the leader is known.
#[cold]
fn reject_if_leader(log: &Log, partition: &Partition, rejection: BrokerError) -> Blocked {
    if log.knows_high_watermark(partition) {
        Blocked::Rejected(rejection)
    } else {
        Blocked::NotReady(NotReady::NoLease)
    }
}

/// Returns the segment that accepts appends on this node. With `acks_all`, it must have `min.insync.replicas` replicas.
fn open_segment(log: &Arc<Log>, partition: &Arc<Partition>, acks_all: bool) -> Result<Target, Blocked> {
    let chain = partition.chain();
    let last = chain.last();
    let segment = match (&chain.writing, &last.segment) {
        (AppendState::Open, Some(segment)) => segment.clone(),
        // A drain takes as long as the links need. It must not use up the time that a request waits for a leader.
        (AppendState::RollingOver, Some(segment))
            if chain.is_draining && chain.is_rolling_over() && segment.committed() < segment.next_index() =>
        {
            let segment = segment.clone();
            drop(chain);
            if !crate::watchdog::is_progressing(log, &segment) {
                log.failed_write(partition, &"its records wait for a disk or a replica that is stalled");
            }
            return Err(Blocked::BackPressure(BackPressure::Drain(partition.id)));
        }
        (AppendState::Open, None) | (AppendState::RollingOver, _) => {
            drop(chain);
            log.failed_write(partition, &"its next segment is not open yet");
            return Err(Blocked::NotReady(NotReady::RollingOver));
        }
        (AppendState::Elsewhere(node_id), _) => return Err(Blocked::Elsewhere(*node_id)),
        (AppendState::Rejecting(rejection), _) => {
            let rejection = rejection.clone();
            drop(chain);
            log.failed_write(partition, &rejection.text);
            return Err(Blocked::Rejected(rejection));
        }
        (AppendState::Deleted, _) => return Err(Blocked::Deleted),
    };

    let base_offset = last.base_offset;
    let rules = chain.rules;
    let replicas = chain.replicas;
    let mirrored = last.mirrored;
    drop(chain);

    if mirrored != rules.is_mirror {
        // The mirror was promoted while this segment was being opened, so the segment is still marked as mirrored. Such
        // a segment may hold only copies. The reconciler has not rolled it over yet, so do that here.
        rollover::start(log, partition, &segment, None);
        return Err(Blocked::NotReady(NotReady::RollingOver));
    }

    // A node that stands in for all replicas of a topic also stands in for their minimum.
    let is_waived = |minimum: &u32| *minimum > replicas && log.context.accepts_any_replicas();
    let min_replicas = rules.min_replicas.filter(|minimum| acks_all && !is_waived(minimum)).unwrap_or(0);
    rules::check_available(log, &segment, replicas, min_replicas)
        .inspect_err(|rejection| log.failed_for_some_writers(partition, rejection))?;
    Ok(Target { segment, base_offset, rules, min_replicas, fsync: Fsync::Required })
}

fn append_to(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    target: Target,
    payload: Payload<'_>,
) -> Result<Accepted, Blocked> {
    let Target { segment, base_offset, rules, .. } = &target;

    if payload.at().is_some_and(|at| at != SegmentAt { uid: segment.spec().uid, epoch: segment.spec().epoch }) {
        return Err(Blocked::NotReady(NotReady::OtherSegment));
    }
    if !log.context.lease.is_valid() {
        return Err(Blocked::NotReady(NotReady::NoLease));
    }
    if rules.is_mirror {
        return Err(mirror::read_only().into());
    }
    if segment.is_throttled() {
        return Err(Blocked::BackPressure(BackPressure::Writeback));
    }
    if segment.is_backlogged() {
        return Err(Blocked::BackPressure(BackPressure::Followers(segment.spec().uid)));
    }
    // Markers are exempt from the owner's storage limit. Otherwise an open transaction could never end, and would block
    // `read_committed` consumers.
    if log.context.owners.is_any_full() && !matches!(payload, Payload::Batch { batch, .. } if batch.is_control()) {
        log.context.owners.check_storage(partition.config().owner.as_deref())?;
    }
    if rules.requires_keys && !matches!(payload, Payload::Batch { batch, .. } if batch.contents.has_keys) {
        return Err(rules::keyless(!matches!(payload, Payload::Batch { .. })).into());
    }

    let mut append_time_ms = None;
    let appended = match payload {
        Payload::Records(records, take) | Payload::Forwarded { records, take, .. } => {
            segment.try_append(rules::admit_records(rules, records, take)?, take)
        }
        Payload::List(list) => {
            rules::check_size(rules, list.payload_bytes() as usize)?;
            // The wire format of a list equals the format of the records in a stored batch.
            segment.try_append_list(list.as_bytes(), list.len())
        }
        // A marker skips the topic's rules for sizes and timestamps. If they rejected it, its transaction could never
        // end.
        Payload::Batch { batch, .. } if batch.is_control() => segment.try_append_batch(batch, *base_offset),
        Payload::Batch { batch, .. } => {
            let now_ms = now_ms();
            rules::check_batch(rules, &batch, now_ms)?;
            let mut copy = Vec::new();
            append_time_ms = rules.log_append_time.then_some(now_ms);
            let batch = if rules.log_append_time {
                batch.with_append_time(now_ms, &mut copy)
            } else {
                batch.with_max_time(&mut copy)
            };
            segment.try_append_batch_with(batch, *base_offset, target.fsync)
        }
    };

    let appended = after_append(log, partition, segment, appended)?;
    partition.produced.add(appended.count, payload.bytes(appended.count));
    Ok(target.accepted(appended.first_index, appended.count, append_time_ms))
}

/// Starts a rollover if the store's answer calls for one, and translates its errors.
#[inline]
fn after_append(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    segment: &Segment,
    appended: Result<Appended, StoreError>,
) -> Result<Appended, Blocked> {
    match appended {
        Ok(appended) => {
            partition.activity().record_write();
            if appended.full {
                rollover::start(log, partition, segment, None);
            } else if appended.overruns {
                rollover::start_when_fast(log, partition, segment);
            }
            Ok(appended)
        }
        Err(StoreError::PoolEmpty) => Err(Blocked::BackPressure(BackPressure::WriteBuffers)),
        Err(StoreError::Closed) => {
            rollover::start(log, partition, segment, None);
            Err(Blocked::NotReady(NotReady::RollingOver))
        }
        // The records would not fit in any segment.
        Err(error @ StoreError::TooLarge { .. }) => {
            Err(Blocked::Rejected(BrokerError::new(ErrorKind::BadRequest, error.to_string())))
        }
        Err(error) if error.is_shortage() => {
            log.failed_write(partition, &error);
            rollover::start(log, partition, segment, Some(&error));
            Err(Blocked::Rejected(error.into()))
        }
        // None of the records were appended, so it is safe to retry in the next segment.
        Err(error) => {
            rollover::start(log, partition, segment, Some(&error));
            Err(Blocked::NotReady(NotReady::RollingOver))
        }
    }
}
