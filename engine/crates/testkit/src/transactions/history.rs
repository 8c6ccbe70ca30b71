//! What the transactional clients have observed. Partitions, transactions and writes are identified by their index.

use std::ops::Range;

use crate::history::{Nanos, numbered};

/// The input of [`crate::checker::transactions`].
#[derive(Debug, Clone, Default)]
pub struct History {
    pub partitions: Vec<Partition>,
    /// In the order in which they began.
    pub transactions: Vec<Transaction>,
    pub writes: Vec<Write>,
    /// The last reads cover every partition from its log start offset to its end.
    pub reads: Vec<Read>,
    pub offset_reads: Vec<OffsetRead>,
    pub rejections: Vec<Rejection>,
    /// The partition and the offset of each `OFFSET_OUT_OF_RANGE` for an offset that the log had already reached.
    pub out_of_range: Vec<(usize, u64)>,
}

/// A partition, and its state after the clients have stopped.
#[derive(Debug, Clone, Default)]
pub struct Partition {
    /// The name in the text protocol, such as `orders/1`.
    pub name: String,
    pub is_compacted: bool,
    /// Retention may delete its oldest records.
    pub has_retention: bool,
    pub log_start_offset: u64,
    pub last_stable_offset: u64,
    pub high_watermark: u64,
    /// The offsets that are reported lost. The clients do not fill this in.
    pub lost: Vec<Range<u64>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    Abort,
    Commit,
}

/// A transaction, or a batch outside of one. Its producer asks for a commit only after all writes are acknowledged.
#[derive(Debug, Clone, Default)]
pub struct Transaction {
    /// True for a batch without a transaction. Sending it asks for its commit, and the acknowledgement confirms that.
    pub is_plain: bool,
    /// The group to which it writes its own index as the offset.
    pub group: Option<usize>,
    /// When the producer first asked for a commit, if ever.
    pub commit_sent_at: Option<Nanos>,
    /// The definite answers to `EndTxn`, and when they arrived.
    pub answers: Vec<(Nanos, Decision)>,
}

/// One record, however often it was sent.
#[derive(Debug, Clone, Copy)]
pub struct Write {
    pub transaction: usize,
    pub partition: usize,
    pub key: u32,
    pub is_tombstone: bool,
    /// The acknowledged offset.
    pub offset: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Kafka,
    Text,
    /// A delivery to a share group, or a dead letter.
    Share,
}

/// One answered read of committed records.
#[derive(Debug, Clone)]
pub struct Read {
    pub partition: usize,
    /// The id of the node that has answered, or 0 for a share group's delivery.
    pub node: u64,
    pub protocol: Protocol,
    pub sent_at: Nanos,
    pub completed_at: Nanos,
    /// From the requested offset to the one at which the consumer continues.
    pub offsets: Range<u64>,
    /// The offset of each record, and its write. That is `None` if no producer can have sent those bytes.
    pub records: Vec<(u64, Option<usize>)>,
    /// The last stable offset, if the answer reveals it.
    pub last_stable_offset: Option<u64>,
}

/// One answered `OffsetFetch` that requires stable offsets.
#[derive(Debug, Clone, Copy)]
pub struct OffsetRead {
    pub group: usize,
    pub sent_at: Nanos,
    pub completed_at: Nanos,
    /// The transaction that wrote the offset, or `None` if the group has none.
    pub transaction: Option<usize>,
}

/// A fatal error for which the producer gave no reason: it was neither fenced nor too slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rejection {
    pub api: &'static str,
    pub code: i16,
    /// The partition, if the request was a `Produce`.
    pub partition: Option<usize>,
}

impl History {
    /// Returns the number of transactions that are confirmed to have had this outcome, not counting plain batches.
    pub fn confirmed(&self, decision: Decision) -> usize {
        let is_confirmed = |it: &&Transaction| !it.is_plain && it.answers.iter().any(|(_, made)| *made == decision);
        self.transactions.iter().filter(is_confirmed).count()
    }

    /// Returns the number of acknowledged records in a partition.
    pub fn acked(&self, partition: usize) -> usize {
        self.writes.iter().filter(|write| write.partition == partition && write.offset.is_some()).count()
    }

    /// Returns the offset after the last acknowledged record of a partition.
    pub fn acked_end(&self, partition: usize) -> u64 {
        let acked = self.writes.iter().filter(|write| write.partition == partition).filter_map(|write| write.offset);
        acked.max().map_or(0, |offset| offset + 1)
    }

    /// Returns the number of committed records that compaction had removed by the last read of their offset.
    pub fn compacted_away(&self) -> usize {
        let is_removed = |write: &&Write| {
            let Some(offset) = write.offset.filter(|_| self.partitions[write.partition].is_compacted) else {
                return false;
            };
            let covers = |read: &&Read| {
                read.partition == write.partition && read.protocol == Protocol::Kafka && read.offsets.contains(&offset)
            };
            self.transactions[write.transaction].answers.iter().any(|(_, made)| *made == Decision::Commit)
                && self.reads.iter().rfind(covers).is_some_and(|read| read.records.iter().all(|(at, _)| *at != offset))
        };
        self.writes.iter().filter(is_removed).count()
    }

    /// Returns one line for each entry, with its index, to investigate a violation.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        let written = numbered(&self.partitions).chain(numbered(&self.transactions)).chain(numbered(&self.writes));
        written.chain(numbered(&self.reads)).chain(numbered(&self.offset_reads))
    }

    /// Describes how much has happened, which shows whether a passed check means anything.
    pub fn summary(&self) -> String {
        format!(
            "{} of {} transactions committed, {} aborted, {} reads, {} records compacted away",
            self.confirmed(Decision::Commit),
            self.transactions.iter().filter(|transaction| !transaction.is_plain).count(),
            self.confirmed(Decision::Abort),
            self.reads.len(),
            self.compacted_away(),
        )
    }
}
