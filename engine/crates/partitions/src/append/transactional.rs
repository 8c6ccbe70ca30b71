//! Appends transactional batches and markers, by the rules in [`crate::partition::transactions`].

use std::sync::Arc;

use parking_lot::MutexGuard;
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::clock::now_ms;
use walrus_common::records::kafka::{Decision, Producer, RecordBatch};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::SegmentAt;

use super::{
    Accepted, BatchOptions, Blocked, NotReady, Payload, Target, append_idempotent, append_to, open_segment,
    reject_if_leader,
};
use crate::partition::Partition;
use crate::partition::name_hash::NameHash;
use crate::partition::transactions::{TransactionNumber, Writes};
use crate::{Log, rollover};

/// Maximum number of open transactions per partition.
const OPEN_MAX: usize = 10_000;
/// Total number of transaction index entries in the open segments of a cluster. Each partition gets an equal share.
const ENTRIES_SHARED: usize = 1 << 20;
/// Minimum share of a partition, however many partitions there are.
const ENTRIES_MIN: usize = 256;
/// Maximum number of index entries per segment.
const ENTRIES_MAX: usize = 1 << 16;

/// The coordinator's confirmation that a partition is part of a producer's ongoing transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verified {
    /// Number of the segment that was open before the coordinator was asked. The confirmation is valid only in that
    /// segment: after a rollover, the leader no longer remembers which transactions have ended, and could append the
    /// batch after its transaction's marker.
    pub segment: u64,
    pub number: TransactionNumber,
}

/// The reason why a transactional batch or a marker was not appended.
#[derive(Debug)]
pub enum TransactionBlocked {
    Append(Blocked),
    /// The open transactions are not known: the partition must be prepared first.
    Unprepared,
    /// The segment has no batch of this transaction: call [`crate::transactions::verify_writes`], then try again.
    Unverified,
}

impl From<Blocked> for TransactionBlocked {
    fn from(blocked: Blocked) -> Self {
        TransactionBlocked::Append(blocked)
    }
}

impl Log {
    /// Like [`Log::append`], for a transactional batch. A duplicate is recognized even if its transaction is over.
    /// `transactional_id` is the one that the request was authorized for, and that `verified` is about.
    pub fn append_transactional(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        batch: RecordBatch<'_>,
        transactional_id: NameHash,
        verified: Option<Verified>,
        options: BatchOptions,
    ) -> Result<Accepted, TransactionBlocked> {
        let sequence = batch.sequence.expect("a transactional batch was parsed with a sequence number");
        let producer = Producer { id: sequence.producer_id, epoch: sequence.epoch };
        append_idempotent(self, partition, batch, sequence, options, |target| {
            let mut writes = lock_writes(partition, &target)?;
            let payload = Payload::Batch { batch, options };
            if writes.is_verified(producer, transactional_id) {
                return Ok(append_to(self, partition, target, payload)?);
            }
            let holds = |verified: &Verified| {
                verified.segment == writes.segment() || injected_bugs::is_on(Bug::VerificationOutlivesSegment)
            };
            let number = verified.filter(holds).ok_or(TransactionBlocked::Unverified)?.number;
            check_first_batch(&writes, producer, number).map_err(|error| reject_if_leader(self, partition, error))?;
            let accepted = append_to(self, partition, target, payload)?;
            writes.record_first_batch(producer, transactional_id, number);
            roll_over_if_full(self, partition, &mut writes, &accepted);
            Ok(accepted)
        })
    }

    /// Appends the marker of transaction `number` to the segment `at`. If that transaction is already over, returns all
    /// records so far instead, so that the caller waits for the earlier marker to commit.
    ///
    /// Without a number, this ends the producer's open transaction, which must have the same epoch.
    pub(crate) fn append_marker(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        at: SegmentAt,
        producer: Producer,
        number: Option<TransactionNumber>,
        decision: Decision,
    ) -> Result<Accepted, TransactionBlocked> {
        let target = open_segment(self, partition, true)?;
        let spec = target.segment.spec();
        if at != (SegmentAt { uid: spec.uid, epoch: spec.epoch }) && !injected_bugs::is_on(Bug::MarkerInAnySegment) {
            return Err(Blocked::NotReady(NotReady::OtherSegment).into());
        }
        if target.rules.is_mirror && number.is_some() {
            // A mirror rejects transactional batches, so there is nothing to end, and a marker would use up an offset
            // that belongs to a record of the source. Report success without one, but only if this node still leads.
            // Otherwise the mirror may have been promoted, and the new leader may have accepted records of this
            // transaction.
            if !self.knows_high_watermark(partition) {
                return Err(Blocked::NotReady(NotReady::NoLease).into());
            }
            return Ok(target.accepted(0, 0, None));
        }
        let mut writes = lock_writes(partition, &target)?;
        match number {
            Some(number) if writes.has_ended(producer.id, number) => {
                let appended = target.segment.next_index();
                return Ok(target.accepted(0, appended, None));
            }
            Some(_) => {}
            None => check_open(&writes, producer).map_err(|error| reject_if_leader(self, partition, error))?,
        }
        let mut buffer = Vec::new();
        let batch = RecordBatch::marker(producer, decision, now_ms(), &mut buffer);
        let accepted = append_to(self, partition, target, Payload::Batch { batch, options: BatchOptions::INTERNAL })?;
        writes.record_marker(producer.id, number, decision);
        roll_over_if_full(self, partition, &mut writes, &accepted);
        Ok(accepted)
    }
}

