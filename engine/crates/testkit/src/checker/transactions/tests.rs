//! Each test builds a correct history, and then breaks it in one way.

use std::ops::Range;

use super::*;
use crate::transactions::{OffsetRead, Transaction, Write};

const END: u64 = 100;
/// All transactions ask for their commit at this time, and get their answer one step later.
const ASKED: Nanos = 10;

/// How a transaction has ended, as far as its producer knows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Committed,
    Aborted,
    Refused,
    Unknown,
    Plain,
}

fn history(is_compacted: bool) -> History {
    let partition = Partition { is_compacted, last_stable_offset: END, high_watermark: END, ..Partition::default() };
    History { partitions: vec![partition; 2], ..History::default() }
}

impl History {
    /// Adds a transaction of group 0 that has written key 0 at each (partition, offset).
    fn write(&mut self, end: End, places: &[(usize, u64)]) -> &mut Self {
        let answer = match end {
            End::Committed | End::Plain => Some(Decision::Commit),
            End::Aborted | End::Refused => Some(Decision::Abort),
            End::Unknown => None,
        };
        let transaction = self.transactions.len();
        self.transactions.push(Transaction {
            is_plain: end == End::Plain,
            group: Some(0),
            commit_sent_at: (end != End::Aborted).then_some(ASKED),
            answers: answer.map(|made| (ASKED + 1, made)).into_iter().collect(),
        });
        for &(partition, offset) in places {
            self.writes.push(Write { transaction, partition, key: 0, is_tombstone: false, offset: Some(offset) });
        }
        self
    }

    fn delete(&mut self, end: End, offset: u64) -> &mut Self {
        self.write(end, &[(0, offset)]).writes.last_mut().expect("it was just added").is_tombstone = true;
        self
    }

    /// Adds a read of a whole partition that returns these offsets, later than all others.
    fn read(&mut self, partition: usize, offsets: &[u64]) -> &mut Read {
        let write_at = |at: u64| self.writes.iter().position(|it| (it.partition, it.offset) == (partition, Some(at)));
        let (records, sent_at) = (offsets.iter().map(|at| (*at, write_at(*at))).collect(), self.later());
        let (protocol, completed_at, last_stable_offset) = (Protocol::Kafka, sent_at + 1, Some(END));
        self.reads.push(Read {
            partition,
            node: 1,
            protocol,
            sent_at,
            completed_at,
            offsets: 0..END,
            records,
            last_stable_offset,
        });
        self.reads.last_mut().expect("it was just added")
    }

    fn read_offset(&mut self, transaction: Option<usize>) {
        let sent_at = self.later();
        self.offset_reads.push(OffsetRead { group: 0, sent_at, completed_at: sent_at + 1, transaction });
    }

    fn later(&self) -> Nanos {
        2 * ASKED + 2 * (self.reads.len() + self.offset_reads.len()) as Nanos
    }

    fn lose(&mut self, gap: Range<u64>) {
        self.partitions[0].lost.push(gap);
    }
}

fn missing(partition: usize, offset: u64, transaction: usize) -> Violation {
    Violation::Missing { partition, offset, transaction, protocol: Protocol::Kafka }
}

fn record(offset: u64) -> Evidence {
    Evidence::Record { partition: 0, offset, protocol: Protocol::Kafka }
}

#[test]
fn a_transaction_with_an_unknown_outcome_is_visible_everywhere_or_nowhere() {
    let check_with = |first: &[u64], second: &[u64], offset| {
        let mut history = history(false);
        history.write(End::Unknown, &[(0, 1), (1, 2)]).read(0, first);
        history.read(1, second);
        history.read_offset(offset);
        check(&history)
    };
    assert_eq!(check_with(&[1], &[2], Some(0)), []);
    assert_eq!(check_with(&[], &[], None), []);
    assert_eq!(check_with(&[1], &[], Some(0)), [missing(1, 2, 0)]);
    assert_eq!(check_with(&[], &[], Some(0)), [missing(0, 1, 0), missing(1, 2, 0)]);
    assert_eq!(check_with(&[1], &[2], None), [Violation::OffsetMissing { group: 0, found: None, committed: 0 }]);
}

