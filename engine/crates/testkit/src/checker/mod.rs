//! Checks a topic's client history and final contents against the guarantees in `docs/correctness.md`.
//!
//! | Check | Guarantee |
//! |---|---|
//! | Every acknowledged record is in the log, at the acknowledged offset | S1 |
//! | Offsets are dense, and each holds the same record on every node | S2, S5 |
//! | A record is stored at most once per send, and never if it was rejected | protocol |
//! | Each connection's records stay in order; a record follows all that were acknowledged before it was sent | order |
//! | A record that was read never changes, and later reads on any node see at least as much | S6 |
//! | A cursor skips nothing, gets `EMPTY` only at the end, and never passes the high watermark | S10 |
//! | No offset is assigned to two records | decision 005 |
//! | Every missing offset is reported lost, and no stored record is | S11 |

pub mod queue;
pub mod transactions;

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::ops::Range;

use crate::history::{Delivery, FetchResult, FinalState, History, Id, Nanos, Outcome, Read, Sent};

/// The full contents of a topic, read from offset 0 through one node.
#[derive(Debug, Clone, Default)]
pub struct Log {
    pub node: u64,
    pub records: Vec<Read>,
    /// Offset ranges without records, in ascending order.
    pub gaps: Vec<Range<u64>>,
}

impl Log {
    /// Returns the number of records before `offset`.
    fn index_at(&self, offset: u64) -> usize {
        let missing: u64 = self.gaps.iter().map(|gap| offset.clamp(gap.start, gap.end) - gap.start).sum();
        (offset - missing) as usize
    }

    /// Returns the offset of the record at `index`.
    fn offset_of(&self, index: usize) -> u64 {
        let past =
            |offset: u64, gap: &Range<u64>| if gap.start <= offset { offset + gap.end - gap.start } else { offset };
        self.gaps.iter().fold(index as u64, past)
    }

    fn get(&self, offset: u64) -> Option<Read> {
        let index = self.index_at(offset);
        self.records.get(index).copied().filter(|_| self.offset_of(index) == offset)
    }
}

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    Lost { id: Id },
    WrongOffset { id: Id, acknowledged: u64, found: u64 },
    Disagree { offset: u64, one: u64, other: u64 },
    NeverSent { offset: u64, read: Read },
    Twice { id: Id, offsets: [u64; 2] },
    RejectedButStored { id: Id, offset: u64 },
    OutOfOrder { earlier: Id, later: Id },
    BeforeItsCause { id: Id, offset: u64, acked_before: Id },
    Gap { node: u64, from: u64, first: u64 },
    Changed { node: u64, offset: u64, then: Read, now: Read },
    Vanished { node: u64, offset: u64, then: Read },
    Stale { node: u64, from: u64, known: u64 },
    Skipped { group: String, from: u64, to: u64, id: Id },
    Withheld { group: String, from: u64, known: u64 },
    NotLost { id: Id, offset: u64 },
    Reused { offset: u64, one: Id, other: Id },
    PastTheEnd { group: String, position: u64, end: u64 },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::Lost { id } => write!(f, "acknowledged and lost: {id:?}"),
            Violation::WrongOffset { id, acknowledged, found } => {
                write!(f, "{id:?} was acknowledged at offset {acknowledged} but is stored at {found}")
            }
            Violation::Disagree { offset, one, other } => {
                write!(f, "nodes {one} and {other} have different records at offset {offset}")
            }
            Violation::NeverSent { offset, read } => {
                write!(f, "offset {offset} holds a record that was never sent: {read:?}")
            }
            Violation::Twice { id, offsets } => write!(f, "{id:?} was sent once but is stored at offsets {offsets:?}"),
            Violation::RejectedButStored { id, offset } => {
                write!(f, "{id:?} was rejected but is stored at offset {offset}")
            }
            Violation::OutOfOrder { earlier, later } => {
                write!(f, "{later:?} is stored before {earlier:?}, which was sent first on the same connection")
            }
            Violation::BeforeItsCause { id, offset, acked_before } => {
                write!(
                    f,
                    "{id:?} was sent after {acked_before:?} was acknowledged, but is stored before it at {offset}"
                )
            }
            Violation::Gap { node, from, first } => {
                write!(f, "node {node} was asked for offset {from} and answered from {first} on")
            }
            Violation::Changed { node, offset, then, now } => {
                write!(f, "node {node} showed {then:?} at offset {offset}, where {now:?} is now")
            }
            Violation::Vanished { node, offset, then } => {
                write!(f, "node {node} showed {then:?} at offset {offset}, beyond the final end of the log")
            }
            Violation::Stale { node, from, known } => {
                write!(f, "node {node} returned nothing at offset {from} although all below {known} was committed")
            }
            Violation::Skipped { group, from, to, id } => {
                write!(f, "group {group} was at offset {from} and skipped to {id:?} at offset {to}")
            }
            Violation::Withheld { group, from, known } => {
                write!(f, "group {group} got EMPTY at offset {from} although all below {known} was committed")
            }
            Violation::NotLost { id, offset } => {
                write!(f, "{id:?} is stored at offset {offset}, which is reported lost")
            }
            Violation::Reused { offset, one, other } => {
                write!(f, "offset {offset} was acknowledged for {one:?} and for {other:?}")
            }
            Violation::PastTheEnd { group, position, end } => {
                write!(f, "group {group} is at offset {position}, beyond the high watermark {end}")
            }
        }
    }
}

