//! Checks a history of transactions and of compacted partitions against the guarantees in `docs/correctness.md`.
//!
//! A transaction is *known to be committed* once `EndTxn` has said so, or a consumer has seen one of its records or its
//! offset. Atomicity then means that no consumer misses any other part of it.
//!
//! | Check | Guarantee |
//! |---|---|
//! | A read returns every record in its range of a transaction that is ever known to be committed | T1 |
//! | A stable offset is that of the latest transaction that is known to be committed, or of a later one | T1 |
//! | No transaction is known to be committed before its producer has asked for that | T2 |
//! | No transaction is known to be committed if `EndTxn` has definitely said otherwise | T3 |
//! | The last stable offset passes no open transaction, never goes back, and ends at the high watermark | T4 |
//! | An offset is out of range only before the log start offset or past the end, on a follower too | protocol |
//! | A producer gets a fatal error only if it was fenced or has timed out | protocol |
//! | Compaction removes only a tombstone, or a record whose key has a later committed one | C1 |
//! | Once a tombstone is gone, so are the earlier values of its key | C2 |
//! | Each record has one offset and each offset one record; reads are in offset order | C3 |
//!
//! A partition that reports a loss may lack the records in a gap, and transactional ones before it. It may also store a
//! batch again. It must still hide aborted records, and keep the last record of a key that is outside the gaps.
//!
//! Retention may delete a batch before its producer repeats it, and a record before any consumer has seen it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use crate::history::Nanos;
use crate::transactions::{Decision, History, Partition, Protocol, Read, Rejection, Write};

/// A violated guarantee. Partitions, transactions and writes are indexes into the history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    NeverSent { partition: usize, offset: u64 },
    OutOfOrder { partition: usize, offset: u64 },
    Reused { partition: usize, offset: u64 },
    Twice { partition: usize, offsets: [u64; 2] },
    Uncommitted { transaction: usize, evidence: Evidence },
    AnswerRevoked { transaction: usize, evidence: Evidence },
    Missing { partition: usize, offset: u64, transaction: usize, protocol: Protocol },
    BeyondTheEnd { partition: usize, offset: u64 },
    Resurrected { partition: usize, offset: u64, tombstone: u64 },
    OffsetNeverSent { group: usize, offset: usize },
    OffsetMissing { group: usize, found: Option<usize>, committed: usize },
    StableWentBack { partition: usize, from: u64, to: u64 },
    StablePassedOpen { partition: usize, offset: u64 },
    Stuck { partition: usize, at: u64 },
    FalseOutOfRange { partition: usize, offset: u64 },
    Rejected(Rejection),
}

/// What shows that a transaction is committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    Answer,
    Record { partition: usize, offset: u64, protocol: Protocol },
    Offset,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::NeverSent { partition, offset } => {
                write!(f, "C3: offset {offset} of partition {partition} holds a record that was never sent there")
            }
            Violation::OutOfOrder { partition, offset } => {
                write!(f, "C3: a read of partition {partition} returned offset {offset} out of order")
            }
            Violation::Reused { partition, offset } => {
                write!(f, "C3: offset {offset} of partition {partition} has held two different records")
            }
            Violation::Twice { partition, offsets } => {
                write!(f, "C3: one record has the offsets {offsets:?} in partition {partition}")
            }
            Violation::Uncommitted { transaction, evidence } => {
                write!(f, "T2: transaction {transaction} was visible while open or aborted: {evidence:?}")
            }
            Violation::AnswerRevoked { transaction, evidence } => {
                write!(f, "T3: the commit of transaction {transaction} was refused, but took effect: {evidence:?}")
            }
            Violation::Missing { partition, offset, transaction, protocol } => write!(
                f,
                "T1, C1: a {protocol:?} read of partition {partition} lacks offset {offset}, of the committed \
                 transaction {transaction}"
            ),
            Violation::BeyondTheEnd { partition, offset } => {
                write!(f, "T1: partition {partition} ends before the committed offset {offset}")
            }
            Violation::Resurrected { partition, offset, tombstone } => {
                write!(f, "C2: offset {offset} of partition {partition} has outlived its tombstone at {tombstone}")
            }
            Violation::OffsetNeverSent { group, offset } => {
                write!(f, "T1: group {group} has the offset {offset}, which was never sent")
            }
            Violation::OffsetMissing { group, found, committed } => {
                write!(
                    f,
                    "T1: group {group} has the offset of transaction {found:?}, although {committed} is committed"
                )
            }
            Violation::StableWentBack { partition, from, to } => {
                write!(f, "T4: the last stable offset of partition {partition} went back from {from} to {to}")
            }
            Violation::StablePassedOpen { partition, offset } => {
                write!(f, "T4: the last stable offset of partition {partition} passed the open record at {offset}")
            }
            Violation::Stuck { partition, at } => {
                write!(f, "T4: the last stable offset of partition {partition} is stuck at {at}")
            }
            Violation::FalseOutOfRange { partition, offset } => {
                write!(f, "a consumer got OFFSET_OUT_OF_RANGE for offset {offset} of partition {partition}")
            }
            Violation::Rejected(rejection) => write!(f, "a producer got a fatal error without cause: {rejection:?}"),
        }
    }
}

