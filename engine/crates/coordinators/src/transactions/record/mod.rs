//! The durable state of a transactional id, and every decision about it, as pure functions.
//!
//! ```text
//!            add               end, timeout, init            all markers are committed
//! Empty ───────────▶ Ongoing ─────────────────────▶ Decided ───────────────────────────▶ Completed
//!   ▲                   ▲                      add                                         │
//!   └───────────────────┴──────────────────── init ────────────────────────────────────────┘
//! ```
//! *Invariant:* a decided record changes only by being completed, so all markers of a transaction are the same.
//!
//! *Invariant:* after an `EndTxn` of transaction version 2 (KIP-890), no request with its epoch changes a transaction.
//! `tla/Transactions.tla` specifies both versions.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use walrus_common::collections::CollectOrdered;
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::types::PartitionId;
use walrus_partitions::transactions::{Decision, Marker, Producer, TransactionNumber, VerifyError};

use super::TransactionError;

/// The highest epoch that a producer gets. The one above it is reserved for fencing.
const EPOCH_MAX: i16 = i16::MAX - 1;

/// The progress of a transactional id's latest transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Phase {
    /// The current epoch has had no transaction.
    Empty,
    Ongoing,
    /// The outcome is final, but some participants may lack their marker.
    Decided(Decision),
    Completed(Decision),
}

/// The partitions of a transaction, each with its number of data losses at the time it was added.
pub(crate) type Participants = BTreeMap<PartitionId, u64>;

/// What an `EndTxn` asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct End {
    pub producer: Producer,
    pub decision: Decision,
}

/// The transaction version of an `EndTxn`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// The producer keeps its epoch.
    One,
    /// The producer gets the next epoch, or the random producer id `spare_id` if its epochs are used up.
    Two { spare_id: i64 },
}

/// The whole state of a transactional id, stored as one record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    pub producer: Producer,
    /// The previous identity of the same producer instance. The instance may not have learned the current one, because
    /// a response was lost or its transaction was aborted by force, and may use this one to ask for it.
    pub previous: Option<Producer>,
    pub timeout_ms: u32,
    /// The number of the latest transaction. The first is 1.
    pub number: TransactionNumber,
    pub phase: Phase,
    /// Empty unless the transaction is ongoing or decided.
    pub participants: Participants,
    /// When the latest transaction began, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// When the producer last called `InitProducerId` or began a transaction.
    pub used_ms: u64,
    /// The first user who initialized the id, whose limits it counts against.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The last `EndTxn`, until a transaction begins or another instance takes over. Its sender may repeat it, or ask
    /// for the current identity, although the epoch has risen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<End>,
}

impl Record {
    /// Returns the record of a new transactional id. The epoch must start at 0: Flink finds the transactions that an
    /// earlier run left behind by initializing ids until one returns epoch 0, which shows that it was unused.
    pub(super) fn new(producer_id: i64, timeout_ms: u32, now_ms: u64) -> Self {
        Record {
            producer: Producer { id: producer_id, epoch: 0 },
            previous: None,
            timeout_ms,
            number: TransactionNumber(0),
            phase: Phase::Empty,
            participants: Participants::new(),
            started_ms: 0,
            owner: None,
            ended: None,
            used_ms: now_ms,
        }
    }

    /// Decides `InitProducerId`. `claimed` is the caller's identity so far, or `None` for a new instance. `spare_id`
    /// replaces a producer id whose epochs are used up.
    ///
    /// If the result is [`Phase::Decided`], a transaction had to be aborted first, and the caller must ask again.
    pub(super) fn init(
        &self,
        claimed: Option<Producer>,
        timeout_ms: u32,
        spare_id: i64,
        now_ms: u64,
    ) -> Result<Record, TransactionError> {
        // Accept the identity that sent the last `EndTxn`, even if that request has raised the epoch. A Java producer
        // that has just learned of transaction version 2 calls `InitProducerId` with it, which Flink's recovering
        // producer always does. Keep `ended` in that case, because Flink repeats its commit if it fails again.
        let ended = self.ended.filter(|end| Some(end.producer) == claimed);
        let is_behind = ended.is_some_and(|end| end.producer != self.producer);
        let is_retry = is_behind || claimed.is_some() && claimed == self.previous;
        if !is_retry && claimed.is_some_and(|claimed| claimed != self.producer) {
            return Err(TransactionError::Fenced);
        }

        match self.phase {
            Phase::Ongoing => Ok(Record { previous: claimed, ..self.abort_by_force() }),
            Phase::Decided(_) => Err(TransactionError::Concurrent),
            Phase::Empty | Phase::Completed(_) => {
                let producer = if is_retry { usable(self.producer, spare_id) } else { self.successor(spare_id) };
                Ok(Record {
                    producer,
                    previous: claimed,
                    ended,
                    timeout_ms,
                    phase: Phase::Empty,
                    used_ms: now_ms,
                    ..self.clone()
                })
            }
        }
    }