/// Returns all violations. `logs` must have been read after the last request completed.
pub fn check(history: &History, logs: &[Log]) -> Vec<Violation> {
    let Some(longest) = logs.iter().max_by_key(|log| log.records.len()) else { return Vec::new() };
    let mut checker = Checker {
        log: longest,
        lost: &history.final_state.lost,
        sent: history.sent.iter().map(|sent| (sent.id, sent)).collect(),
        at: HashMap::new(),
        violations: Vec::new(),
    };
    checker.nodes_agree(longest.node, logs);
    checker.every_record_was_sent_once();
    checker.outcomes_hold(&history.sent);
    checker.connections_keep_their_order();
    checker.acknowledged_comes_before_what_is_sent_later();
    checker.what_was_seen_stays(history);
    let known = checker.known_ends(history);
    checker.later_readers_see_as_much(history, &known);
    checker.cursors_skip_nothing(&history.deliveries, &known);
    checker.cursors_stay_within_the_log(&history.final_state);
    checker.violations
}

/// Maps a producer and connection to the offset of each stored record, by sequence number.
type ConnectionOffsets = HashMap<(u32, u32), BTreeMap<u64, u64>>;

struct Checker<'a> {
    log: &'a Log,
    /// Offset ranges that were reported lost.
    lost: &'a [Range<u64>],
    sent: HashMap<Id, &'a Sent>,
    /// The offset of each stored record.
    at: HashMap<Id, u64>,
    violations: Vec<Violation>,
}

