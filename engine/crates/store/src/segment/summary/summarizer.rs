//! Builds a segment's [`Summary`] from the headers of its batches, within a node-wide memory budget.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use walrus_common::records::RecordFormat;
use walrus_common::records::kafka::{self, MARKER_RECORD_BYTES};

use super::{ProducerBatch, Summary, TimeBlock};
use crate::format::{BATCH_HEADER_BYTES, BatchHeader};

/// Size at which a time block ends. A search reads about this much.
const BLOCK_BYTES: u64 = if cfg!(feature = "sim") { 256 } else { 256 << 10 };
/// Number of producer batches that a summary may list without a share of the budget.
const FREE_BATCHES: usize = 64;

/// Limits the producer batches in all summaries of a store, because clients choose how many producers there are.
#[derive(Debug, Clone)]
pub(crate) struct Budget {
    pub(super) free_batches: Arc<AtomicUsize>,
}

impl Budget {
    pub(crate) fn new(bytes: usize) -> Self {
        Budget { free_batches: Arc::new(AtomicUsize::new(bytes / size_of::<ProducerBatch>())) }
    }
}

/// Builds the summary of a segment from its batches.
#[derive(Debug)]
pub(crate) struct Summarizer {
    pub(super) summary: Summary,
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

    /// Continues where an earlier summarizer has stopped, given its whole summary and its
    /// [`Summarizer::block_bytes`].
    pub(crate) fn resume(budget: &Budget, summary: Summary, block_bytes: u64) -> Self {
        let batches = summary.producers.len();
        let mut resumed = Summarizer { summary, block_bytes, budget: budget.clone(), reserved: 0 };
        if !resumed.reserve(batches) {
            resumed.summary.drop_producers();
        }
        resumed
    }

    /// Returns the size of the batches in the last time block.
    pub(crate) fn block_bytes(&self) -> u64 {
        self.block_bytes
    }

    /// Adds the encoded batches that `pieces` form together. Ignores a batch that is not the next one.
    pub(crate) fn add<'a>(&mut self, pieces: impl IntoIterator<Item = &'a [u8]>) {
        let mut input = Pieces { rest: pieces.into_iter(), piece: &[], piece_start: 0 };
        let mut start = 0;
        while let Some(Ok(batch)) = input.read::<BATCH_HEADER_BYTES>(start).map(|bytes| BatchHeader::decode(&bytes)) {
            // A placeholder may stand for an abort. Summarizing past it would let the next commit cover those records.
            if batch.base_index == self.summary.end && !batch.is_placeholder() {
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
        let mut index = self.summary.end;
        let mut max_ms = i64::MIN;
        while bytes.len() >= kafka::HEADER_BYTES
            && let Some(head) = input.read(bytes.start).and_then(|head| kafka::Header::decode(&head))
        {
            max_ms = max_ms.max(head.times.latest_ms().unwrap_or(i64::MAX));
            if let Some(sequence) = head.sequence {
                self.add_producer_batch(ProducerBatch { index, sequence });
            }
            if head.is_transactional() {
                let is_marker = head.is_control() && head.total_bytes >= kafka::HEADER_BYTES + MARKER_RECORD_BYTES;
                let record = is_marker.then(|| input.read(bytes.start + kafka::HEADER_BYTES)).flatten();
                let record: [u8; MARKER_RECORD_BYTES] = record.unwrap_or_default();
                self.summary.transactions.get_or_insert_default().add(index, &head, &record);
            }
            self.summary.holes.push(index..index + head.span(), head.visible_count());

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
        if self.budget.free_batches.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_err() {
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
        let mut out = [0; N];
        let mut filled = 0;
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
