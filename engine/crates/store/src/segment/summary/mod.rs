//! The summary of a segment: what a new leader, a search by timestamp and a `read_committed` consumer would otherwise
//! learn by reading all of it.
//!
//! Every replica derives the summary from the headers of the batches that it writes or scans, and stores it with the
//! footer. Nothing is lost without one, because callers then read the records.
//!
//! *Invariant:* a summary describes all records below [`Summary::end`]. It stops growing at a batch that it missed.

mod encoding;
mod summarizer;
mod transactions;

use std::collections::BTreeMap;
use std::ops::Range;

use walrus_common::counts::Holes;
use walrus_common::records::kafka::{BATCHES_IN_FLIGHT_MAX, ProducerSequence};

pub(crate) use self::summarizer::{Budget, Summarizer};
pub use self::transactions::{EndedTransaction, TransactionIndex};
use crate::{Segment, StoreError, recovery};

/// Consecutive batches, up to the next block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TimeBlock {
    /// Index of the first record.
    index: u64,
    /// No record has a later timestamp. Producers choose the timestamps, so blocks are in no particular order.
    max_ms: i64,
}

/// A batch of an idempotent producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerBatch {
    /// Index of the first record.
    pub index: u64,
    pub sequence: ProducerSequence,
}

/// The timestamps, idempotent producers, transactions and holes of a segment's first records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary {
    end: u64,
    blocks: Vec<TimeBlock>,
    /// In log order.
    producers: Vec<ProducerBatch>,
    /// `producers` omits batches that a later one below this index supersedes, so it cannot be cut before the index.
    /// `u64::MAX` if the list was dropped.
    pruned_below: u64,
    /// `None` if it would be empty.
    transactions: Option<Box<TransactionIndex>>,
    /// By index.
    holes: Holes,
}

impl Summary {
    /// Returns the index after the last record that the summary describes.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Returns consecutive ranges of record indices, each with an upper bound of its timestamps.
    pub fn time_blocks(&self) -> impl Iterator<Item = (Range<u64>, i64)> {
        let ends = self.blocks.iter().skip(1).map(|block| block.index).chain([self.end]);
        self.blocks.iter().zip(ends).map(|(block, end)| (block.index..end, block.max_ms))
    }

    /// Returns, in log order, at least the last [`BATCHES_IN_FLIGHT_MAX`] batches of each idempotent producer. Returns
    /// `None` if the summary does not know them.
    pub fn producer_batches(&self) -> Option<&[ProducerBatch]> {
        (self.pruned_below <= self.end).then_some(&self.producers)
    }

    /// Returns the transaction index.
    pub fn transactions(&self) -> &TransactionIndex {
        self.transactions.as_deref().unwrap_or(TransactionIndex::EMPTY)
    }

    /// Like [`Summary::transactions`], but takes the index out of the summary.
    pub fn into_transactions(self) -> TransactionIndex {
        *self.transactions.unwrap_or_default()
    }

    /// Forgets the records from index `count` on, which is a batch boundary. The last block keeps its bound.
    pub fn cut(&mut self, count: u64) {
        self.end = self.end.min(count);
        self.blocks.truncate(self.blocks.partition_point(|block| block.index < count));
        self.producers.truncate(self.producers.partition_point(|batch| batch.index < count));
        self.holes.keep(0..count);
        if self.pruned_below > self.end {
            self.drop_producers();
        }
        if let Some(index) = &mut self.transactions {
            index.cut(count);
            if index.is_empty() {
                self.transactions = None;
            }
        }
    }

    fn drop_producers(&mut self) {
        self.producers = Vec::new();
        self.pruned_below = u64::MAX;
    }

    /// Returns the summary without any superseded producer batch.
    pub(crate) fn pruned(mut self) -> Self {
        self.prune(self.producers.len());
        self
    }

    /// Removes the superseded batches among the first `len`.
    fn prune(&mut self, len: usize) {
        let rest = self.producers.split_off(len);
        if let Some(last) = self.producers.last() {
            self.pruned_below = self.pruned_below.max(last.index + 1);
        }
        let mut later: BTreeMap<i64, usize> = BTreeMap::new();
        self.producers.reverse();
        self.producers.retain(|batch| {
            let later = later.entry(batch.sequence.producer_id).or_default();
            *later += 1;
            *later <= BATCHES_IN_FLIGHT_MAX
        });
        self.producers.reverse();
        self.producers.extend(rest);
    }
}

impl Segment {
    /// Returns the summary of the committed records. It describes fewer or none of them if this replica is incomplete
    /// or corrupt, or if its footer was written without a summary. Blocks to read the footer, or to
    /// scan a sealed file that has none.
    pub fn summary(&self) -> Result<Summary, StoreError> {
        let inner = self.inner();
        let count = self.acknowledged_end();
        // The footer is written before the summary is dropped from memory, so look at them in the opposite order.
        let in_memory = inner.summarizer.lock().summary(count);
        if in_memory.end == count || self.sealed_count().is_none() {
            return Ok(in_memory);
        }
        let stored = recovery::footer::read_summary(inner)
            .map_err(|error| StoreError::io(format!("reading the summary of segment {}", inner.spec.uid), error))?;
        if let Some(mut stored) = stored {
            stored.cut(count);
            return Ok(stored);
        }
        recovery::load_if_sealed(inner)?;
        Ok(inner.summarizer.lock().summary(count))
    }

    /// Calls `read` with the transaction index of a segment that is not sealed, and the number of committed records
    /// that it describes. It may describe later ones too. Writes wait meanwhile.
    pub fn with_transactions<R>(&self, read: impl FnOnce(&TransactionIndex, u64) -> R) -> R {
        let summarizer = self.inner().summarizer.lock();
        read(summarizer.summary.transactions(), self.committed().min(summarizer.summary.end))
    }

    /// Returns the latest batches of each producer among the first `count` records, and perhaps later ones. Returns
    /// `None` unless they are known without I/O.
    pub fn producer_batches(&self, count: u64) -> Option<Vec<ProducerBatch>> {
        let summarizer = self.inner().summarizer.lock();
        summarizer.summary.producer_batches().filter(|_| summarizer.summary.end >= count).map(<[_]>::to_vec)
    }

    /// Returns the indices below `count` that are known, without I/O, to have no record.
    pub fn holes(&self, count: u64) -> Holes {
        let mut holes = self.inner().summarizer.lock().summary.holes.clone();
        holes.keep(0..count);
        holes
    }

    /// Returns an upper bound of the timestamps of the first `count` records, or `i64::MAX` if none is known without
    /// I/O.
    pub fn max_time_ms(&self, count: u64) -> i64 {
        let summarizer = self.inner().summarizer.lock();
        let summary = &summarizer.summary;
        summary.blocks.iter().map(|block| block.max_ms).max().filter(|_| summary.end >= count).unwrap_or(i64::MAX)
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
