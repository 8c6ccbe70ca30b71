//! The batches that wait to be written, and the *write slot*, which gives one thread at a time the use of the file.
//!
//! | `queued` | `in_flight` | Meaning |
//! |---|---|---|
//! | no | no | Idle, or the thread that added to `pending` is about to write or queue it. |
//! | yes | no | Waiting for a writer. The queue entry may be stale. |
//! | no | yes | One thread has the write slot. It queues the segment if more is pending afterwards. |
//! | yes | yes | Another thread took the slot first, for example to create the file early. A writer skips the entry. |

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use walrus_common::types::{Durability, SegmentUid};

use super::State;
use crate::Fsync;
use crate::StoreError;
use crate::buffer::batch::{Batch, FILLER_BYTES_MAX, Incoming};
use crate::buffer::pool::Pool;
use crate::flush::throttle::ALLOWANCE_BYTES;
use crate::format::{BATCH_HEADER_BYTES, DATA_START};
use crate::write::group_commit::WRITE_HERE_BYTES_MIN;

/// A page-cache batch is padded to end at a multiple of this file position, if little padding is needed. The kernel
/// uses large folios only for aligned writes (`docs/decisions/004`).
const ALIGNMENT_BYTES: u64 = 256 * 1024;
/// The alignment used while so many partitions share the pool that few batches grow large.
const SMALL_ALIGNMENT_BYTES: u64 = 32 * 1024;

#[derive(Debug, Default)]
pub(super) struct WriteState {
    /// Batches waiting to be written. Only the last one accepts records.
    pub(super) pending: VecDeque<Batch>,
    /// The batches of a synced segment that precede those, and their size. See [`super::committing`].
    pub(super) closed: VecDeque<Arc<Batch>>,
    pub(super) closed_bytes: u64,
    /// The size of all batches that are not stored yet.
    pub(super) pending_bytes: u64,
    next_index: u64,
    /// The segment has been handed to the write queue.
    pub(super) queued: bool,
    /// A thread has the write slot, to write a batch, to create or trim the file, or to update the fence entry.
    pub(super) in_flight: bool,
    /// See [`crate::Segment::written_bytes`].
    written_bytes: u64,
}

impl WriteState {
    pub(super) fn starting_at(next_index: u64) -> Self {
        WriteState { next_index, ..WriteState::default() }
    }

    /// Returns the first index of the batches that this state holds. A page-cache write takes its batch along.
    fn first_pending(&self) -> u64 {
        let first = self.closed.front().map(|batch| &**batch).or(self.pending.front());
        first.map_or(self.next_index, |batch| batch.base_index)
    }

    /// Returns the last pending batch, with space reserved for `bytes` more. If it does not satisfy `fits`, adds a
    /// `fresh` one first. Changes nothing if the pool is exhausted.
    fn reserve(
        &mut self,
        bytes: usize,
        fits: impl FnOnce(&Batch) -> bool,
        fresh: impl FnOnce() -> Batch,
    ) -> Result<&mut Batch, StoreError> {
        if let Some(last) = self.pending.back_mut().filter(|last| fits(last)) {
            if !last.reserve(bytes) {
                return Err(StoreError::PoolEmpty);
            }
        } else {
            let mut batch = fresh();
            if !batch.reserve(bytes) {
                return Err(StoreError::PoolEmpty);
            }
            self.pending_bytes += batch.total_bytes() as u64;
            self.pending.push_back(batch);
        }
        self.pending_bytes += bytes as u64;
        self.pending.back_mut().ok_or(StoreError::Closed)
    }
}

impl State {
    pub(crate) fn next_index(&self) -> u64 {
        self.writing.next_index
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.writing.written_bytes
    }

    /// Returns the file position of the next write.
    pub(crate) fn write_position(&self) -> u64 {
        self.data_end().max(DATA_START)
    }

    /// Returns the size that the file will have once all pending batches are written.
    pub(crate) fn file_end(&self) -> u64 {
        self.write_position() + self.writing.pending_bytes
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.writing.pending.is_empty() || !self.writing.closed.is_empty()
    }

