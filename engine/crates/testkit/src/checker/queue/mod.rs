//! Checks the history of a share group against the guarantees in `docs/correctness.md`.
//!
//! | Check | Guarantee |
//! |---|---|
//! | A record that is readable after the start offset has passed it was accepted, or has a dead letter | Q1 |
//! | A dead letter is a complete copy of a record that was rejected or has reached the delivery limit | Q1 |
//! | A record is not acquired while another lock on it must still hold | Q2 |
//! | A record is not acquired after a confirmed accept | Q3 |
//! | A record's delivery counts rise, and stay within the limit | Q4 |
//! | Every acquired offset has a committed record, which is the one that consumers see there | T2, C3 |
//! | The start offsets reach the ends of the partitions | Q6 |
//! | Without lost responses, a member has received each delivery that was counted; see [`check_counts`] | Q7 |
//! | A member gets only the errors that faults explain | protocol |
//!
//! Q1 relies on the reads of ordinary consumers, whose own checker requires every acknowledged record in them. It
//! therefore excuses only what retention, compaction or a reported loss may have removed before its delivery.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::history::Nanos;
use crate::queue::{Acknowledgement, Action, DELIVERY_LIMIT, DeadLetter, Delivery, History, Outcome, Place};
use crate::transactions::{self, Protocol, Read};

/// The part of its duration for which a lock certainly holds, despite clock drift.
const LOCK_PERCENT: Nanos = 97;

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    Lost(Place),
    IncompleteDeadLetter { index: usize },
    DeadWithoutCause(Place),
    LockedTwice(Place),
    AcquiredAfterAccept(Place),
    CountRepeated { place: Place, counts: [i16; 2] },
    CountOutOfRange { place: Place, count: i16 },
    NeverReceived { place: Place, count: i16 },
    WrongRecord(super::transactions::Violation),
    Stuck(Place),
    Error { api: &'static str, code: i16 },
}

impl Violation {
    /// Returns the record if the violation is a redelivery, which a power failure may cause in a page-cache topic.
    pub fn redelivered(&self) -> Option<Place> {
        match self {
            Violation::LockedTwice(place)
            | Violation::AcquiredAfterAccept(place)
            | Violation::CountRepeated { place, .. } => Some(*place),
            _ => None,
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::Lost(place) => write!(f, "Q1: {place:?} is finished without an accept or a dead letter"),
            Violation::IncompleteDeadLetter { index } => write!(f, "Q1: dead letter {index} is incomplete"),
            Violation::DeadWithoutCause(place) => {
                write!(f, "Q1: {place:?} has a dead letter, but was neither rejected nor exhausted")
            }
            Violation::LockedTwice(place) => write!(f, "Q2: {place:?} was acquired while it was locked"),
            Violation::AcquiredAfterAccept(place) => write!(f, "Q3: {place:?} was acquired after its accept"),
            Violation::CountRepeated { place, counts } => write!(f, "Q4: {place:?} had the delivery counts {counts:?}"),
            Violation::CountOutOfRange { place, count } => write!(f, "Q4: {place:?} had the delivery count {count}"),
            Violation::NeverReceived { place, count } => {
                write!(f, "Q7: delivery {count} of {place:?} was counted, but no member received it")
            }
            Violation::WrongRecord(violation) => write!(f, "a delivery or a dead letter violates {violation}"),
            Violation::Stuck(place) => write!(f, "Q6: the share group is stuck at {place:?}"),
            Violation::Error { api, code } => write!(f, "a share group's member got the error {code} for {api}"),
        }
    }
}

/// What has happened to one record.
#[derive(Default)]
struct Events {
    deliveries: Vec<Delivery>,
    acknowledgements: Vec<Acknowledgement>,
    /// The delivery counts in its complete dead letters.
    dead_letters: Vec<i16>,
}

/// Returns all violations. `log` is the history of the producers and of the ordinary consumers.
pub fn check(history: &History, log: &transactions::History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut records = BTreeMap::<Place, Events>::new();
    for delivery in &history.deliveries {
        records.entry(delivery.place).or_default().deliveries.push(*delivery);
    }
    for acknowledgement in &history.acknowledgements {
        records.entry(acknowledgement.place).or_default().acknowledgements.push(*acknowledgement);
    }
    for (index, letter) in history.dead_letters.iter().enumerate() {
        match letter.filter(|letter| is_complete(letter, log)) {
            Some(letter) => records.entry(letter.place).or_default().dead_letters.push(letter.count),
            None => violations.push(Violation::IncompleteDeadLetter { index }),
        }
    }
    let is_lost = |place: &Place| !records.get(place).is_some_and(Events::may_be_finished);
    violations.extend(passed(history, log).into_iter().filter(is_lost).map(Violation::Lost));
    for (place, events) in &records {
        events.check(*place, history, &mut violations);
    }
    violations.extend(check_contents(history, log).into_iter().map(Violation::WrongRecord));
    violations.extend(history.unfinished().map(Violation::Stuck));
    violations.extend(history.errors.iter().map(|&(api, code)| Violation::Error { api, code }));
    violations.dedup();
    violations
}