/// Rejects a batch without the transactional flag while its producer has a transaction open, as Kafka does.
pub(super) fn check_outside_transaction(
    log: &Log,
    partition: &Partition,
    target: &Target,
    producer_id: i64,
    options: BatchOptions,
) -> Result<(), Blocked> {
    if !partition.is_transactional() {
        return Ok(());
    }
    match lock_writes(partition, target) {
        Ok(writes) if writes.open_epoch(producer_id).is_some() => {
            let text = format!("producer {producer_id} must end its transaction before other writes");
            Err(reject_if_leader(log, partition, invalid_state(text)))
        }
        Err(TransactionBlocked::Append(blocked)) => Err(blocked),
        // The open transactions are not loaded yet, as can happen after each rollover. In secure mode, wait for them:
        // otherwise another user could use that moment to write under the id of a producer with an open transaction. In
        // open mode, the check only catches faulty clients. Skip it there, so that plain writes do not depend on
        // loading the indexes of earlier segments.
        Err(_) if options.user.is_some() => Err(Blocked::NotReady(NotReady::UnknownTransactions)),
        _ => Ok(()),
    }
}

/// Locks the leader's table of the transactions in the target's segment. Fails if the table is not loaded, or if the
/// partition has moved on to another segment.
fn lock_writes<'a>(partition: &'a Partition, target: &Target) -> Result<MutexGuard<'a, Writes>, TransactionBlocked> {
    if !partition.is_transactional() {
        return Err(TransactionBlocked::Unprepared);
    }
    let state = partition.transactions();
    let mut writes = state.writes();
    let is_loaded = writes.follow(&partition.chain(), state);
    if writes.segment() != target.segment.spec().uid.number {
        return Err(Blocked::NotReady(NotReady::RollingOver).into());
    }
    if is_loaded { Ok(writes) } else { Err(TransactionBlocked::Unprepared) }
}

fn check_first_batch(writes: &Writes, producer: Producer, number: TransactionNumber) -> Result<(), BrokerError> {
    let id = producer.id;
    if writes.has_ended(id, number) && !injected_bugs::is_on(Bug::BatchAfterMarker) {
        return Err(invalid_state(format!("the transaction of producer {id} ended before the batch was stored")));
    }
    match writes.open_epoch(id) {
        // The producer id has an open transaction from another epoch, which the coordinator has lost track of. If this
        // batch were accepted, its marker would also commit or abort the records of that older transaction.
        Some(epoch) if epoch != producer.epoch => {
            Err(invalid_state(format!("producer {id} has an orphaned transaction with epoch {epoch}; abort it")))
        }
        None if writes.open_count() >= OPEN_MAX => {
            let text = format!("the partition has {OPEN_MAX} open transactions; nothing was stored, try again");
            Err(BrokerError::new(ErrorKind::Overloaded, text))
        }
        _ => Ok(()),
    }
}

fn check_open(writes: &Writes, Producer { id, epoch }: Producer) -> Result<(), BrokerError> {
    match writes.open_epoch(id) {
        Some(open) if open == epoch => Ok(()),
        Some(open) => {
            let text = format!("the open transaction of producer {id} has epoch {open}, not {epoch}");
            Err(BrokerError::new(ErrorKind::InvalidProducerEpoch, text))
        }
        None => Err(invalid_state(format!("producer {id} has no open transaction in the partition"))),
    }
}

fn invalid_state(text: String) -> BrokerError {
    BrokerError::new(ErrorKind::InvalidTransactionState, text)
}

/// Rolls the segment over once its transaction index has used up its memory. This bounds both the leader's table and
/// the index, which every replica holds in memory until the segment is sealed.
fn roll_over_if_full(log: &Arc<Log>, partition: &Arc<Partition>, writes: &mut Writes, accepted: &Accepted) {
    if writes.entries() < ENTRIES_MIN {
        return;
    }
    let share = ENTRIES_MIN.max(ENTRIES_SHARED / log.partitions.count().max(1));
    if writes.entries() >= ENTRIES_MAX || !writes.has_room(share, &log.transactions.spare_entries) {
        rollover::start(log, partition, &accepted.segment, None);
    }
}