#[test]
fn a_confirmed_commit_is_in_every_read_of_its_offsets() {
    let mut history = history(false);
    history.write(End::Committed, &[(0, 5)]).read(0, &[]).offsets = 0..5;
    history.read(0, &[5]);
    assert_eq!(check(&history), []);
    history.read(0, &[]).protocol = Protocol::Text;
    history.write(End::Committed, &[(1, END)]);
    let in_text = Violation::Missing { partition: 0, offset: 5, transaction: 0, protocol: Protocol::Text };
    assert_eq!(check(&history), [in_text, Violation::BeyondTheEnd { partition: 1, offset: END }]);
}

#[test]
fn aborted_open_and_refused_transactions_are_invisible() {
    let mut history = history(false);
    history.write(End::Aborted, &[(0, 1)]).write(End::Committed, &[(0, 2)]).write(End::Refused, &[(0, 3)]);
    history.write(End::Aborted, &[]).read(0, &[2]);
    assert_eq!(check(&history), []);
    let read = &mut history.reads[0];
    (read.records, read.completed_at) = (vec![(1, Some(0)), (2, Some(1)), (3, Some(2))], ASKED - 1);
    read.last_stable_offset = None;
    history.transactions[2].commit_sent_at = Some(0);
    history.read_offset(Some(3));
    let expected = [
        Violation::Uncommitted { transaction: 0, evidence: record(1) },
        Violation::Uncommitted { transaction: 1, evidence: record(2) },
        Violation::AnswerRevoked { transaction: 2, evidence: record(3) },
        Violation::Uncommitted { transaction: 3, evidence: Evidence::Offset },
    ];
    assert_eq!(check(&history), expected);
}

#[test]
fn the_last_stable_offset_neither_goes_back_nor_gets_stuck() {
    let mut history = history(false);
    history.read(0, &[]);
    let concurrent = history.read(0, &[]);
    (concurrent.sent_at, concurrent.last_stable_offset) = (0, Some(7));
    assert_eq!(check(&history), []);
    history.read(0, &[]).last_stable_offset = Some(8);
    history.partitions[1].last_stable_offset = 9;
    let expected =
        [Violation::StableWentBack { partition: 0, from: END, to: 8 }, Violation::Stuck { partition: 1, at: 9 }];
    assert_eq!(check(&history), expected);
    history.write(End::Plain, &[(0, END - 1)]).reads.iter_mut().for_each(|read| read.offsets = 0..0);
    assert_eq!(check(&history), expected, "the rule also holds without transactions");
}

#[test]
fn the_last_stable_offset_stops_at_an_open_transaction() {
    for (stable, expected) in [(5, vec![]), (6, vec![Violation::StablePassedOpen { partition: 0, offset: 5 }])] {
        let mut history = history(false);
        let read = history.write(End::Committed, &[(0, 5)]).read(0, &[]);
        (read.offsets, read.sent_at, read.completed_at, read.last_stable_offset) = (0..5, 0, ASKED - 1, Some(stable));
        assert_eq!(check(&history), expected);
    }
}

#[test]
fn a_reported_loss_excuses_only_what_it_can_have_caused() {
    let mut history = history(false);
    history.write(End::Committed, &[(0, 1), (0, 11), (0, 21), (1, 1)]).write(End::Plain, &[(0, 2), (0, 12)]);
    history.write(End::Aborted, &[(0, 3)]).lose(10..20);
    let rejection = |partition| Rejection { api: "Produce", code: 45, partition: Some(partition) };
    history.rejections.push(rejection(0));
    history.read(0, &[2, 21]);
    assert_eq!(check(&history), []);
    history.reads.clear();
    history.read(0, &[3]);
    history.read(1, &[]);
    history.rejections.push(rejection(1));
    let aborted = Violation::Uncommitted { transaction: 2, evidence: record(3) };
    let expected = [aborted, missing(0, 2, 1), missing(0, 21, 0), missing(1, 1, 0), Violation::Rejected(rejection(1))];
    assert_eq!(check(&history), expected);
}

