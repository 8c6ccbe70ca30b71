//! The summary of a segment: what a new leader, a search by timestamp and a `read_committed` consumer would otherwise
//! learn by reading all of it.
//!
//! Every replica derives the summary from the headers of the batches that it writes or scans, and stores it with the
//! footer. Nothing is lost without one, because callers then read the records.
//!
//! *Invariant:* a summary describes all records below [`Summary::end`]. It stops growing at a batch that it missed.

mod encoding;
mod transactions;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use walrus_common::records::RecordFormat;
use walrus_common::records::kafka::{self, BATCHES_IN_FLIGHT_MAX, MARKER_RECORD_BYTES, ProducerSequence};

pub use self::transactions::{EndedTransaction, TransactionIndex};
use crate::format::{BATCH_HEADER_BYTES, BatchHeader};
use crate::{Segment, StoreError, recovery};

/// Size at which a time block ends. A search reads about this much.
const BLOCK_BYTES: u64 = if cfg!(feature = "sim") { 256 } else { 256 << 10 };
/// Number of producer batches that a summary may list without a share of the budget.
const FREE_BATCHES: usize = 64;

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
    pub stamp: ProducerSequence,
}

/// The timestamps, idempotent producers and transactions of a segment's first records.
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
        if self.pruned_below > self.end {
            self.drop_producers();
        }
        self.transactions.take_if(|index| {
            index.cut(count);
            index.is_empty()
        });
    }

    fn drop_producers(&mut self) {
        (self.producers, self.pruned_below) = (Vec::new(), u64::MAX);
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
            let later = later.entry(batch.stamp.producer_id).or_default();
            *later += 1;
            *later <= BATCHES_IN_FLIGHT_MAX
        });
        self.producers.reverse();
        self.producers.extend(rest);
    }
}

/// Limits the producer batches in all summaries of a store, because clients choose how many producers there are.
#[derive(Debug, Clone)]
pub(crate) struct Budget {
    free_batches: Arc<AtomicUsize>,
}

impl Budget {
    pub(crate) fn new(bytes: usize) -> Self {
        Budget { free_batches: Arc::new(AtomicUsize::new(bytes / size_of::<ProducerBatch>())) }
    }
}

/// Builds the summary of a segment from its batches.
#[derive(Debug)]
pub(crate) struct Summarizer {
    summary: Summary,
    /// Size of the batches in the last time block.
    block_bytes: u64,
    budget: Budget,
    /// Number of producer batches taken from the budget.
    reserved: usize,
}

impl Summarizer {
    pub(crate) fn new(budget: &Budget) -> Self {
        Summarizer { summary: Summary::default(), block_bytes: 0, budget: budget.clone(), reserved: 0 }
    }