    /// Returns true if no batch is pending and the write slot is free.
    pub(crate) fn is_drained(&self) -> bool {
        !self.has_pending() && !self.writing.in_flight
    }

    /// Returns true if the appending thread should write the first batch: it is large and no write is in flight.
    pub(crate) fn is_grown(&self, durability: Durability) -> bool {
        let large = |batch: &Batch| batch.is_padded() || batch.total_bytes() >= WRITE_HERE_BYTES_MIN;
        durability == Durability::PageCache
            && !self.writing.in_flight
            && self.writing.pending.front().is_some_and(large)
    }

    /// Copies `incoming` into the last pending batch, or into a new batch if it does not fit.
    pub(crate) fn copy_in(
        &mut self,
        incoming: Incoming<'_>,
        fsync: Fsync,
        durability: Durability,
        pool: &Arc<Pool>,
    ) -> Result<(), StoreError> {
        let count = incoming.count();
        if count == 0 {
            return Ok(());
        }
        let bytes = incoming.bytes();
        pool.check_size(bytes)?;
        self.check_share(durability, pool)?;
        if durability == Durability::PageCache {
            self.pad_before(bytes, pool);
        }
        let first_index = self.writing.next_index;
        let fits = |batch: &Batch| batch.accepts(incoming.form(), bytes, count, durability);
        let batch = self.writing.reserve(bytes, fits, || Batch::new(first_index, incoming.form(), pool))?;
        batch.allow(fsync, durability);
        match incoming {
            Incoming::Records(records) => records.iter().for_each(|record| batch.push(record)),
            Incoming::List { bytes, count } => batch.push_encoded(bytes, count),
            Incoming::RecordBatch { batch: records, base_offset } => {
                batch.push_encoded(&records.place(base_offset + first_index), 0);
                let (checksum, covered_bytes) = records.checksum();
                let (uncovered, covered) = records.rest().split_at(records.rest().len() - covered_bytes);
                batch.push_encoded(uncovered, 0);
                batch.push_checksummed(covered, checksum, count);
            }
        }
        self.writing.next_index += count;
        self.record_append(fsync == Fsync::Deferred && durability == Durability::Synced);
        Ok(())
    }

    /// Like [`State::copy_in`], for the batches of another replica, which continue this one up to `end_index`. There is
    /// no size check: the leader accepted them, and its pool may be larger.
    pub(crate) fn copy_in_raw(
        &mut self,
        bytes: &[u8],
        end_index: u64,
        fsync: Fsync,
        durability: Durability,
        pool: &Arc<Pool>,
    ) -> Result<(), StoreError> {
        self.check_share(durability, pool)?;
        let first_index = self.writing.next_index;
        let fits = |batch: &Batch| batch.is_raw() && batch.has_capacity(bytes.len(), durability);
        let batch = self.writing.reserve(bytes.len(), fits, || Batch::raw(first_index, pool))?;
        batch.allow(fsync, durability);
        batch.push_encoded(bytes, end_index - first_index);
        self.writing.next_index = end_index;
        Ok(())
    }

    /// Fails if a loud synced segment would take the last of the pool, for which the quiet ones would then wait.
    fn check_share(&self, durability: Durability, pool: &Pool) -> Result<(), StoreError> {
        let is_loud = durability == Durability::Synced && self.writing.pending_bytes > ALLOWANCE_BYTES;
        if is_loud && pool.is_nearly_empty() { Err(StoreError::PoolEmpty) } else { Ok(()) }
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
        let open = self.writing.pending.back_mut().filter(|batch| !batch.is_raw() && !batch.is_padded());
        if let Some(batch) = open
            && batch.reserve(gap as usize)
        {
            batch.pad(gap as usize);
            self.writing.pending_bytes += gap;
        }
    }

    /// Returns true if the caller must enqueue the segment: batches are pending, and it is neither queued nor being
    /// written. It counts as queued from then on.
    pub(crate) fn mark_queued(&mut self) -> bool {
        let wants_writer = self.has_pending() && !self.writing.queued && !self.writing.in_flight;
        self.writing.queued |= wants_writer;
        wants_writer
    }