/// Returns all violations, each once.
pub fn check(history: &History) -> Vec<Violation> {
    let mut checker = Checker { history, committed: BTreeMap::new(), violations: Vec::new() };
    checker.find_commits();
    checker.check_commits();
    checker.check_offsets();
    for (index, partition) in history.partitions.iter().enumerate() {
        let reads: Vec<&Read> = history.reads.iter().filter(|read| read.partition == index).collect();
        let stored = checker.place_writes(index, &reads);
        checker.check_reads(index, &reads, &stored);
        checker.check_stable_offset(index, partition, &reads, &stored);
    }
    for rejection in &history.rejections {
        // A loss also takes sequence numbers and markers with it.
        if rejection.partition.is_none_or(|partition| history.partitions[partition].lost.is_empty()) {
            checker.report(Violation::Rejected(*rejection));
        }
    }
    for &(partition, offset) in &history.out_of_range {
        if offset >= history.partitions[partition].log_start_offset {
            checker.report(Violation::FalseOutOfRange { partition, offset });
        }
    }
    checker.violations
}

struct Checker<'a> {
    history: &'a History,
    /// Since when and why each transaction is known to be committed.
    committed: BTreeMap<usize, (Nanos, Evidence)>,
    violations: Vec<Violation>,
}

/// The write at each offset of a partition, as far as an acknowledgement or a read has revealed it.
type Stored = BTreeMap<u64, usize>;