    /// Adds participants, and begins a transaction if none is ongoing. Returns `None` if nothing changes.
    pub(super) fn add(
        &self,
        producer: Producer,
        added: &Participants,
        now_ms: u64,
    ) -> Result<Option<Record>, TransactionError> {
        self.check(producer)?;
        match self.phase {
            Phase::Decided(_) => Err(TransactionError::Concurrent),
            Phase::Ongoing if added.keys().all(|id| self.participants.contains_key(id)) => Ok(None),
            Phase::Ongoing => {
                // A participant that is added again keeps its first count of losses. A newer count would hide a loss
                // that happened during the transaction.
                let participants =
                    added.iter().chain(&self.participants).map(|(id, losses)| (*id, *losses)).collect_ordered();
                Ok(Some(Record { participants, owner: self.owner.clone(), ..*self }))
            }
            Phase::Empty | Phase::Completed(_) => Ok(Some(Record {
                previous: None,
                ended: None,
                number: TransactionNumber(self.number.0 + 1),
                phase: Phase::Ongoing,
                participants: added.clone(),
                started_ms: now_ms,
                used_ms: now_ms,
                owner: self.owner.clone(),
                ..*self
            })),
        }
    }

    /// Decides `EndTxn`. Returns `None` if it repeats the last decision.
    pub(super) fn end(&self, end: End, version: Version) -> Result<Option<Record>, TransactionError> {
        let End { producer, decision } = end;
        // Recognize a repetition of the last `EndTxn` after the epoch has risen. Its transaction version may differ:
        // Flink repeats in version 1 a commit that it has made in version 2.
        if let Some(last) = self.ended.filter(|last| last.producer == producer && producer != self.producer) {
            return if last.decision == decision { Ok(None) } else { Err(TransactionError::InvalidState) };
        }

        let ended =
            |producer, phase| Some(Record { producer, phase, previous: None, ended: Some(end), ..self.clone() });
        // The producer aborts a transaction that was already aborted by force. That abort raised the epoch only to stop
        // a producer that did not know of it, so the producer may now continue. In version 1 it gets its old epoch
        // back, because the response cannot carry a new one and the client might never ask for it.
        if decision == Decision::Abort && self.previous == Some(producer) {
            match (self.phase, version) {
                (Phase::Decided(_), _) => return Err(TransactionError::Concurrent),
                (Phase::Completed(_), Version::One) => return Ok(ended(producer, self.phase)),
                (Phase::Completed(_), Version::Two { spare_id }) => {
                    return Ok(ended(usable(self.producer, spare_id), self.phase));
                }
                // The producer has asked for the new epoch since, so this request was delayed.
                (Phase::Empty | Phase::Ongoing, _) => {}
            }
        }

        self.check(producer)?;
        let Version::Two { spare_id } = version else {
            return match self.phase {
                Phase::Ongoing => Ok(ended(producer, Phase::Decided(decision))),
                Phase::Decided(made) | Phase::Completed(made) if made == decision => Ok(None),
                _ => Err(TransactionError::InvalidState),
            };
        };

        let successor = self.successor(spare_id);
        match (self.phase, decision) {
            (Phase::Ongoing, _) => Ok(ended(successor, Phase::Decided(decision))),
            (Phase::Decided(_), _) => Err(TransactionError::Concurrent),
            (_, Decision::Abort) if injected_bugs::is_on(Bug::EmptyAbortKeepsEpoch) => Ok(None),
            // No transaction is ongoing, but the epoch must still rise. An abort may have overtaken the transaction's
            // first write, which would join the next transaction if the epoch stayed. A commit here repeats one that
            // was made in version 1. In both cases the client restarts its sequence numbers, which needs a new epoch.
            (_, Decision::Abort) | (Phase::Completed(Decision::Commit), _) => Ok(ended(successor, self.phase)),
            _ => Err(TransactionError::InvalidState),
        }
    }