/// Returns true if the letter names its write, or has the key of a tombstone that may be stored at its place.
fn is_complete(letter: &DeadLetter, log: &transactions::History) -> bool {
    let is_original = |write: &transactions::Write| {
        write.is_tombstone
            && letter.tombstone_key == Some(write.key)
            && write.partition == letter.place.partition
            && write.offset.is_none_or(|offset| offset == letter.place.offset)
    };
    letter.write.is_some() || log.writes.iter().any(is_original)
}

/// Returns the deliveries that were counted but not received. Only a history without faults of nodes and connections
/// must have none, because a lost response counts too.
pub fn check_counts(history: &History) -> Vec<Violation> {
    let received: BTreeSet<_> = history.deliveries.iter().map(|it| (it.place, it.count)).collect();
    let dead = history.dead_letters.iter().flatten().map(|it| (it.place, it.count));
    let counted: BTreeSet<_> = received.iter().map(|&(place, count)| (place, count - 1)).chain(dead).collect();
    let missing = counted.difference(&received).filter(|(_, count)| *count > 0);
    missing.map(|&(place, count)| Violation::NeverReceived { place, count }).collect()
}

/// Returns the records that were still readable after the start offset had passed them. Only the leader's reads count,
/// which are the Kafka reads with a last stable offset. Another node may not know yet that a record was removed.
fn passed(history: &History, log: &transactions::History) -> BTreeSet<Place> {
    let mut places = BTreeSet::new();
    for read in log.reads.iter().filter(|read| read.protocol == Protocol::Kafka && read.last_stable_offset.is_some()) {
        let start = history.start_offset(read.partition, read.sent_at);
        // The coordinator may learn of a new log start offset before the leader does.
        let kept = log.partitions[read.partition].log_start_offset..start;
        let before = read.records.iter().filter(|(offset, _)| kept.contains(offset));
        places.extend(before.map(|&(offset, _)| Place { partition: read.partition, offset }));
    }
    places
}

/// Treats each delivery and each dead letter as a `read_committed` read of one offset, and returns the violations that
/// this adds to those of `log`.
fn check_contents(history: &History, log: &transactions::History) -> Vec<super::transactions::Violation> {
    let read = |Place { partition, offset }, write, completed_at| Read {
        partition,
        node: 0,
        protocol: Protocol::Share,
        sent_at: 0,
        completed_at,
        offsets: offset..offset + 1,
        records: vec![(offset, write)],
        last_stable_offset: None,
    };
    let mut extended = log.clone();
    extended.reads.extend(history.deliveries.iter().map(|it| read(it.place, it.write, it.completed_at)));
    let letters = history.dead_letters.iter().flatten().filter(|letter| letter.write.is_some());
    extended.reads.extend(letters.map(|letter| read(letter.place, letter.write, Nanos::MAX)));
    let mut violations = super::transactions::check(&extended);
    if !violations.is_empty() {
        let known = super::transactions::check(log);
        violations.retain(|violation| !known.contains(violation));
    }
    violations
}

impl Events {
    /// Returns the acknowledgements of this type that may have taken effect.
    fn possible(&self, action: Action) -> impl Iterator<Item = &Acknowledgement> {
        self.acknowledgements.iter().filter(move |it| it.action == action && it.outcome != Outcome::Refused)
    }

    fn may_be_finished(&self) -> bool {
        self.possible(Action::Accept).next().is_some() || !self.dead_letters.is_empty()
    }

    fn check(&self, place: Place, history: &History, violations: &mut Vec<Violation>) {
        let may_be_rejected = self.possible(Action::Reject).next().is_some();
        if !may_be_rejected && self.dead_letters.iter().any(|count| *count != DELIVERY_LIMIT) {
            violations.push(Violation::DeadWithoutCause(place));
        }
        for (index, delivery) in self.deliveries.iter().enumerate() {
            let count = delivery.count;
            if !(1..=DELIVERY_LIMIT).contains(&count) {
                violations.push(Violation::CountOutOfRange { place, count });
            }
            if self.acknowledgements.iter().any(|it| it.is_accepted_before(delivery.sent_at)) {
                violations.push(Violation::AcquiredAfterAccept(place));
            }
            for earlier in &self.deliveries[..index] {
                // Concurrent responses may arrive in either order.
                if earlier.count == count || earlier.count > count && earlier.completed_at < delivery.sent_at {
                    violations.push(Violation::CountRepeated { place, counts: [earlier.count, count] });
                } else if earlier.count < count && self.is_held(earlier, delivery.completed_at, history) {
                    violations.push(Violation::LockedTwice(place));
                }
            }
        }
    }

    /// Returns true if nothing can have made the record of `delivery` available again by `time`. Even a release from
    /// before the delivery can have, because a delayed copy of it applies to the member's next lock.
    fn is_held(&self, delivery: &Delivery, time: Nanos, history: &History) -> bool {
        time < delivery.sent_at + history.lock_duration.as_nanos() as Nanos * LOCK_PERCENT / 100
            && time < history.sessions[delivery.session]
            && !self.possible(Action::Release).any(|it| it.member == delivery.member && it.sent_at <= time)
    }
}
