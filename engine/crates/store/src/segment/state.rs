//! The mutable state of a segment, and the code that copies appended records into its last pending batch.
//!
//! # Legal combinations of the flags
//!
//! The flags of [`State`] form the groups below. The rules hold whenever the lock is released.
//!
//! ## Admission: `closed`, `failure`, `fence_epoch`, `sealed_count`
//!
//! - Local appends need `!closed`, no `failure`, and `fence_epoch <= spec.epoch`.
//! - Replicated batches ignore `closed`: a follower's handle is always closed. They need a sender's epoch of at least
//!   `fence_epoch`, and must end at or before `sealed_count`.
//! - `sealed_count.is_some()` implies `closed`. Neither is ever reset, and `fence_epoch` only increases.
//! - `failure.is_some()` implies that `pending` is empty. A write may still be `in_flight`; its result is discarded.
//!   Only a replicated batch clears a failure, and only a shortage with `!fsync_failed && !in_flight`.
//! - `fsync_failed` is never reset. It may be set without `failure`, and prevents a clean marker and a finished footer.
//!
//! ## Writing: `queued`, `in_flight`
//!
//! | `queued` | `in_flight` | Meaning |
//! |---|---|---|
//! | no | no | Idle, or the thread that added to `pending` is about to write or queue it. |
//! | yes | no | Waiting for a writer. The queue entry may be stale. |
//! | no | yes | One thread has exclusive use of the file. It queues the segment if more is pending afterwards. |
//! | yes | yes | Another thread took the file first, for example to create it early. A writer skips the entry. |
//!
//! ## Durability: `dirty`, `active`, `journaled`, `clean`, `registered`
//!
//! - Every write sets `dirty` and `active`. Only the writeback schedule resets them.
//! - `clean` is restored from the fence entry, or set while the segment is fully fsynced, has nothing pending, and is
//!   not `dirty`, `in_flight`, failed or sealed. New batches stay pending until it is reset.
//! - In a writable handle, a clean marker on disk implies `clean`. The flag is set first and reset last.
//! - `journaled` is set only on a synced segment that has been written to, and excludes `clean`.
//! - `registered` is independent of the other flags and is never reset.
//!
//! ## Footer
//!
//! Every [`FooterState`] but `NotRequested` implies `sealed_count.is_some()`.
//!
//! ## Index: `loaded`
//!
//! `!loaded` occurs only in a handle from `Store::sealed` before its first read, and so implies a `Skipped` footer.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use walrus_common::records::RecordFormat;
use walrus_common::records::kafka::RecordBatch;
use walrus_common::types::{Durability, Epoch, Offset};

use super::index::{Bookmarks, SparseIndex};
use crate::buffer::batch::{Batch, FILLER_BYTES_MAX};
use crate::buffer::pool::Pool;
use crate::flush::throttle::Allowance;
use crate::format::DATA_START;
use crate::write::group_commit;
use crate::{Appended, OVERRUN_RECORDS_MAX, SegmentSpec, StoreError};

/// A page-cache batch is padded to end at a multiple of this file position, if little padding is needed. The kernel
/// uses large folios only for aligned writes (`docs/decisions/004`).
const ALIGNMENT_BYTES: u64 = 256 * 1024;
/// The alignment used while so many partitions share the pool that few batches grow large.
const SMALL_ALIGNMENT_BYTES: u64 = 32 * 1024;

/// Only a segment of this size may overrun its limits. A smaller one would gain too little time.
pub(crate) const OVERRUN_FROM_BYTES: u64 = if cfg!(feature = "sim") { DATA_START + 1024 } else { 32 << 20 };

/// Whether a segment accepts records past its limits. See [`crate::Segment::allow_overrun`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Overrun {
    #[default]
    Forbidden,
    Allowed,
    /// An append has reported that it reached a limit.
    Begun,
}

/// The progress of writing a sealed segment's index and footer.
///
/// ```text
/// NotRequested ─▶ Requested ─▶ Written or Skipped
///                   ▲   │
///                   │   ▼
///                   Failed
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum FooterState {
    /// The segment is not sealed, or this replica still lacks records.
    #[default]
    NotRequested,
    /// The background thread has been asked to write the footer.
    Requested,
    /// The index and footer are written and fsynced.
    Written,
    /// The last attempt failed and may be retried.
    Failed,
    /// This handle never writes a footer: the segment is empty, or the handle came from `Store::sealed`.
    Skipped,
}