impl Checker<'_> {
    fn nodes_agree(&mut self, one: u64, logs: &[Log]) {
        for other in logs {
            let pairs = other.records.iter().zip(&self.log.records).enumerate();
            let mut differs = pairs.filter(|(index, (theirs, ours))| {
                theirs != ours || other.offset_of(*index) != self.log.offset_of(*index)
            });
            if let Some((index, _)) = differs.next() {
                let offset = self.log.offset_of(index);
                self.violations.push(Violation::Disagree { offset, one, other: other.node });
            }
            for gap in &other.gaps {
                if !self.is_reported(gap) {
                    self.violations.push(Violation::Gap { node: other.node, from: gap.start, first: gap.end });
                }
            }
        }
    }

    /// Returns true if every offset in `gap` was reported lost.
    fn is_reported(&self, gap: &Range<u64>) -> bool {
        let reported = |offset| self.lost.iter().find(|lost| lost.contains(&offset)).map(|lost| lost.end);
        let mut offset = gap.start;
        while offset < gap.end {
            let Some(end) = reported(offset) else { return false };
            offset = end;
        }
        true
    }

    fn every_record_was_sent_once(&mut self) {
        for (index, &read) in self.log.records.iter().enumerate() {
            let offset = self.log.offset_of(index);
            let Some(id) = read.filter(|id| self.sent.contains_key(id)) else {
                self.violations.push(Violation::NeverSent { offset, read });
                continue;
            };
            if self.lost.iter().any(|lost| lost.contains(&offset)) {
                self.violations.push(Violation::NotLost { id, offset });
            }
            if let Some(first) = self.at.insert(id, offset) {
                self.violations.push(Violation::Twice { id, offsets: [first, offset] });
            }
        }
    }

    /// Returns true if a reported loss can explain a missing record. Records of one connection keep their order, so the
    /// loss must be between the record's surviving neighbors.
    fn may_be_lost(&self, sent: &Sent, connection_offsets: &ConnectionOffsets) -> bool {
        let Some(connection_offsets) = connection_offsets.get(&(sent.id.producer, sent.connection)) else {
            return !self.lost.is_empty();
        };
        let before = connection_offsets.range(..sent.id.sequence).next_back().map_or(0, |(_, offset)| offset + 1);
        let after = connection_offsets.range(sent.id.sequence..).next().map_or(u64::MAX, |(_, offset)| *offset);
        self.lost.iter().any(|lost| lost.start < after && before < lost.end)
    }

    /// Returns the offsets of each connection's records.
    fn connection_offsets(&self) -> ConnectionOffsets {
        let mut connection_offsets = ConnectionOffsets::new();
        for (id, offset) in &self.at {
            let connection = self.sent[id].connection;
            connection_offsets.entry((id.producer, connection)).or_default().insert(id.sequence, *offset);
        }
        connection_offsets
    }

    fn outcomes_hold(&mut self, sent: &[Sent]) {
        let mut given: HashMap<u64, Id> = HashMap::new();
        let connection_offsets =
            if self.lost.is_empty() { ConnectionOffsets::new() } else { self.connection_offsets() };
        for one in sent {
            let Sent { id, outcome, .. } = one;
            let id = *id;
            if let Outcome::Acked(Some(offset)) = *outcome
                && let Some(one) = given.insert(offset, id)
            {
                self.violations.push(Violation::Reused { offset, one, other: id });
            }
            match (*outcome, self.at.get(&id).copied()) {
                (Outcome::Acked(Some(offset)), None) if self.is_reported(&(offset..offset + 1)) => {}
                (Outcome::Acked(None), None) if self.may_be_lost(one, &connection_offsets) => {}
                (Outcome::Acked(_), None) => self.violations.push(Violation::Lost { id }),
                (Outcome::Acked(Some(acknowledged)), Some(found)) if acknowledged != found => {
                    self.violations.push(Violation::WrongOffset { id, acknowledged, found });
                }
                (Outcome::Rejected, Some(offset)) => self.violations.push(Violation::RejectedButStored { id, offset }),
                _ => {}
            }
        }
    }

    fn connections_keep_their_order(&mut self) {
        let mut last: HashMap<(u32, u32), Id> = HashMap::new();
        for sent in self.log.records.iter().flatten().filter_map(|id| self.sent.get(id)) {
            let before = last.insert((sent.id.producer, sent.connection), sent.id);
            if let Some(before) = before.filter(|before| before.sequence > sent.id.sequence) {
                self.violations.push(Violation::OutOfOrder { earlier: sent.id, later: before });
            }
        }
    }

    fn acknowledged_comes_before_what_is_sent_later(&mut self) {
        // Scan backwards, tracking the earliest acknowledgement among all records at higher offsets.
        let mut earliest: Option<(Nanos, Id)> = None;
        for (index, read) in self.log.records.iter().enumerate().rev() {
            let Some(sent) = read.and_then(|id| self.sent.get(&id)) else { continue };
            let (id, offset) = (sent.id, self.log.offset_of(index));
            if let Some((_, acked_before)) = earliest.filter(|(completed_at, _)| *completed_at < sent.sent_at) {
                self.violations.push(Violation::BeforeItsCause { id, offset, acked_before });
            }
            let acked = matches!(sent.outcome, Outcome::Acked(_));
            if acked && earliest.is_none_or(|(completed_at, _)| sent.completed_at < completed_at) {
                earliest = Some((sent.completed_at, id));
            }
        }
    }

    fn what_was_seen_stays(&mut self, history: &History) {
        for fetch in &history.fetches {
            let FetchResult::Records { first, records } = &fetch.answer else { continue };
            let explained = *first >= fetch.from && self.is_reported(&(fetch.from..*first));
            if !explained && !records.is_empty() {
                self.violations.push(Violation::Gap { node: fetch.node, from: fetch.from, first: *first });
            }
            for (offset, &then) in (*first..).zip(records) {
                match self.log.get(offset) {
                    None if self.is_reported(&(offset..offset + 1)) => {}
                    None => self.violations.push(Violation::Vanished { node: fetch.node, offset, then }),
                    Some(now) if now != then => {
                        self.violations.push(Violation::Changed { node: fetch.node, offset, then, now });
                    }
                    Some(_) => {}
                }
            }
        }
    }

    fn later_readers_see_as_much(&mut self, history: &History, known: &[(Nanos, u64)]) {
        for fetch in &history.fetches {
            let nothing = match &fetch.answer {
                FetchResult::Records { records, .. } => records.is_empty(),
                FetchResult::OutOfRange => true,
            };
            let known_end = known_at(known, fetch.sent_at);
            if nothing && self.log.index_at(fetch.from) < self.log.index_at(known_end) {
                self.violations.push(Violation::Stale { node: fetch.node, from: fetch.from, known: known_end });
            }
        }
    }

    /// Returns, sorted by time, the highest offset below which some client knew all records to be committed.
    fn known_ends(&self, history: &History) -> Vec<(Nanos, u64)> {
        let acked = history.sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Acked(_)));
        let acked = acked.filter_map(|sent| Some((sent.completed_at, self.at.get(&sent.id)? + 1)));
        let seen = history.fetches.iter().filter_map(|fetch| match &fetch.answer {
            FetchResult::Records { first, records } => Some((fetch.completed_at, first + records.len() as u64)),
            FetchResult::OutOfRange => None,
        });
        let mut ends: Vec<(Nanos, u64)> = acked.chain(seen).collect();
        ends.sort_unstable();
        let mut highest = 0;
        for (_, end) in &mut ends {
            highest = highest.max(*end);
            *end = highest;
        }
        ends
    }

    fn cursors_skip_nothing(&mut self, groups: &BTreeMap<String, Vec<Delivery>>, known: &[(Nanos, u64)]) {
        for (group, deliveries) in groups {
            // `next` is the number of records consumed. Each lost reply may have moved the cursor one record further.
            let (mut next, mut unknown) = (0, 0);
            for delivery in deliveries {
                match delivery {
                    Delivery::Nothing { sent_at } => {
                        let known = known_at(known, *sent_at);
                        if self.log.index_at(known) > next + unknown {
                            let (group, from) = (group.clone(), self.log.offset_of(next));
                            self.violations.push(Violation::Withheld { group, from, known });
                        }
                    }
                    Delivery::Unknown => unknown += 1,
                    Delivery::Record(read) => match read.and_then(|id| Some((id, *self.at.get(&id)?))) {
                        // The record may have been delivered and then lost.
                        None if !self.lost.is_empty() => {}
                        None => {
                            let offset = self.log.offset_of(next);
                            self.violations.push(Violation::Vanished { node: 0, offset, then: *read });
                        }
                        Some((id, to)) if self.log.index_at(to) > next + unknown => {
                            let (group, from) = (group.clone(), self.log.offset_of(next));
                            self.violations.push(Violation::Skipped { group, from, to, id });
                            next = self.log.index_at(to) + 1;
                        }
                        Some((_, offset)) => {
                            let index = self.log.index_at(offset);
                            unknown -= index.saturating_sub(next);
                            next = next.max(index + 1);
                        }
                    },
                }
            }
        }
    }

    fn cursors_stay_within_the_log(&mut self, final_state: &FinalState) {
        for (group, position) in &final_state.cursors {
            if *position > final_state.next_offset {
                let (group, end) = (group.clone(), final_state.next_offset);
                self.violations.push(Violation::PastTheEnd { group, position: *position, end });
            }
        }
    }
}

/// Returns the highest committed offset that a client knew of before `time`.
fn known_at(known: &[(Nanos, u64)], time: Nanos) -> u64 {
    let before = known.partition_point(|(since, _)| *since < time);
    before.checked_sub(1).map_or(0, |index| known[index].1)
}

#[cfg(test)]
mod tests;