impl Checker<'_> {
    fn report(&mut self, violation: Violation) {
        if !self.violations.contains(&violation) {
            self.violations.push(violation);
        }
    }

    /// Returns the write that a read has returned, unless no producer has sent it to that partition.
    fn sent(&self, read: &Read, write: Option<usize>) -> Option<usize> {
        write.filter(|write| self.history.writes.get(*write).is_some_and(|write| write.partition == read.partition))
    }

    fn learn(&mut self, transaction: usize, at: Nanos, evidence: Evidence) {
        let known = self.committed.entry(transaction).or_insert((at, evidence));
        if at < known.0 {
            *known = (at, evidence);
        }
    }

    fn find_commits(&mut self) {
        let history = self.history;
        for (index, transaction) in history.transactions.iter().enumerate() {
            for (at, _) in transaction.answers.iter().filter(|(_, made)| *made == Decision::Commit) {
                self.learn(index, *at, Evidence::Answer);
            }
        }
        for read in &history.reads {
            let Read { partition, protocol, completed_at, .. } = *read;
            for &(offset, write) in &read.records {
                match self.sent(read, write).map(|write| history.writes[write].transaction) {
                    Some(transaction) => {
                        self.learn(transaction, completed_at, Evidence::Record { partition, offset, protocol });
                    }
                    None => self.report(Violation::NeverSent { partition, offset }),
                }
            }
        }
        for read in &history.offset_reads {
            let Some(offset) = read.transaction else { continue };
            if history.transactions.get(offset).is_some_and(|transaction| transaction.group == Some(read.group)) {
                self.learn(offset, read.completed_at, Evidence::Offset);
            } else {
                self.report(Violation::OffsetNeverSent { group: read.group, offset });
            }
        }
    }

    fn check_commits(&mut self) {
        for (transaction, (known_at, evidence)) in self.committed.clone() {
            if !self.is_commit_sent(transaction, known_at) {
                self.report(Violation::Uncommitted { transaction, evidence });
            } else if self.is_refused(transaction) {
                self.report(Violation::AnswerRevoked { transaction, evidence });
            }
        }
    }

    fn is_commit_sent(&self, transaction: usize, by: Nanos) -> bool {
        self.history.transactions[transaction].commit_sent_at.is_some_and(|sent_at| sent_at <= by)
    }

    fn is_refused(&self, transaction: usize) -> bool {
        self.history.transactions[transaction].answers.iter().any(|(_, made)| *made == Decision::Abort)
    }

    /// The transactions of a group have one transactional id, so they commit in the order in which they began.
    fn check_offsets(&mut self) {
        let history = self.history;
        for &read in &history.offset_reads {
            let is_due = |(transaction, (known_at, _)): &(&usize, &(Nanos, Evidence))| {
                *known_at < read.sent_at && history.transactions[**transaction].group == Some(read.group)
            };
            let latest = self.committed.iter().rfind(is_due).map(|(transaction, _)| *transaction);
            if let Some(committed) = latest.filter(|_| read.transaction < latest) {
                self.report(Violation::OffsetMissing { group: read.group, found: read.transaction, committed });
            }
        }
    }

    fn place_writes(&mut self, partition: usize, reads: &[&Read]) -> Stored {
        let history = self.history;
        let writes = history.writes.iter().enumerate().filter(|(_, write)| write.partition == partition);
        let mut places: Vec<(u64, usize)> = writes.filter_map(|(index, write)| Some((write.offset?, index))).collect();
        for read in reads {
            let mut next = read.offsets.start;
            for &(offset, write) in &read.records {
                if !(next..read.offsets.end).contains(&offset) {
                    self.report(Violation::OutOfOrder { partition, offset });
                }
                next = offset + 1;
                places.extend(self.sent(read, write).map(|write| (offset, write)));
            }
        }
        let (mut stored, mut offsets) = (Stored::new(), BTreeMap::new());
        for (offset, write) in places {
            if *stored.entry(offset).or_insert(write) != write {
                self.report(Violation::Reused { partition, offset });
            }
            let first = *offsets.entry(write).or_insert(offset);
            let state = &history.partitions[partition];
            if first != offset && state.lost.is_empty() && first.min(offset) >= state.log_start_offset {
                self.report(Violation::Twice { partition, offsets: [first, offset] });
            }
        }
        stored
    }

    fn check_reads(&mut self, partition: usize, reads: &[&Read], stored: &Stored) {
        let (history, state) = (self.history, &self.history.partitions[partition]);
        let due: Stored = stored.iter().map(|(at, write)| (*at, *write)).filter(|it| self.is_due(*it)).collect();
        if let Some((&offset, _)) = due.range(state.high_watermark..).next() {
            self.report(Violation::BeyondTheEnd { partition, offset });
        }
        // By offset of a tombstone that is gone, and by node: the first read that lacked it.
        let mut expired = BTreeMap::<(u64, u64), &Read>::new();
        for &read in reads.iter().filter(|read| !read.offsets.is_empty()) {
            let is_absent = |offset: u64| read.records.binary_search_by_key(&offset, |(at, _)| *at).is_err();
            for (&offset, &write) in due.range(read.offsets.clone()).filter(|(offset, _)| is_absent(**offset)) {
                let (write, protocol) = (history.writes[write], read.protocol);
                if write.is_tombstone && protocol == Protocol::Text {
                    continue;
                }
                if write.is_tombstone && state.is_compacted {
                    expired.entry((offset, read.node)).or_insert(read);
                } else if !(state.is_compacted && self.may_be_superseded(read, offset, stored)) {
                    self.report(Violation::Missing { partition, offset, transaction: write.transaction, protocol });
                }
            }
        }
        self.check_deleted_keys(reads, stored, &expired);
    }

    /// Returns true if consumers must see the write at this offset, unless it is compacted away.
    fn is_due(&self, (offset, write): (u64, usize)) -> bool {
        let write = self.history.writes[write];
        let is_plain = self.history.transactions[write.transaction].is_plain;
        let mut lost = self.history.partitions[write.partition].lost.iter();
        self.committed.contains_key(&write.transaction)
            && !lost.any(|gap| offset < gap.end && (gap.start <= offset || !is_plain))
    }

    /// Returns true if a later record of the same key may have been committed by the time of `read`, and is not lost.
    fn may_be_superseded(&self, read: &Read, offset: u64, stored: &Stored) -> bool {
        let (history, key) = (self.history, self.history.writes[stored[&offset]].key);
        // The last value of a key shows in the final reads, unless retention has deleted it. A tombstone can always
        // come and go unseen.
        let start = history.partitions[read.partition].log_start_offset;
        let may_vanish = |write: &Write| write.is_tombstone || write.offset.unwrap_or(offset + 1) < start;
        let counts = |write: usize| {
            let write = history.writes[write];
            let is_unseen = may_vanish(&write) && !self.is_refused(write.transaction);
            (write.partition, write.key) == (read.partition, key)
                && self.is_commit_sent(write.transaction, read.completed_at)
                && (self.committed.contains_key(&write.transaction) || is_unseen)
        };
        let is_lost = |offset: u64| history.partitions[read.partition].lost.iter().any(|gap| gap.contains(&offset));
        let mut unacknowledged = history.writes.iter().enumerate().filter(|(_, it)| it.offset.is_none());
        stored.range(offset + 1..).any(|(at, write)| counts(*write) && !is_lost(*at))
            || unacknowledged.any(|(index, write)| may_vanish(write) && counts(index))
    }

    /// Checks that once a node has dropped a tombstone, neither it nor the leader returns a value that it deleted.
    ///
    /// A follower that has not applied the last pass yet correctly returns both the value and its tombstone. Text reads
    /// do not count, because any node may have served them.
    fn check_deleted_keys(&mut self, reads: &[&Read], stored: &Stored, expired: &BTreeMap<(u64, u64), &Read>) {
        let history = self.history;
        for (&(tombstone, node), &lacking) in expired {
            let (partition, key) = (lacking.partition, history.writes[stored[&tombstone]].key);
            let later = reads.iter().filter(|read| {
                // Only a read that must come from the leader records the last stable offset.
                read.protocol == Protocol::Kafka
                    && (read.node == node || read.last_stable_offset.is_some())
                    && (read.sent_at > lacking.completed_at || std::ptr::eq(**read, lacking))
            });
            let mut earlier = later.flat_map(|read| read.records.iter().take_while(|(at, _)| *at < tombstone));
            let is_value = |write: usize| history.writes.get(write).is_some_and(|it| it.key == key && !it.is_tombstone);
            // A tombstone may also have given way to a later record, and then so must the value.
            if let Some(&(offset, _)) = earlier.find(|(_, write)| write.is_some_and(is_value)) {
                self.report(Violation::Resurrected { partition, offset, tombstone });
            }
        }
    }

    fn check_stable_offset(&mut self, partition: usize, state: &Partition, reads: &[&Read], stored: &Stored) {
        if state.last_stable_offset < state.high_watermark {
            self.report(Violation::Stuck { partition, at: state.last_stable_offset });
        }
        if !state.lost.is_empty() {
            return;
        }
        let mut reached: Vec<(Nanos, u64)> =
            reads.iter().filter_map(|read| Some((read.completed_at, read.last_stable_offset?))).collect();
        reached.sort_unstable();
        for at in 1..reached.len() {
            reached[at].1 = reached[at].1.max(reached[at - 1].1);
        }
        let reached_before = |time: Nanos| Some(reached[..reached.partition_point(|(at, _)| *at < time)].last()?.1);
        for (&offset, &write) in stored {
            // A transaction that commits was certainly open until its producer asked for that.
            let transaction = self.history.writes[write].transaction;
            let open_until = self.history.transactions[transaction].commit_sent_at;
            if self.committed.contains_key(&transaction) && open_until.and_then(reached_before) > Some(offset) {
                self.report(Violation::StablePassedOpen { partition, offset });
            }
        }
        for read in reads {
            if let (Some(from), Some(to)) = (reached_before(read.sent_at), read.last_stable_offset)
                && to < from
            {
                self.report(Violation::StableWentBack { partition, from, to });
            }
        }
    }
}