    /// Aborts the ongoing transaction without the producer's knowledge. The epoch rises, or else the producer's further
    /// writes would form a new transaction, and it would commit only that part.
    #[must_use]
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn abort_by_force(&self) -> Record {
        assert_eq!(self.phase, Phase::Ongoing, "only an ongoing transaction can be aborted");
        let producer = Producer { epoch: self.producer.epoch + 1, ..self.producer };
        Record { producer, previous: Some(self.producer), phase: Phase::Decided(Decision::Abort), ..self.clone() }
    }

    /// Returns the marker that the participants need, if the transaction is decided.
    pub(super) fn marker(&self) -> Option<Marker> {
        let Phase::Decided(decision) = self.phase else { return None };
        Some(Marker { producer: self.writer(), number: self.number, decision })
    }

    /// Returns the identity that the participants know. It differs from `producer` only while markers must end the
    /// last transaction of a producer id whose epochs are used up.
    pub fn writer(&self) -> Producer {
        match (self.phase, self.ended) {
            (Phase::Decided(_), Some(End { producer, .. })) if producer.id != self.producer.id => {
                Producer { epoch: producer.epoch + 1, ..producer }
            }
            _ => self.producer,
        }
    }

    /// Returns the record after all markers are committed.
    #[must_use]
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn complete(&self) -> Record {
        let marker = self.marker().expect("only a decided transaction has markers");
        Record {
            phase: Phase::Completed(marker.decision),
            participants: Participants::new(),
            owner: self.owner.clone(),
            ..*self
        }
    }

    /// Returns the transaction to which the producer's writes to a partition belong.
    pub(super) fn verify(&self, producer: Producer, partition: PartitionId) -> Result<TransactionNumber, VerifyError> {
        self.check(producer)?;
        let is_added = self.phase == Phase::Ongoing && self.participants.contains_key(&partition);
        if is_added { Ok(self.number) } else { Err(VerifyError::NotInTransaction) }
    }

    /// Returns true if no transaction is ongoing or waits for its markers.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Empty | Phase::Completed(_))
    }

    /// Returns true if one step of the diagram above leads from this record to `next`.
    pub(super) fn may_become(&self, next: &Record) -> bool {
        let is_same_producer = next.producer == self.producer;
        let is_next_epoch = next.producer == Producer { epoch: self.producer.epoch.saturating_add(1), ..self.producer };
        let is_successor = next.producer == self.successor(next.producer.id);
        let begins = self.is_idle() && next.phase == Phase::Ongoing;
        let is_legal = match (self.phase, next.phase) {
            (Phase::Empty | Phase::Completed(_), Phase::Empty) => is_same_producer || is_successor,
            (Phase::Empty | Phase::Completed(_), Phase::Ongoing) => is_same_producer,
            // A participant that was dropped would get no marker, and one with a newer count would hide a loss.
            (Phase::Ongoing, Phase::Ongoing) => {
                is_same_producer
                    && self.participants.iter().all(|(id, losses)| next.participants.get(id) == Some(losses))
            }
            (Phase::Ongoing, Phase::Decided(decision)) => {
                let is_ended = next.ended == Some(End { producer: self.producer, decision });
                (is_same_producer || is_next_epoch && decision == Decision::Abort || is_successor && is_ended)
                    && next.participants == self.participants
            }
            (Phase::Decided(made), Phase::Completed(decision)) => is_same_producer && decision == made,
            (Phase::Completed(made), Phase::Completed(decision)) => {
                let is_given_back = made == Decision::Abort && self.previous == Some(next.producer);
                decision == made && (is_given_back || next.ended.is_some() && (is_same_producer || is_successor))
            }
            _ => false,
        };
        is_legal && next.number.0 == self.number.0 + u64::from(begins)
    }

    /// Returns the identity that follows the current one.
    fn successor(&self, spare_id: i64) -> Producer {
        usable(Producer { epoch: self.producer.epoch.saturating_add(1), ..self.producer }, spare_id)
    }

    fn check(&self, producer: Producer) -> Result<(), TransactionError> {
        if producer.id != self.producer.id {
            return Err(TransactionError::UnknownProducer);
        }
        let is_current = producer.epoch == self.producer.epoch && producer.epoch <= EPOCH_MAX;
        if is_current { Ok(()) } else { Err(TransactionError::Fenced) }
    }
}

/// Returns `producer`, or the first epoch of `spare_id` if its epoch is the one that is reserved for markers.
fn usable(producer: Producer, spare_id: i64) -> Producer {
    if producer.epoch > EPOCH_MAX { Producer { id: spare_id, epoch: 0 } } else { producer }
}