    /// Ends the segment's wait in the queue, and returns the batch that the caller may write. If another thread has
    /// the write slot, there is none, and that thread queues the segment again.
    pub(crate) fn dequeue(&mut self) -> Option<&Batch> {
        self.writing.queued = false;
        self.writing.pending.front().filter(|_| !self.writing.in_flight)
    }

    /// Takes the write slot. Returns false if another thread has it.
    pub(crate) fn take_write_slot(&mut self) -> bool {
        !std::mem::replace(&mut self.writing.in_flight, true)
    }

    /// Frees the write slot. Returns true if the caller must enqueue the segment.
    pub(crate) fn release_write_slot(&mut self) -> bool {
        assert!(self.writing.in_flight, "invariant 1: only the thread that has the write slot can end a write");
        self.writing.in_flight = false;
        self.mark_queued()
    }

    /// Takes the write slot and the batch that [`State::dequeue`] has returned.
    pub(crate) fn begin_write(&mut self) -> Option<Batch> {
        assert!(self.failure().is_none(), "invariant 4: a failed segment must have no pending batch");
        let batch = self.writing.pending.pop_front()?;
        self.writing.in_flight = true;
        Some(batch)
    }

    /// Takes the write slot of a drained segment, for a batch of `count` records that bypasses `pending`.
    pub(crate) fn begin_unbuffered_write(&mut self, batch_bytes: u64, count: u64) {
        debug_assert!(self.is_drained(), "an unbuffered write must not overtake another batch");
        self.writing.in_flight = true;
        self.writing.pending_bytes += batch_bytes;
        self.writing.next_index += count;
    }

    /// Adds the batches that were in flight to the file's data. Returns those that the state has held, so that the
    /// caller can free them outside the lock.
    pub(crate) fn record_write(&mut self, bytes: u64, records: &Range<u64>) -> Vec<Arc<Batch>> {
        let count = self.writing.closed.partition_point(|batch| batch.end_index() <= records.end);
        let written: Vec<_> = self.writing.closed.drain(..count).collect();
        assert_eq!(records.end, self.writing.first_pending(), "invariant 1: a write must end at the pending records");

        if written.is_empty() {
            self.file.add_batch(records.start, bytes);
        }
        for batch in &written {
            self.writing.closed_bytes -= batch.total_bytes() as u64;
            self.file.add_batch(batch.base_index, batch.total_bytes() as u64);
        }
        self.writing.written_bytes += bytes - (count.max(1) * BATCH_HEADER_BYTES) as u64;
        self.writing.pending_bytes -= bytes;
        written
    }

    /// Fails the segment, and returns its batches so that the caller can free them outside the lock. Only the first
    /// failure is kept. Unless `ends_write`, a write may still be in flight, and its result must be discarded.
    pub(crate) fn fail(&mut self, failure: StoreError, local_end: u64, ends_write: bool) -> impl Sized + use<> {
        self.admission.fail(failure);
        self.writing.next_index = local_end;
        self.writing.pending_bytes = 0;
        self.writing.in_flight &= !ends_write;
        self.writing.closed_bytes = 0;
        (std::mem::take(&mut self.writing.pending), std::mem::take(&mut self.writing.closed))
    }

    /// Frees the memory of the empty queue, because the handle lives for as long as the segment is retained.
    pub(super) fn shrink_pending(&mut self) {
        self.writing.pending.shrink_to_fit();
        self.writing.closed.shrink_to_fit();
    }

