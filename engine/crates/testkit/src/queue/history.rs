//! What the members of a share group have observed. Partitions and writes are indexes into the producers' history.

use std::time::Duration;

use crate::history::{Nanos, numbered};

/// The input of [`crate::checker::queue`].
#[derive(Debug, Clone, Default)]
pub struct History {
    pub lock_duration: Duration,
    /// In the order of their arrival.
    pub deliveries: Vec<Delivery>,
    pub acknowledgements: Vec<Acknowledgement>,
    /// For each share session, the last time at which it was certainly open.
    pub sessions: Vec<Nanos>,
    pub start_offsets: Vec<StartOffset>,
    /// The high watermark of each partition after the producers have stopped.
    pub ends: Vec<u64>,
    /// The final contents of the dead-letter topic. `None` is a record that lacks one of Kafka's headers.
    pub dead_letters: Vec<Option<DeadLetter>>,
    /// The API and the code of each error that no fault explains.
    pub errors: Vec<(&'static str, i16)>,
}

/// Where a record is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub partition: usize,
    pub offset: u64,
}

/// One offset that a `ShareFetch` has acquired.
#[derive(Debug, Clone, Copy)]
pub struct Delivery {
    pub place: Place,
    /// `None` if the response has a marker at that offset, or nothing, or bytes that no producer can have sent.
    pub write: Option<usize>,
    pub count: i16,
    pub member: u64,
    /// An index into [`History::sessions`].
    pub session: usize,
    pub sent_at: Nanos,
    pub completed_at: Nanos,
}

/// An acknowledgement type, with its number in the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Accept = 1,
    Release = 2,
    Reject = 3,
}

/// The acknowledgement of one offset that the member has received.
#[derive(Debug, Clone, Copy)]
pub struct Acknowledgement {
    pub place: Place,
    pub action: Action,
    pub member: u64,
    pub sent_at: Nanos,
    pub outcome: Outcome,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    ConfirmedAt(Nanos),
    /// `INVALID_RECORD_STATE`, which promises that nothing has changed.
    Refused,
    Unknown,
}

/// The coordinator's statement that every record of a partition before `place` is finished.
#[derive(Debug, Clone, Copy)]
pub struct StartOffset {
    pub place: Place,
    pub completed_at: Nanos,
}

#[derive(Debug, Clone, Copy)]
pub struct DeadLetter {
    /// The place of the original, according to the headers.
    pub place: Place,
    /// `None` unless the key, the value and the producer's headers are those of a write.
    pub write: Option<usize>,
    /// The key of a letter without a value, if the nodes copy no headers. Only a header names a tombstone's write.
    pub tombstone_key: Option<u32>,
    pub count: i16,
}

impl Acknowledgement {
    /// Returns true for an accept that was confirmed before `time`.
    pub fn is_accepted_before(&self, time: Nanos) -> bool {
        self.action == Action::Accept && matches!(self.outcome, Outcome::ConfirmedAt(at) if at < time)
    }
}

impl History {
    /// Returns the number of confirmed accepts.
    pub fn accepted(&self) -> usize {
        self.acknowledgements.iter().filter(|it| it.is_accepted_before(Nanos::MAX)).count()
    }

    /// Returns the last start offset that was reported for a partition before `time`.
    pub fn start_offset(&self, partition: usize, time: Nanos) -> u64 {
        let last = self.start_offsets.iter().rfind(|it| it.place.partition == partition && it.completed_at < time);
        last.map_or(0, |it| it.place.offset)
    }

    /// Returns the start offsets that have not reached [`History::ends`].
    pub fn unfinished(&self) -> impl Iterator<Item = Place> {
        let start = |partition| Place { partition, offset: self.start_offset(partition, Nanos::MAX) };
        (0..self.ends.len()).map(start).filter(|start| start.offset < self.ends[start.partition])
    }

    /// Returns one line for each entry, with its index, to investigate a violation.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        let work = numbered(&self.deliveries).chain(numbered(&self.acknowledgements));
        work.chain(numbered(&self.start_offsets)).chain(numbered(&self.dead_letters))
    }

    /// Describes how much has happened, which shows whether a passed check means anything.
    pub fn summary(&self) -> String {
        format!(
            "{} deliveries, {} of them repeated, {} accepted, {} dead letters",
            self.deliveries.len(),
            self.deliveries.iter().filter(|delivery| delivery.count > 1).count(),
            self.accepted(),
            self.dead_letters.len(),
        )
    }
}
