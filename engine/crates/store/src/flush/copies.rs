//! Copies small portions of page-cache segments to the [journal](crate::write::journal), where they share one fsync.
//!
//! A copy stands in for an fsync in the bound on loss and for a clean marker. It never advances the flushed mark, so
//! footers, `open-segments` and [`crate::Store::sync`] still wait for the segment's own fsync. A portion that cannot be
//! copied, for any reason, gets that at once. See `docs/decisions/023`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use walrus_common::injected_bugs::{self, Bug};
#[cfg(feature = "sim")]
use walrus_common::sim::uses::{self, Mechanism};
use walrus_common::types::{Durability, SegmentUid};

use crate::format::{BatchHeader, DATA_START, FlushedMark};
use crate::segment::Inner;
use crate::write::journal::round::Draft;
use crate::{SegmentSpec, Shared};

/// Larger portions would fill the journal within a few rounds, and so save few fsyncs for being written twice.
pub(crate) const COPY_BYTES_MAX: u64 = if cfg!(feature = "sim") { 2 << 10 } else { 16 << 10 };

/// The batches that one round copies.
#[derive(Debug)]
pub(super) struct Copies {
    draft: Draft,
    /// Each segment, and the end of its copy.
    segments: Vec<(Arc<Inner>, FlushedMark)>,
}

impl Copies {
    pub(super) fn new(shared: &Shared) -> Self {
        Copies { draft: shared.journal.draft(), segments: Vec::new() }
    }

    /// Returns true if the round has no space for the largest copy. Each batch gets a header that is smaller than it.
    pub(super) fn is_full(&self) -> bool {
        !self.draft.fits(2 * COPY_BYTES_MAX as usize)
    }

    /// Adds the segment's batches that are not yet durable, up to `end`. Returns false if it needs its own fsync.
    pub(super) fn add(&mut self, segment: &Arc<Inner>, end: FlushedMark) -> bool {
        let SegmentSpec { uid, durability, .. } = segment.spec;
        let Some(durable_end) = segment.state().position_to_copy_from() else { return false };
        let start = durable_end.max(DATA_START);
        let length = end.position.saturating_sub(start);
        // An output of compaction is about to get its footer, and is of no use without it.
        let is_suitable = durability == Durability::PageCache && uid.rewrite() == 0;
        let shared = &segment.shared;
        if !is_suitable || !(1..=COPY_BYTES_MAX).contains(&length) || !shared.open_segments.is_writer(segment) {
            return false;
        }
        let read = shared.files.get(uid).and_then(|file| shared.disk.read_new(&file, start, length as usize));
        let Some(batches) = read.as_deref().ok().and_then(|bytes| split_batches(bytes, uid)) else { return false };

        if durable_end == 0 {
            self.draft.push_file_header(segment);
        }
        let mut position = start;
        for batch in batches {
            self.draft.push(&segment.spec, position, [batch]);
            if !injected_bugs::is_on(Bug::CopiesSharePosition) {
                position += batch.len() as u64;
            }
        }
        self.segments.push((Arc::clone(segment), end));
        true
    }

    /// Makes the copies durable. Returns false on failure, and the caller must then fsync their segments.
    pub(super) fn write(self, shared: &Shared) -> bool {
        let Copies { draft, segments } = self;
        // Replay could take a file that has lost its name for a deleted one, and skip its batches.
        if shared.files.sync_dir().is_err() {
            shared.fsync_failed.store(true, Ordering::Relaxed);
            return false;
        }
        if shared.journal.begin_growth() {
            shared.journal.grow(shared);
            // A synced batch may be waiting for the zone.
            shared.driver.wake();
        }
        let Some(round) = shared.journal.begin(shared, draft, segments.iter().map(|(segment, _)| segment)) else {
            return false;
        };
        let written = shared.health.background_fsyncs.time(|| round.write(&*shared.disk));
        shared.journal.end(shared, round, &written);
        if written.is_err() {
            return false;
        }

        #[cfg(feature = "sim")]
        uses::add(Mechanism::JournalCopy, segments.len() as u64);
        shared.throttle.record_progress();
        shared.health.record_progress(Durability::PageCache);
        for (segment, end) in &segments {
            segment.state().record_copy(*end);
            // From here on, the size of the journal bounds this dirty data.
            shared.throttle.release(segment, end.position);
        }
        true
    }
}

/// Returns the batches in `bytes`, or `None` if one is invalid. The kernel may have dropped a page that it failed to
/// write. Copying what is read in its place would hide the error that the segment's fsync reports.
pub(crate) fn split_batches(mut bytes: &[u8], uid: SegmentUid) -> Option<Vec<&[u8]>> {
    let mut batches = Vec::new();
    while !bytes.is_empty() {
        let header = BatchHeader::decode(bytes).ok().filter(|it| it.uid == uid && it.verify(bytes).is_ok())?;
        batches.push(bytes.split_off(..header.total_bytes() as usize)?);
    }
    Some(batches)
}
