//! Each test builds a correct history of one record, and then breaks it in one way.

use std::time::Duration;

use super::*;
use crate::checker::transactions::Violation::{NeverSent, Reused, Uncommitted};
use crate::queue::{DeadLetter, StartOffset};
use crate::transactions::{Partition, Transaction, Write};

const PLACE: Place = Place { partition: 0, offset: 0 };
const LOCK: Nanos = 100;
/// When the start offset is known to have passed the record.
const END: Nanos = 1000;

struct Case {
    queue: History,
    log: transactions::History,
}

impl Case {
    /// Creates a partition with one committed record, which the group has finished without delivering it.
    fn new() -> Self {
        let read = Read {
            partition: 0,
            node: 1,
            protocol: Protocol::Kafka,
            sent_at: END + 1,
            completed_at: END + 2,
            offsets: 0..1,
            records: vec![(0, Some(0))],
            last_stable_offset: Some(1),
        };
        let log = transactions::History {
            partitions: vec![Partition { last_stable_offset: 1, high_watermark: 1, ..Partition::default() }],
            transactions: vec![Transaction { commit_sent_at: Some(0), ..Transaction::default() }],
            writes: vec![Write { transaction: 0, partition: 0, key: 0, is_tombstone: false, offset: Some(0) }],
            reads: vec![read],
            ..transactions::History::default()
        };
        let queue = History {
            lock_duration: Duration::from_nanos(LOCK),
            sessions: vec![END],
            start_offsets: vec![StartOffset { place: Place { offset: 1, ..PLACE }, completed_at: END }],
            ends: vec![1],
            ..History::default()
        };
        Case { queue, log }
    }

    /// Like [`Case::new`], with deliveries at these times and with these counts, and an accept after them.
    fn accepted(deliveries: &[(Nanos, i16)]) -> Self {
        let mut case = Case::new();
        case.queue.deliveries.extend(deliveries.iter().map(|&(sent_at, count)| Delivery {
            place: PLACE,
            write: Some(0),
            count,
            member: 0,
            session: 0,
            sent_at,
            completed_at: sent_at + 2,
        }));
        case.acknowledge(END - 2, Action::Accept, Outcome::ConfirmedAt(END - 1))
    }

    /// Like [`Case::new`], with a dead letter.
    fn dead(write: Option<usize>, count: i16) -> Self {
        let mut case = Case::new();
        case.queue.dead_letters.push(Some(DeadLetter { place: PLACE, write, tombstone_key: None, count }));
        case
    }

    fn acknowledge(mut self, sent_at: Nanos, action: Action, outcome: Outcome) -> Self {
        self.queue.acknowledgements.push(Acknowledgement { place: PLACE, action, member: 0, sent_at, outcome });
        self
    }

    fn check(&self) -> Vec<Violation> {
        check(&self.queue, &self.log)
    }
}

#[test]
fn a_finished_record_needs_an_accept_or_a_dead_letter() {
    let after = |action, outcome| Case::new().acknowledge(5, action, outcome).check();
    assert_eq!(after(Action::Accept, Outcome::Unknown), []);
    assert_eq!(Case::dead(Some(0), DELIVERY_LIMIT).check(), []);
    assert_eq!(Case::new().check(), [Violation::Lost(PLACE)]);
    assert_eq!(after(Action::Accept, Outcome::Refused), [Violation::Lost(PLACE)]);
    assert_eq!(after(Action::Reject, Outcome::ConfirmedAt(6)), [Violation::Lost(PLACE)]);
}

#[test]
fn a_record_that_may_have_been_removed_first_is_not_lost() {
    let mut case = Case::new();
    case.log.reads[0].sent_at = END - 1;
    assert_eq!(case.check(), []);
}

#[test]
fn an_incomplete_dead_letter_does_not_count() {
    let expected = [Violation::IncompleteDeadLetter { index: 0 }, Violation::Lost(PLACE)];
    let mut case = Case::dead(None, DELIVERY_LIMIT);
    assert_eq!(case.check(), expected);
    case.queue.dead_letters[0] = None;
    assert_eq!(case.check(), expected);
}

#[test]
fn a_dead_letter_with_only_a_key_must_be_that_of_a_tombstone() {
    for (is_tombstone, key, is_complete) in [(true, 0, true), (true, 1, false), (false, 0, false)] {
        let mut case = Case::dead(None, DELIVERY_LIMIT);
        case.log.writes[0].is_tombstone = is_tombstone;
        case.queue.dead_letters[0].as_mut().unwrap().tombstone_key = Some(key);
        assert_eq!(case.check().is_empty(), is_complete);
    }
}

