//! The batches of a synced segment on their way through the [committer](crate::write::commit).
//!
//! ```text
//!  local end ─ in flight ─ closed, and sent to the followers ─ pending ─ next index
//!              └──────────────── `closed` ───────────────────┘
//! ```

use std::sync::Arc;

use tokio::time::Instant;
use walrus_common::platform::clock::now_ms;
use walrus_common::platform::disk::PAGE_BYTES;

use super::State;
use crate::buffer::batch::Batch;
use crate::format::BatchHeader;
use crate::write::group_commit::WRITE_HERE_BYTES_MIN;
use crate::{Fsync, SegmentSpec};

/// No larger write goes through the journal.
pub(crate) const SMALL_BYTES_MAX: u64 = if cfg!(feature = "sim") { 1 << 10 } else { 64 << 10 };

/// Returns the size up to which a write goes through the journal now. While much is waiting, the device's speed is the
/// limit, and writing a batch twice costs more than sharing its fsync saves.
fn small_bytes_max(batch: &Batch) -> u64 {
    if batch.pool().exceeds_cpu_cache() { SMALL_BYTES_MAX / 64 * 15 } else { SMALL_BYTES_MAX }
}

/// What the next write of a synced segment waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    File,
    /// A reservation, a trim, or the removal of a clean marker.
    Space,
    /// It is small.
    Round,
    /// It is large.
    Device,
    /// Nothing, because it is [deferred](crate::write::deferred) or follows a batch that is.
    PageCache,
}

impl State {
    /// Returns what the queued segment needs, and the time of its oldest batch. If it needs nothing, it is no longer
    /// queued: either it has no batch, or the thread that has the write slot queues it again.
    pub(crate) fn need(&mut self) -> Option<(Need, Instant)> {
        let Some(first) = self.unwritten().next().filter(|_| !self.writing.in_flight) else {
            self.writing.queued = false;
            return None;
        };
        let fits = self.write_position() + first.total_bytes() as u64 <= self.reserved_end();
        // A reused file ends with the last range in the journal, even after a process crash.
        let is_deferred = !self.is_reused() && self.unwritten().all(|batch| batch.fsync() == Fsync::Deferred);

        let need = if self.reserved_end() == 0 {
            Need::File
        } else if !fits || self.is_clean() || self.is_trim_due() {
            Need::Space
        } else if is_deferred || self.has_deferred() {
            Need::PageCache
        } else if self.writing.pending_bytes <= small_bytes_max(first) {
            Need::Round
        } else {
            Need::Device
        };
        Some((need, first.created))
    }

    fn unwritten(&self) -> impl Iterator<Item = &Batch> {
        self.writing.closed.iter().map(|batch| &**batch).chain(&self.writing.pending)
    }

    /// Returns the space that all batches need, with their padding.
    pub(crate) fn padded_file_end(&self) -> u64 {
        let is_large = self.unwritten().next().is_some_and(|first| self.writing.pending_bytes > small_bytes_max(first));
        let padded = if is_large { self.writing.pending.len() } else { 0 };
        self.file_end() + padded as u64 * PAGE_BYTES
    }

    /// Returns true if the first pending batch should go to the followers now: the earlier ones are stored, here or by a
    /// quorum, or it is large. Until then it grows, so that batches follow the faster of the two.
    pub(crate) fn has_batch_for_followers(&self, stored_anywhere: u64) -> bool {
        self.writing.pending.front().is_some_and(|batch| {
            let is_grown = self.writing.pending.len() > 1 || batch.total_bytes() >= WRITE_HERE_BYTES_MIN;
            !batch.is_raw() && (is_grown || batch.base_index <= stored_anywhere)
        })
    }

    /// Closes and returns the batches for which [`State::has_batch_for_followers`].
    pub(crate) fn close_for_followers(&mut self, spec: &SegmentSpec, stored_anywhere: u64) -> Vec<Arc<Batch>> {
        let mut closed = Vec::new();
        while self.has_batch_for_followers(stored_anywhere)
            && let Some(batch) = self.close_next(spec, |batch| batch.total_bytes() as u64 > small_bytes_max(batch))
        {
            closed.push(batch);
        }
        closed
    }

    /// Ends the wait of a segment that has a [need](State::need), and takes its write slot.
    pub(crate) fn take_from_queue(&mut self) {
        assert!(self.take_write_slot(), "invariant 1: a segment has one write in flight");
        self.writing.queued = false;
    }

    /// Takes the write slot. Returns the batches to write, and those of them that were not closed before.
    pub(crate) fn begin_synced_write(
        &mut self,
        spec: &SegmentSpec,
        need: Need,
        bytes_max: u64,
    ) -> (Vec<Arc<Batch>>, Vec<Arc<Batch>>) {
        self.take_from_queue();
        let bytes_max = bytes_max.min(self.reserved_end() - self.write_position());
        let mut bytes = 0;
        let fitting = self.unwritten().take_while(|batch| {
            bytes += batch.total_bytes() as u64;
            bytes <= bytes_max
        });
        let count = fitting.count().max(1);

        let unclosed = count.saturating_sub(self.writing.closed.len());
        let closed = (0..unclosed).map_while(|_| self.close_next(spec, |_| need == Need::Device)).collect();
        (self.writing.closed.iter().take(count).cloned().collect(), closed)
    }

    /// Closes the first pending batch, unless the file has no space for it. If its write `is_large`, pads it to the
    /// end of a page, so that the next ones can bypass the page cache.
    fn close_next(&mut self, spec: &SegmentSpec, is_large: impl Fn(&Batch) -> bool) -> Option<Arc<Batch>> {
        let reserved_end = self.reserved_end();
        let start = self.write_position() + self.writing.closed_bytes;
        let mut batch = self.writing.pending.pop_front_if(|it| start + it.total_bytes() as u64 <= reserved_end)?;

        if !batch.is_raw() {
            let end = start + batch.total_bytes() as u64;
            let gap = end.next_multiple_of(PAGE_BYTES) - end;
            if is_large(&batch) && end + gap <= reserved_end && batch.reserve(gap as usize) {
                batch.pad(gap as usize);
                self.writing.pending_bytes += gap;
            }
            batch.close(BatchHeader::blank(spec.uid, spec.epoch, now_ms()));
        }

        let batch = Arc::new(batch);
        self.writing.closed_bytes += batch.total_bytes() as u64;
        self.writing.closed.push_back(Arc::clone(&batch));
        Some(batch)
    }

    /// Returns the closed batches from the one that starts with record `index`, which are not in the file yet.
    pub(crate) fn closed_from(&self, index: u64) -> impl Iterator<Item = &Arc<Batch>> {
        self.writing.closed.iter().skip_while(move |batch| batch.base_index != index)
    }
}
