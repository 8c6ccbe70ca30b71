//! The durable state of a transactional id, and every decision about it, as pure functions.
//!
//! ```text
//!            add               end, timeout, init            all markers are committed
//! Empty ───────────▶ Ongoing ─────────────────────▶ Decided ───────────────────────────▶ Completed
//!   ▲                   ▲                      add                                         │
//!   └───────────────────┴──────────────────── init ────────────────────────────────────────┘
//! ```
//! *Invariant:* a decided record changes only by being completed, so all markers of a transaction are the same.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use walrus_common::types::PartitionId;

use super::TransactionError;
use crate::log::transactions::{Decision, Marker, Producer, TransactionNumber, VerifyError};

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
pub type Participants = BTreeMap<PartitionId, u64>;

/// The whole state of a transactional id, stored as one record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    pub producer: Producer,
    /// The earlier identity of the same instance, which has not learned the current one and may ask for it.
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
    /// The first user who initialized the id, whose limits it counts against. Needs `Level::OWNERS`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

impl Record {
    /// Returns the record of a new transactional id. Flink finds its leftovers by counting on the epoch being 0.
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
        let is_retry = claimed.is_some() && claimed == self.previous;
        if !is_retry && claimed.is_some_and(|claimed| claimed != self.producer) {
            return Err(TransactionError::Fenced);
        }
        match self.phase {
            Phase::Ongoing => Ok(Record { previous: claimed, ..self.abort_by_force() }),
            Phase::Decided(_) => Err(TransactionError::Concurrent),
            Phase::Empty | Phase::Completed(_) => {
                let epoch = self.producer.epoch.saturating_add(i16::from(!is_retry));
                let producer = if epoch > EPOCH_MAX {
                    Producer { id: spare_id, epoch: 0 }
                } else {
                    Producer { id: self.producer.id, epoch }
                };
                let (previous, phase) = (claimed, Phase::Empty);
                Ok(Record { producer, previous, timeout_ms, phase, used_ms: now_ms, ..self.clone() })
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
                // A participant keeps its first count of losses.
                let participants = added.iter().chain(&self.participants).map(|(id, losses)| (*id, *losses)).collect();
                Ok(Some(Record { participants, owner: self.owner.clone(), ..*self }))
            }
            Phase::Empty | Phase::Completed(_) => Ok(Some(Record {
                previous: None,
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
    pub(super) fn end(&self, producer: Producer, decision: Decision) -> Result<Option<Record>, TransactionError> {
        // A forced abort raises the epoch only because the producer does not know of it. Once the producer has aborted
        // too, it may have its epoch back. The response cannot carry a new one, and a client may not ask for it.
        if decision == Decision::Abort && self.previous == Some(producer) {
            match self.phase {
                Phase::Decided(_) => return Err(TransactionError::Concurrent),
                Phase::Completed(_) => return Ok(Some(Record { producer, previous: None, ..self.clone() })),
                // The producer has asked for the new epoch since, so this request was delayed.
                Phase::Empty | Phase::Ongoing => {}
            }
        }
        self.check(producer)?;
        match self.phase {
            Phase::Ongoing => Ok(Some(Record { phase: Phase::Decided(decision), ..self.clone() })),
            Phase::Decided(made) | Phase::Completed(made) if made == decision => Ok(None),
            _ => Err(TransactionError::InvalidState),
        }
    }

    /// Aborts the ongoing transaction without the producer's knowledge. The epoch rises, or else the producer's further
    /// writes would form a new transaction, and it would commit only that part.
    pub(super) fn abort_by_force(&self) -> Record {
        assert_eq!(self.phase, Phase::Ongoing, "only an ongoing transaction can be aborted");
        let producer = Producer { epoch: self.producer.epoch + 1, ..self.producer };
        Record { producer, previous: Some(self.producer), phase: Phase::Decided(Decision::Abort), ..self.clone() }
    }

    /// Returns the marker that the participants need, if the transaction is decided.
    pub(super) fn marker(&self) -> Option<Marker> {
        let Phase::Decided(decision) = self.phase else { return None };
        Some(Marker { producer: self.producer, number: self.number, decision })
    }

    /// Returns the record after all markers are committed.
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
    pub fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Empty | Phase::Completed(_))
    }

    /// Returns true if one step of the diagram above leads from this record to `next`.
    pub(super) fn may_become(&self, next: &Record) -> bool {
        let is_same_producer = next.producer == self.producer;
        let is_next_epoch = next.producer == Producer { epoch: self.producer.epoch.saturating_add(1), ..self.producer };
        let begins = self.is_idle() && next.phase == Phase::Ongoing;
        let is_legal = match (self.phase, next.phase) {
            (Phase::Empty | Phase::Completed(_), Phase::Empty) => {
                is_same_producer || is_next_epoch || self.producer.epoch >= EPOCH_MAX && next.producer.epoch == 0
            }
            (Phase::Empty | Phase::Completed(_), Phase::Ongoing) => is_same_producer,
            // A participant that was dropped would get no marker, and one with a newer count would hide a loss.
            (Phase::Ongoing, Phase::Ongoing) => {
                is_same_producer
                    && self.participants.iter().all(|(id, losses)| next.participants.get(id) == Some(losses))
            }
            (Phase::Ongoing, Phase::Decided(decision)) => {
                (is_same_producer || is_next_epoch && decision == Decision::Abort)
                    && next.participants == self.participants
            }
            (Phase::Decided(made), Phase::Completed(decision)) => is_same_producer && decision == made,
            (Phase::Completed(Decision::Abort), Phase::Completed(Decision::Abort)) => {
                self.previous == Some(next.producer)
            }
            _ => false,
        };
        is_legal && next.number.0 == self.number.0 + u64::from(begins)
    }

    fn check(&self, producer: Producer) -> Result<(), TransactionError> {
        if producer.id != self.producer.id {
            return Err(TransactionError::UnknownProducer);
        }
        let is_current = producer.epoch == self.producer.epoch && producer.epoch <= EPOCH_MAX;
        if is_current { Ok(()) } else { Err(TransactionError::Fenced) }
    }
}