#[test]
fn a_dead_letter_must_copy_the_record_that_it_names() {
    let mut case = Case::dead(Some(1), DELIVERY_LIMIT);
    case.log.writes.push(Write { offset: None, ..case.log.writes[0] });
    assert_eq!(case.check(), [Violation::WrongRecord(Reused { partition: 0, offset: 0 })]);
}

#[test]
fn a_dead_letter_below_the_limit_needs_a_reject() {
    assert_eq!(Case::dead(Some(0), 1).acknowledge(5, Action::Reject, Outcome::Unknown).check(), []);
    assert_eq!(Case::dead(Some(0), 1).check(), [Violation::DeadWithoutCause(PLACE)]);
}

#[test]
fn a_lock_holds_until_it_expires_or_is_released_or_its_share_session_ends() {
    let early = || Case::accepted(&[(0, 1), (LOCK / 2, 2)]);
    assert_eq!(early().check(), [Violation::LockedTwice(PLACE)]);
    assert_eq!(Case::accepted(&[(0, 1), (LOCK, 2)]).check(), []);
    assert_eq!(early().acknowledge(5, Action::Release, Outcome::Unknown).check(), []);
    let mut closed = early();
    closed.queue.sessions[0] = 5;
    assert_eq!(closed.check(), []);
}

#[test]
fn a_record_is_not_acquired_after_a_confirmed_accept() {
    let after = |outcome| Case::accepted(&[(0, 1), (LOCK, 2)]).acknowledge(5, Action::Accept, outcome).check();
    assert_eq!(after(Outcome::Unknown), []);
    assert_eq!(after(Outcome::ConfirmedAt(LOCK + 1)), []);
    assert_eq!(after(Outcome::ConfirmedAt(6)), [Violation::AcquiredAfterAccept(PLACE)]);
}

#[test]
fn delivery_counts_rise_and_stay_within_the_limit() {
    assert_eq!(Case::accepted(&[(0, 1), (LOCK, DELIVERY_LIMIT)]).check(), []);
    assert_eq!(Case::accepted(&[(0, 2), (1, 1)]).check(), []);
    for counts in [[1, 1], [2, 1]] {
        let case = Case::accepted(&[(0, counts[0]), (LOCK, counts[1])]);
        assert_eq!(case.check(), [Violation::CountRepeated { place: PLACE, counts }]);
    }
    for count in [0, DELIVERY_LIMIT + 1] {
        assert_eq!(Case::accepted(&[(0, count)]).check(), [Violation::CountOutOfRange { place: PLACE, count }]);
    }
}

#[test]
fn a_record_of_an_open_or_aborted_transaction_is_not_delivered() {
    for commit_sent_at in [Some(50), None] {
        let mut case = Case::accepted(&[(0, 1)]);
        case.log.reads.clear();
        case.log.transactions[0].commit_sent_at = commit_sent_at;
        assert!(matches!(case.check()[..], [Violation::WrongRecord(Uncommitted { .. })]));
    }
}

#[test]
fn a_marker_is_not_delivered() {
    let mut case = Case::accepted(&[(0, 1)]);
    case.queue.deliveries[0].write = None;
    assert_eq!(case.check(), [Violation::WrongRecord(NeverSent { partition: 0, offset: 0 })]);
}

#[test]
fn the_start_offset_must_reach_the_end() {
    let mut case = Case::accepted(&[(0, 1)]);
    case.queue.start_offsets[0].place = PLACE;
    assert_eq!(case.check(), [Violation::Stuck(PLACE)]);
}

#[test]
fn an_unexplained_error_is_a_violation() {
    let mut case = Case::accepted(&[(0, 1)]);
    case.queue.errors.push(("ShareFetch", 123));
    assert_eq!(case.check(), [Violation::Error { api: "ShareFetch", code: 123 }]);
}

#[test]
fn a_count_that_no_member_has_received_is_reported() {
    assert_eq!(check_counts(&Case::accepted(&[(0, 1), (200, 2)]).queue), []);
    let missing = |count| [Violation::NeverReceived { place: PLACE, count }];
    assert_eq!(check_counts(&Case::accepted(&[(0, 1), (200, 3)]).queue), missing(2));
    let mut unseen = Case::new();
    unseen.queue.dead_letters.push(Some(DeadLetter {
        place: PLACE,
        write: Some(0),
        tombstone_key: None,
        count: DELIVERY_LIMIT,
    }));
    assert_eq!(check_counts(&unseen.queue), missing(DELIVERY_LIMIT));
}