/// The mutable state of a segment. Its lock is held for memory copies and bookkeeping, never for I/O. The module
/// documentation lists the legal combinations of the flags.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the module documentation lists the legal combinations")]
pub(crate) struct State {
    /// Batches waiting to be written. Only the last one accepts records.
    pub(crate) pending: VecDeque<Batch>,
    pub(crate) pending_bytes: u64,
    pub(crate) next_index: u64,
    /// The segment has been handed to the write queue.
    pub(crate) queued: bool,
    /// A thread is writing a batch, creating the file or updating the fence entry. At most one does so at a time.
    pub(crate) in_flight: bool,
    /// File position after the last durable batch.
    pub(crate) durable_position: u64,
    pub(crate) index: SparseIndex,
    pub(crate) bookmarks: Bookmarks,
    /// See [`crate::Segment::written_bytes`].
    pub(crate) written_bytes: u64,
    /// `index` and `durable_position` are filled in. A sealed segment loads them on its first read.
    pub(crate) loaded: bool,
    pub(crate) closed: bool,
    pub(crate) overrun: Overrun,
    pub(crate) failure: Option<StoreError>,
    /// An fsync has failed, so it is unknown which parts of the file are on the device.
    pub(crate) fsync_failed: bool,
    pub(crate) sealed_count: Option<u64>,
    /// End of the space reserved in the file, or 0 if the file does not exist yet.
    pub(crate) reserved_end: u64,
    /// When this handle created the file.
    pub(crate) created_at: Option<tokio::time::Instant>,
    /// When space was last reserved.
    pub(crate) reserved_at: Option<Instant>,
    /// The bytes just below `durable_position` that have not been written back to the device.
    pub(crate) backlog_bytes: u64,
    /// What writers may append while the backlog is at its limit.
    pub(crate) allowance: Option<Allowance>,
    /// The current half of the journal holds batches of this segment.
    pub(crate) journaled: bool,
    /// Ranges of record indices that recovery found corrupt.
    pub(crate) corrupt_ranges: Vec<std::ops::Range<u64>>,
    /// The segment is scheduled for an fsync.
    pub(crate) dirty: bool,
    /// The segment was written to in the current flush interval.
    pub(crate) active: bool,
    /// File position up to which the data has been fsynced.
    pub(crate) fsynced_position: u64,
    /// The segment may have a clean marker, which must be removed before the next write. See
    /// [`crate::flush::clean_marker`].
    pub(crate) clean: bool,
    /// Appends from an older epoch are rejected.
    pub(crate) fence_epoch: Epoch,
    pub(crate) footer: FooterState,
    /// The replica has a durable fence entry.
    pub(crate) registered: bool,
    /// Waits for the commit of a record below this index fail with [`StoreError::Undecided`].
    pub(crate) undecided_below: u64,
}

impl State {
    /// Returns the position of the closest known batch at or before the one that holds record `index`.
    pub(crate) fn position_before(&self, index: u64) -> u64 {
        self.index.position_before(index).max(self.bookmarks.position_before(index)).unwrap_or(DATA_START)
    }

    /// Returns true if the appending thread should write the first batch: it is large and no write is in flight.
    pub(crate) fn is_grown(&self, durability: Durability) -> bool {
        let large = |batch: &Batch| batch.is_padded() || batch.total_bytes() >= group_commit::WRITE_HERE_BYTES_MIN;
        durability == Durability::PageCache && !self.in_flight && self.pending.front().is_some_and(large)
    }

    /// Returns true if batches are pending but the segment is neither queued nor being written.
    pub(crate) fn wants_writer(&self) -> bool {
        !self.pending.is_empty() && !self.queued && !self.in_flight
    }

    /// Returns the number of records and the file size at which the segment closes.
    pub(crate) fn hard_limits(&self, spec: &SegmentSpec) -> (u64, u64) {
        let SegmentSpec { segment_entries: entries, segment_bytes: bytes, .. } = *spec;
        if self.overrun == Overrun::Forbidden || self.file_end() < OVERRUN_FROM_BYTES {
            return (entries, bytes);
        }
        (entries.saturating_add((entries / 2).min(OVERRUN_RECORDS_MAX)), bytes.saturating_add(bytes / 2))
    }

    /// Applies the segment's limits after `count` records were appended, and describes that append.
    pub(crate) fn finish_append(&mut self, spec: &SegmentSpec, count: u64) -> Appended {
        let has_reached = |(entries, bytes)| self.next_index >= entries || self.file_end() >= bytes;
        let full = has_reached(self.hard_limits(spec));
        let overruns =
            !full && self.overrun == Overrun::Allowed && has_reached((spec.segment_entries, spec.segment_bytes));
        self.closed = full;
        if overruns {
            self.overrun = Overrun::Begun;
        }
        Appended { first_index: self.next_index - count, count, full, overruns }
    }