#[test]
fn records_keep_their_offsets_and_their_order() {
    let violations_of = |records: &[(u64, Option<usize>)]| {
        let mut history = history(true);
        history.write(End::Committed, &[(0, 1), (0, 2)]).read(0, &[]).records = records.to_vec();
        check(&history)
    };
    let partition = 0;
    assert_eq!(violations_of(&[(2, Some(1))]), []);
    assert!(violations_of(&[(2, Some(1)), (1, Some(0))]).contains(&Violation::OutOfOrder { partition, offset: 1 }));
    assert!(violations_of(&[(1, Some(1))]).contains(&Violation::Reused { partition, offset: 1 }));
    assert!(violations_of(&[(3, Some(1))]).contains(&Violation::Twice { partition, offsets: [2, 3] }));
    assert_eq!(violations_of(&[(2, Some(1)), (3, None)]), [Violation::NeverSent { partition, offset: 3 }]);
}

#[test]
fn only_a_committed_record_of_the_same_key_supersedes_a_value() {
    let violations_after = |end, key, offsets: &[u64], gap: Option<Range<u64>>| {
        let mut history = history(true);
        history.write(End::Plain, &[(0, 1)]).write(end, &[(0, 2)]).writes[1].key = key;
        history.partitions[0].lost.extend(gap);
        history.read(0, offsets);
        check(&history)
    };
    assert_eq!(violations_after(End::Committed, 0, &[2], None), []);
    assert_eq!(violations_after(End::Unknown, 0, &[2], None), []);
    assert_eq!(violations_after(End::Committed, 0, &[1], None), [missing(0, 2, 1)]);
    assert_eq!(violations_after(End::Committed, 1, &[2], None), [missing(0, 1, 0)]);
    assert_eq!(violations_after(End::Aborted, 0, &[], None), [missing(0, 1, 0)]);
    assert_eq!(violations_after(End::Unknown, 0, &[], None), [missing(0, 1, 0)]);
    assert_eq!(violations_after(End::Committed, 0, &[], Some(2..9)), [missing(0, 1, 0)]);
}

#[test]
fn a_tombstone_may_expire_unseen_unless_it_was_aborted() {
    for (end, expected) in [(End::Committed, vec![]), (End::Unknown, vec![]), (End::Aborted, vec![missing(0, 1, 0)])] {
        let mut history = history(true);
        history.write(End::Plain, &[(0, 1)]).delete(end, 2).read(0, &[]);
        assert_eq!(check(&history), expected);
    }
}

#[test]
fn a_deleted_key_never_returns() {
    let mut history = history(true);
    history.write(End::Plain, &[(0, 1)]).delete(End::Committed, 2);
    // A slow consumer may read the value before a pass, and miss the tombstone after it.
    history.read(0, &[1]).offsets = 0..2;
    history.read(0, &[]).offsets = 2..END;
    assert_eq!(check(&history), []);
    history.read(0, &[1]).offsets = 0..2;
    assert_eq!(check(&history), [Violation::Resurrected { partition: 0, offset: 1, tombstone: 2 }]);
}

#[test]
fn only_a_follower_that_still_has_the_tombstone_may_return_a_deleted_value() {
    let check_other_node = |is_leader: bool, offsets: &[u64]| {
        let mut history = history(true);
        history.write(End::Plain, &[(0, 1)]).delete(End::Committed, 2).read(0, &[]);
        let read = history.read(0, offsets);
        (read.node, read.last_stable_offset) = (2, is_leader.then_some(END));
        check(&history)
    };
    let resurrected = [Violation::Resurrected { partition: 0, offset: 1, tombstone: 2 }];
    assert_eq!(check_other_node(false, &[1, 2]), []);
    assert_eq!(check_other_node(false, &[1]), resurrected);
    assert_eq!(check_other_node(true, &[1, 2]), resurrected);
}

#[test]
fn retention_explains_a_repeated_batch_and_an_unseen_successor_only_below_the_log_start_offset() {
    let check_with = |log_start_offset| {
        let mut history = history(true);
        history.partitions[0].log_start_offset = log_start_offset;
        history.write(End::Plain, &[(0, 1)]).write(End::Unknown, &[(0, 2)]).read(0, &[]).offsets = 0..2;
        history.write(End::Plain, &[(1, 2)]).read(1, &[2]).records.push((5, Some(2)));
        history.partitions[1].log_start_offset = log_start_offset;
        check(&history)
    };
    assert_eq!(check_with(3), []);
    assert_eq!(check_with(2), [missing(0, 1, 0), Violation::Twice { partition: 1, offsets: [2, 5] }]);
}