    pub(super) fn check_writing(&self, uid: SegmentUid, local_end: u64) {
        let WriteState { pending, closed, pending_bytes, next_index, in_flight, .. } = &self.writing;
        let first = self.writing.first_pending();
        let end = pending.back().or(closed.back().map(|batch| &**batch)).map_or(*next_index, Batch::end_index);
        assert!(first == local_end || *in_flight && first > local_end, "invariant 2: segment {uid} skipped to {first}");
        assert_eq!(end, *next_index, "invariant 2: the batches of segment {uid} must end at its next index");
        assert!(!self.is_drained() || *pending_bytes == 0, "segment {uid} has miscounted its pending bytes");
        assert!(self.failure().is_none() || end == local_end, "invariant 4: failed segment {uid} has pending records");
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::records::RecordFormat;
    use walrus_common::types::{Epoch, PartitionId};

    use super::*;
    use crate::format::{BatchHeader, RECORD_PREFIX_BYTES};

    const RECORD: [u8; 1_000] = [7; 1_000];

    fn pool() -> Arc<Pool> {
        Arc::new(Pool::new(8 << 20, 0))
    }

    /// Appends until a second batch starts, then closes and returns the first.
    fn first_batch(record: &[u8], durability: Durability, pool: &Arc<Pool>) -> (BatchHeader, Vec<u8>) {
        let mut state = State::default();
        while state.writing.pending.len() < 2 {
            state.copy_in(Incoming::Records(&[record]), Fsync::Required, durability, pool).unwrap();
        }
        assert!(state.is_grown(durability) || durability == Durability::Synced);
        let pending: usize = state.writing.pending.iter().map(Batch::total_bytes).sum();
        assert_eq!(
            (state.writing.pending_bytes, state.next_index()),
            (pending as u64, state.writing.pending[1].end_index())
        );
        closed(state.writing.pending.pop_front().unwrap(), record)
    }

    /// Closes the batch and checks that its header describes records of the same length as `record`.
    fn closed(mut batch: Batch, record: &[u8]) -> (BatchHeader, Vec<u8>) {
        let uid = SegmentUid { partition_id: PartitionId(1), number: 1 };
        batch.close(BatchHeader::blank(uid, Epoch(1), 0));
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
        let append = |state: &mut State| {
            state.copy_in(Incoming::Records(&[&RECORD]), Fsync::Required, Durability::PageCache, &pool)
        };
        while append(&mut state).is_ok() {}
        let before = (state.next_index(), state.file_end());
        assert!(state.is_grown(Durability::PageCache), "the thread that waits for memory writes the batch");
        assert_eq!(state.file_end(), SMALL_ALIGNMENT_BYTES);
        assert!(matches!(append(&mut state), Err(StoreError::PoolEmpty)));
        assert_eq!((state.next_index(), state.file_end(), state.writing.pending.len()), (before.0, before.1, 1));
        closed(state.writing.pending.pop_front().unwrap(), &RECORD);
        assert!(append(&mut state).is_ok(), "its memory is free again");
    }

    #[test]
    fn a_segment_is_queued_once_and_only_while_a_writer_would_find_work() {
        let mut state = State::default();
        assert!(!state.mark_queued() && state.take_write_slot() && !state.take_write_slot());
        state.copy_in(Incoming::Records(&[&RECORD]), Fsync::Required, Durability::Synced, &pool()).unwrap();
        assert!(!state.mark_queued() && state.dequeue().is_none(), "another thread has the write slot");
        assert!(state.release_write_slot() && !state.mark_queued());
        assert!(state.dequeue().is_some() && state.mark_queued());
    }

    #[test]
    fn large_gaps_and_synced_batches_are_not_padded() {
        for (record_bytes, durability) in [(50_000, Durability::PageCache), (1_000, Durability::Synced)] {
            let (header, _) = first_batch(&vec![7; record_bytes], durability, &pool());
            assert_eq!(header.filler, 0, "records of {record_bytes} bytes, {durability:?}");
            assert_ne!((DATA_START + header.total_bytes()) % SMALL_ALIGNMENT_BYTES, 0);
        }
    }

    #[test]
    fn a_segment_ends_deferred_before_that_append_is_written() {
        let (mut state, pool) = (State::default(), pool());
        for fsync in [Fsync::Deferred, Fsync::Required] {
            state.copy_in(Incoming::Records(&[&RECORD]), fsync, Durability::Synced, &pool).unwrap();
            assert_eq!(state.ends_deferred(), fsync == Fsync::Deferred);
        }
    }
}