    /// Returns the size that the file will have once all pending batches are written.
    pub(crate) fn file_end(&self) -> u64 {
        self.durable_position.max(DATA_START) + self.pending_bytes
    }

    /// Pads the last pending batch to the next alignment boundary if appending `bytes` would cross that boundary and
    /// the gap is at most `FILLER_BYTES_MAX`. Skips the padding if the pool is out of memory; the append then fails
    /// too, and its retry pads the batch.
    fn pad_before(&mut self, bytes: usize, pool: &Pool) {
        let unit = if pool.has_many_batches() { SMALL_ALIGNMENT_BYTES } else { ALIGNMENT_BYTES };
        let gap = self.file_end().next_multiple_of(unit) - self.file_end();
        if gap >= bytes as u64 || gap > FILLER_BYTES_MAX as u64 {
            return;
        }
        let open = self.pending.back_mut().filter(|batch| !batch.is_raw() && !batch.is_padded());
        if let Some(batch) = open
            && batch.reserve(gap as usize)
        {
            batch.pad(gap as usize);
            self.pending_bytes += gap;
        }
    }

    /// Copies `incoming` into the last pending batch, or into a new batch if it does not fit.
    pub(crate) fn copy_in(
        &mut self,
        incoming: Incoming<'_>,
        durability: Durability,
        pool: &Arc<Pool>,
    ) -> Result<(), StoreError> {
        if incoming.count() == 0 {
            return Ok(());
        }
        let bytes = incoming.bytes();
        pool.check_size(bytes)?;
        if durability == Durability::PageCache {
            self.pad_before(bytes, pool);
        }
        let (form, count) = (incoming.form(), incoming.count());
        let fits = self.pending.back().is_some_and(|batch| batch.accepts(form, bytes, count, durability));
        let mut fresh = (!fits).then(|| Batch::new(self.next_index, form, pool));
        let batch = match &mut fresh {
            Some(batch) => batch,
            None => self.pending.back_mut().ok_or(StoreError::Closed)?,
        };
        let before = if fits { batch.total_bytes() } else { 0 };
        if !batch.reserve(bytes) {
            return Err(StoreError::PoolEmpty);
        }
        match incoming {
            Incoming::Records(records) => records.iter().for_each(|record| batch.push(record)),
            Incoming::List { bytes, count } => batch.push_encoded(bytes, count),
            Incoming::RecordBatch { batch: records, base_offset } => {
                batch.push_encoded(&records.place(base_offset + self.next_index), 0);
                batch.push_encoded(records.rest(), records.count());
            }
        }
        self.pending_bytes += (batch.total_bytes() - before) as u64;
        self.next_index += count;
        self.pending.extend(fresh);
        Ok(())
    }
}

