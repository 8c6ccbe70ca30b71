//! One write of a synced segment: consecutive batches, from the moment that they are closed until they are stored.

use std::fs::File;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::Instant;
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::disk::{CHUNK_BYTES, PAGE_BYTES};
#[cfg(feature = "sim")]
use walrus_common::sim::uses::{self, Mechanism};

use crate::Fsync;
use crate::buffer::batch::Batch;
use crate::disk::stall_detector::IoGuard;
use crate::flush::background::with_sticky_failure;
use crate::format::{DATA_START, DurableRange, FileHeader, FlushedMark, MARK_POSITION, PartHeader};
use crate::segment::Inner;
use crate::segment::state::{Need, SMALL_BYTES_MAX, Stored};
use crate::write::journal::round::Draft;
use crate::write::reuse;

/// The most that one write adds to a round.
pub(super) const JOURNALED_BYTES_MAX: usize =
    SMALL_BYTES_MAX as usize + FileHeader::BYTES + DurableRange::BYTES + 3 * PartHeader::BYTES;

/// Batches that have the write slot of their segment.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) segment: Arc<Inner>,
    batches: Vec<Arc<Batch>>,
    pub(super) position: u64,
    pub(super) bytes: u64,
    records: Range<u64>,
    /// The batches overwrite the old bytes of a [reused](reuse) file.
    is_overwrite: bool,
    /// They are durable in the segment's file.
    is_in_file: bool,
    /// Counts the write as in flight for stall detection.
    io_guard: IoGuard,
}

/// Passes the batches to the followers that need not wait for the segment's next write.
pub(super) fn send_early(segment: &Arc<Inner>) {
    if segment.observer.is_some() {
        let closed = segment.state().close_for_followers(&segment.spec, segment.stored_anywhere());
        announce(segment, &closed);
    }
}

/// The committer's lock is held, so that the observer sees the batches in order, and before they can be stored.
fn announce(segment: &Arc<Inner>, closed: &[Arc<Batch>]) {
    for batch in closed {
        segment.summarizer.lock().add(batch.pieces());
        segment.submitted(batch);
    }
}

impl Write {
    /// Takes the write slot, and one batch or as many as fit into `bytes_max`. Returns `None` unless they have `need`.
    pub(super) fn begin(segment: &Arc<Inner>, need: Need, bytes_max: u64) -> Option<Self> {
        let mut state = segment.state();
        if state.need()?.0 != need {
            return None;
        }
        let position = state.write_position();
        // What follows the first chunk can bypass the page cache.
        let bytes_max = if position < CHUNK_BYTES { bytes_max.min(CHUNK_BYTES - position) } else { bytes_max };
        let (batches, closed) = state.begin_synced_write(&segment.spec, need, bytes_max);
        let is_overwrite = state.is_reused();
        drop(state);

        let bytes: usize = batches.iter().map(|batch| batch.total_bytes()).sum();
        let records = batches.first()?.base_index..batches.last()?.end_index();
        let mut io_guard = segment.begin_operation();
        io_guard.declare_write(bytes);
        announce(segment, &closed);

        let segment = Arc::clone(segment);
        Some(Write {
            segment,
            batches,
            position,
            bytes: bytes as u64,
            records,
            is_overwrite,
            is_in_file: false,
            io_guard,
        })
    }

    pub(super) fn since(&self) -> Instant {
        self.batches[0].created
    }

    fn end(&self) -> FlushedMark {
        FlushedMark { position: self.position + self.bytes, index: self.records.end }
    }

    /// Returns true if the batches count as stored before their fsync.
    pub(super) fn is_deferred(&self) -> bool {
        self.batches.iter().all(|batch| batch.fsync() == Fsync::Deferred)
    }

    /// Returns true if a synced write of the batches is not enough for recovery to find them.
    pub(super) fn needs_round(&self) -> bool {
        self.is_overwrite || self.position == DATA_START
    }

    pub(super) fn in_file(self) -> Self {
        Write { is_in_file: true, ..self }
    }

    /// Adds what recovery needs in order to find the batches.
    pub(super) fn add_to(&self, draft: &mut Draft) {
        let spec = &self.segment.spec;
        if self.position == DATA_START {
            draft.push_file_header(&self.segment);
        }
        if !self.is_in_file {
            draft.push(spec, self.position, self.batches.iter().flat_map(|batch| batch.pieces()));
        }
        if self.is_overwrite && !injected_bugs::is_on(Bug::RangeNotRecorded) {
            #[cfg(feature = "sim")]
            uses::add(Mechanism::DurableRange, 1);
            draft.push(spec, MARK_POSITION, [&DurableRange { start: self.position, end: self.end() }.encode()[..]]);
        }
    }