    /// Adds the encoded batches that `pieces` form together. Ignores a batch that is not the next one.
    pub(crate) fn add<'a>(&mut self, pieces: impl IntoIterator<Item = &'a [u8]>) {
        let mut input = Pieces { rest: pieces.into_iter(), piece: &[], piece_start: 0 };
        let mut start = 0;
        while let Some(Ok(batch)) = input.read::<BATCH_HEADER_BYTES>(start).map(|bytes| BatchHeader::decode(&bytes)) {
            if batch.base_index == self.summary.end {
                let records = start + batch.records().start..start + batch.records().end;
                let max_ms = match batch.form {
                    RecordFormat::Plain => batch.timestamp_ms as i64,
                    RecordFormat::Kafka => self.add_record_batches(&mut input, records),
                };
                self.add_to_block(&batch, max_ms);
            }
            start += batch.total_bytes() as usize;
        }
    }

    /// Adds the Kafka record batches in a byte range. Returns an upper bound of their timestamps.
    fn add_record_batches<'a>(
        &mut self,
        input: &mut Pieces<'a, impl Iterator<Item = &'a [u8]>>,
        mut bytes: Range<usize>,
    ) -> i64 {
        let (mut index, mut max_ms) = (self.summary.end, i64::MIN);
        while bytes.len() >= kafka::HEADER_BYTES
            && let Some(head) = input.read(bytes.start).and_then(|head| kafka::Header::decode(&head))
        {
            max_ms = max_ms.max(head.times.latest_ms().unwrap_or(i64::MAX));
            if let Some(stamp) = head.stamp {
                self.add_producer_batch(ProducerBatch { index, stamp });
            }
            if head.is_transactional() {
                let is_marker = head.is_control() && head.total_bytes >= kafka::HEADER_BYTES + MARKER_RECORD_BYTES;
                let record = is_marker.then(|| input.read(bytes.start + kafka::HEADER_BYTES)).flatten();
                let record: [u8; MARKER_RECORD_BYTES] = record.unwrap_or_default();
                self.summary.transactions.get_or_insert_default().add(index, &head, &record);
            }
            index += head.span();
            bytes.start += head.total_bytes;
        }
        max_ms
    }

    fn add_to_block(&mut self, batch: &BatchHeader, max_ms: i64) {
        match self.summary.blocks.last_mut() {
            Some(block) if self.block_bytes < BLOCK_BYTES => block.max_ms = block.max_ms.max(max_ms),
            _ => {
                self.summary.blocks.push(TimeBlock { index: batch.base_index, max_ms });
                self.block_bytes = 0;
            }
        }
        self.block_bytes += batch.total_bytes();
        self.summary.end += u64::from(batch.count);
    }

    fn add_producer_batch(&mut self, batch: ProducerBatch) {
        let len = self.summary.producers.len();
        if len >= FREE_BATCHES + self.reserved {
            // The newest quarter stays as it is, because a recovery may still truncate it.
            self.summary.prune(len - len / 4);
            // Leaving the list half empty keeps the cost per batch constant.
            if !self.reserve(2 * self.summary.producers.len()) {
                self.summary.drop_producers();
                self.release();
            }
        }
        if self.summary.pruned_below != u64::MAX {
            self.summary.producers.push(batch);
        }
    }

    /// Makes room for `batches` in total. Returns false if the budget does not allow that.
    fn reserve(&mut self, batches: usize) -> bool {
        let more = batches.saturating_sub(FREE_BATCHES + self.reserved);
        let take = |free: usize| free.checked_sub(more);
        if self.budget.free_batches.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_err() {
            return false;
        }
        self.reserved += more;
        self.summary.producers.reserve_exact(FREE_BATCHES + self.reserved - self.summary.producers.len());
        true
    }

    fn release(&mut self) {
        self.budget.free_batches.fetch_add(std::mem::take(&mut self.reserved), Ordering::Relaxed);
    }

    /// Returns the summary of at most the first `count` records.
    pub(crate) fn summary(&self, count: u64) -> Summary {
        let mut summary = self.summary.clone();
        summary.cut(count);
        summary
    }
}

impl Drop for Summarizer {
    fn drop(&mut self) {
        self.release();
    }
}

/// Reads forward through bytes that are not contiguous in memory.
struct Pieces<'a, I> {
    rest: I,
    piece: &'a [u8],
    /// Position of `piece` among all bytes.
    piece_start: usize,
}

impl<'a, I: Iterator<Item = &'a [u8]>> Pieces<'a, I> {
    /// Returns the bytes at `position`, which must not precede the end of the previous read.
    fn read<const N: usize>(&mut self, position: usize) -> Option<[u8; N]> {
        let (mut out, mut filled) = ([0; N], 0);
        while filled < N {
            let available = self.piece.get(position + filled - self.piece_start..).unwrap_or_default();
            let length = available.len().min(N - filled);
            out[filled..filled + length].copy_from_slice(&available[..length]);
            filled += length;
            if length == 0 {
                self.piece_start += self.piece.len();
                self.piece = self.rest.next()?;
            }
        }
        Some(out)
    }
}

impl Segment {
    /// Returns the summary of the committed records. It describes fewer or none of them if this replica is incomplete
    /// or corrupt, or if its footer was written without a summary. Blocks to read the footer, or to
    /// scan a sealed file that has none.
    pub fn summary(&self) -> Result<Summary, StoreError> {
        let (inner, count) = (self.inner(), self.acknowledged_end());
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