/// The records of one append.
#[derive(Clone, Copy)]
pub(crate) enum Incoming<'a> {
    /// Separate payloads.
    Records(&'a [&'a [u8]]),
    /// `count` payloads that already have their length prefixes.
    List { bytes: &'a [u8], count: u64 },
    /// A Kafka record batch. `base_offset` is the offset of the segment's first record.
    RecordBatch { batch: RecordBatch<'a>, base_offset: Offset },
}

impl Incoming<'_> {
    pub(crate) fn count(&self) -> u64 {
        match self {
            Incoming::Records(records) => records.len() as u64,
            Incoming::List { count, .. } => *count,
            Incoming::RecordBatch { batch, .. } => batch.count(),
        }
    }

    /// Returns the format in which the records are stored.
    pub(crate) fn form(&self) -> RecordFormat {
        match self {
            Incoming::Records(_) | Incoming::List { .. } => RecordFormat::Plain,
            Incoming::RecordBatch { .. } => RecordFormat::Kafka,
        }
    }

    /// Returns their encoded size in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Incoming::Records(records) => Batch::size_of(records),
            Incoming::List { bytes, .. } => bytes.len(),
            Incoming::RecordBatch { batch, .. } => batch.total_bytes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::PartitionId;

    use super::*;
    use crate::SegmentUid;
    use crate::format::{BatchHeader, RECORD_PREFIX_BYTES};

    const RECORD: [u8; 1_000] = [7; 1_000];

    fn pool() -> Arc<Pool> {
        Arc::new(Pool::new(8 << 20, 0))
    }

    /// Appends until a second batch starts, then closes and returns the first.
    fn first_batch(record: &[u8], durability: Durability, pool: &Arc<Pool>) -> (BatchHeader, Vec<u8>) {
        let mut state = State::default();
        while state.pending.len() < 2 {
            state.copy_in(Incoming::Records(&[record]), durability, pool).unwrap();
        }
        assert!(state.is_grown(durability) || durability == Durability::Synced);
        let pending: usize = state.pending.iter().map(Batch::total_bytes).sum();
        assert_eq!((state.pending_bytes, state.next_index), (pending as u64, state.pending[1].end_index()));
        closed(state.pending.pop_front().unwrap(), record)
    }

    /// Closes the batch and checks that its header describes records of the same length as `record`.
    fn closed(mut batch: Batch, record: &[u8]) -> (BatchHeader, Vec<u8>) {
        let uid = SegmentUid { partition_id: PartitionId(1), number: 1 };
        batch.close(BatchHeader {
            form: RecordFormat::Plain,
            crc: 0,
            length: 0,
            uid,
            epoch: Epoch(1),
            base_index: 0,
            count: 0,
            filler: 0,
            timestamp_ms: 0,
        });
        let bytes: Vec<u8> = batch.pieces().flatten().copied().collect();
        let header = BatchHeader::decode(&bytes).unwrap();
        header.verify(&bytes).unwrap();
        let records = header.count as usize * (RECORD_PREFIX_BYTES + record.len());
        assert_eq!(header.records().len(), records, "the padding is not part of the records");
        assert_eq!(bytes.len() - header.records().end, header.filler as usize);
        (header, bytes)
    }

    #[test]
    fn a_batch_is_aligned_with_less_than_one_record_of_padding() {
        let (header, bytes) = first_batch(&RECORD, Durability::PageCache, &pool());
        assert_eq!(DATA_START + header.total_bytes(), ALIGNMENT_BYTES);
        assert!(header.filler > 0 && (header.filler as usize) < RECORD_PREFIX_BYTES + RECORD.len());
        assert!(bytes[header.records().end..].iter().all(|byte| *byte == 0));
    }

    #[test]
    fn alignment_is_smaller_while_many_partitions_share_the_pool() {
        let pool = pool();
        let others: Vec<Batch> = (0..200).map(|_| Batch::new(0, RecordFormat::Plain, &pool)).collect();
        let (header, _) = first_batch(&RECORD, Durability::PageCache, &pool);
        assert_eq!(DATA_START + header.total_bytes(), SMALL_ALIGNMENT_BYTES);
        drop(others);
        let (header, _) = first_batch(&RECORD, Durability::PageCache, &pool);
        assert_eq!(DATA_START + header.total_bytes(), ALIGNMENT_BYTES);
    }

    #[test]
    fn a_padded_batch_is_unchanged_when_the_pool_is_exhausted() {
        // The pool holds exactly one batch of the smaller alignment.
        let pool = Arc::new(Pool::new(SMALL_ALIGNMENT_BYTES as usize, 0));
        let _others: Vec<Batch> = (0..200).map(|_| Batch::new(0, RecordFormat::Plain, &pool)).collect();
        let mut state = State::default();
        let append = |state: &mut State| state.copy_in(Incoming::Records(&[&RECORD]), Durability::PageCache, &pool);
        while append(&mut state).is_ok() {}
        let before = (state.next_index, state.file_end());
        assert!(state.is_grown(Durability::PageCache), "the thread that waits for memory writes the batch");
        assert_eq!(state.file_end(), SMALL_ALIGNMENT_BYTES);
        assert!(matches!(append(&mut state), Err(StoreError::PoolEmpty)));
        assert_eq!((state.next_index, state.file_end(), state.pending.len()), (before.0, before.1, 1));
        closed(state.pending.pop_front().unwrap(), &RECORD);
        assert!(append(&mut state).is_ok(), "its memory is free again");
    }

    #[test]
    fn large_gaps_and_synced_batches_are_not_padded() {
        for (record_bytes, durability) in [(50_000, Durability::PageCache), (1_000, Durability::Synced)] {
            let (header, _) = first_batch(&vec![7; record_bytes], durability, &pool());
            assert_eq!(header.filler, 0, "records of {record_bytes} bytes, {durability:?}");
            assert_ne!((DATA_START + header.total_bytes()) % SMALL_ALIGNMENT_BYTES, 0);
        }
    }
}