    /// Returns the bytes to write at `position`. They may go on past the last batch.
    pub(super) fn slices(&self) -> Vec<IoSlice<'_>> {
        let zeros = if self.is_overwrite { reuse::zeros_after(self.end().position) } else { &[] };
        let pieces = self.batches.iter().flat_map(|batch| batch.pieces()).chain([zeros]);
        pieces.filter(|piece| !piece.is_empty()).map(IoSlice::new).collect()
    }

    /// Opens the file for this write alone. The kernel reports a lost page once per descriptor, so the write and a
    /// concurrent fsync could otherwise take each other's errors.
    pub(super) fn open(&self) -> io::Result<File> {
        let shared = &self.segment.shared;
        let uid = self.segment.spec.uid;
        let file = shared.files.open_uncached(uid)?;

        let is_whole_pages = |bytes: u64| bytes.is_multiple_of(PAGE_BYTES);
        let is_aligned =
            is_whole_pages(self.position) && self.batches.iter().all(|it| is_whole_pages(it.total_bytes() as u64));
        // The flushed mark is written through the page cache at any time. If that dirtied a folio which a direct write
        // overlaps, the kernel would fail the next fsync.
        let may_share_folio = self.position < CHUNK_BYTES;
        if is_aligned && !may_share_folio && !shared.tail.is_missed(uid) && shared.disk.bypass_cache(&file) {
            shared.health.direct_bytes.fetch_add(self.bytes, Ordering::Relaxed);
        }
        #[cfg(feature = "sim")]
        uses::add(Mechanism::LargeWrite, 1);
        Ok(file)
    }

    /// Writes the batches to the page cache.
    pub(super) fn run_cached(&self) -> io::Result<()> {
        let shared = &self.segment.shared;
        shared.disk.write(&*shared.files.get(self.segment.spec.uid)?, self.position, &mut self.slices(), false)
    }

    /// Makes the batches and everything before them durable, without the journal.
    pub(super) fn run_alone(&self) -> io::Result<()> {
        let segment = &self.segment;
        // A reused file would end at the last range in the journal.
        reuse::trim(segment)?;
        self.run_cached()?;
        with_sticky_failure(segment, || segment.shared.disk.flush(&*segment.shared.files.get(segment.spec.uid)?))
    }

    /// Ends a write that was durable without the journal, if it has succeeded.
    pub(super) fn complete(self, result: io::Result<()>) {
        self.end_as(Stored::InFile, result);
    }

    pub(super) fn complete_deferred(self, result: io::Result<()>) {
        #[cfg(feature = "sim")]
        {
            self.segment.trace_step(walrus_common::sim::steps::Step::Deferred);
            uses::add(Mechanism::DeferredFsync, 1);
        }
        self.end_as(Stored::Deferred, result);
    }

    /// Ends a write whose round is durable.
    pub(super) fn complete_journaled(self) {
        #[cfg(feature = "sim")]
        uses::add(Mechanism::Journal, 1);
        if self.is_in_file && !self.is_overwrite {
            return self.end_as(Stored::InFileAndJournal, Ok(()));
        }
        let result = if self.is_in_file { Ok(()) } else { self.run_cached() };
        self.end_as(Stored::InJournal, result);
    }

    fn end_as(self, stored: Stored, result: io::Result<()>) {
        let Write { segment, batches, bytes, records, io_guard, .. } = self;
        let is_large = self.is_in_file || stored == Stored::InFile;
        if is_large && result.is_ok() {
            segment.shared.tail.add(segment.spec.uid, self.position, &batches);
        }
        drop((batches, io_guard));
        match result {
            // The file could not be opened, so it is unchanged.
            Err(error) if error.kind() == io::ErrorKind::NotFound => segment.fail_unwritten(&error, "opening the file"),
            result => {
                if segment.end_write(bytes, records, result.map(|()| stored)) {
                    segment.enqueue();
                }
            }
        }
    }

    pub(super) fn leak_batches(&self) {
        for batch in &self.batches {
            batch.write_off();
            std::mem::forget(Arc::clone(batch));
        }
    }
}
