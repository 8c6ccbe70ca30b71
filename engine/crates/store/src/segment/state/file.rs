//! What a segment's file holds and where: the index, the corrupt ranges, and the space that is reserved for more.

use std::ops::Range;
use std::time::{Duration, Instant};

use walrus_common::types::SegmentUid;

use super::{FooterState, State};
use crate::format::DATA_START;
use crate::segment::backlog::Scan;
use crate::segment::index::{Bookmarks, SparseIndex};

/// The batches of a file, as its footer or a scan describes them.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    pub(crate) index: SparseIndex,
    /// File position after the last batch, or 0 if there is no file.
    pub(crate) data_end: u64,
    /// Ranges of record indices that recovery found corrupt, in order.
    pub(crate) corrupt_ranges: Vec<Range<u64>>,
}

#[derive(Debug, Default)]
pub(super) struct FileState {
    contents: Contents,
    /// `contents` is not filled in yet. A handle from `Store::sealed` loads it on its first read.
    is_unloaded: bool,
    bookmarks: Bookmarks,
    scan: Scan,
    /// End of the space reserved in the file, or 0 if the file does not exist yet.
    reserved_end: u64,
    /// The file has a reuse mark, and old bytes after its batches. See [`crate::write::reuse`].
    is_reused: bool,
    /// The next write must trim the file first.
    is_trim_due: bool,
    /// When space was last reserved.
    reserved_at: Option<Instant>,
    /// When this handle created the file.
    created_at: Option<tokio::time::Instant>,
}

impl FileState {
    pub(super) fn recovered(contents: Contents) -> Self {
        FileState { reserved_end: contents.data_end, contents, ..FileState::default() }
    }

    pub(super) fn unloaded() -> Self {
        FileState { is_unloaded: true, ..FileState::default() }
    }

    pub(super) fn add_batch(&mut self, base_index: u64, bytes: u64) {
        self.contents.index.record(base_index, self.contents.data_end);
        self.contents.data_end += bytes;
    }

    pub(super) fn truncate(&mut self, data_end: u64) {
        self.contents.data_end = data_end;
        self.contents.index.cut(data_end);
        self.bookmarks = Bookmarks::default();
    }
}

impl State {
    /// Returns the file position after the batches below the local end, or 0 if the file is missing or not loaded.
    pub(crate) fn data_end(&self) -> u64 {
        self.file.contents.data_end
    }

    pub(crate) fn index(&self) -> &SparseIndex {
        &self.file.contents.index
    }

    pub(crate) fn corrupt_ranges(&self) -> &[Range<u64>] {
        &self.file.contents.corrupt_ranges
    }

    pub(crate) fn reserved_end(&self) -> u64 {
        self.file.reserved_end
    }

    pub(crate) fn is_reused(&self) -> bool {
        self.file.is_reused
    }

    /// Records whether the file holds old bytes. Returns true if that is a change.
    pub(crate) fn set_reused(&mut self, is_reused: bool) -> bool {
        std::mem::replace(&mut self.file.is_reused, is_reused) != is_reused
    }

    pub(crate) fn is_trim_due(&self) -> bool {
        self.file.is_trim_due && self.is_reused()
    }

    pub(crate) fn request_trim(&mut self) {
        self.file.is_trim_due = true;
    }

    /// Returns how long ago this handle created the file, if it did.
    pub(crate) fn file_age(&self) -> Option<Duration> {
        self.file.created_at.map(|at| at.elapsed())
    }

    /// Returns the position of the closest known batch at or before the one that holds record `index`.
    pub(crate) fn position_before(&self, index: u64) -> u64 {
        self.index().position_before(index).max(self.file.bookmarks.position_before(index)).unwrap_or(DATA_START)
    }

    /// Returns the range of about `bytes` from the batch at `start`. It ends with a batch.
    pub(crate) fn read_range(&self, start: u64, bytes: usize) -> Range<u64> {
        start..self.index().end_of_read(start, bytes as u64).unwrap_or(u64::MAX).min(self.data_end())
    }

    /// Makes the batch at `position` reachable although the header of an earlier one is damaged.
    pub(crate) fn record_resumption(&mut self, index: u64, position: u64) {
        self.file.contents.index.insert(index, position);
    }

    /// Remembers that a read has ended at the batch that starts with record `index`.
    pub(crate) fn bookmark(&mut self, index: u64, position: u64) {
        self.file.bookmarks.record(index, position);
    }

    /// Returns true if a recent read has ended at `position`.
    pub(crate) fn is_bookmarked(&self, position: u64) -> bool {
        self.file.bookmarks.contains(position)
    }

    pub(crate) fn scan(&mut self) -> &mut Scan {
        &mut self.file.scan
    }

    /// Returns true if one of the first `count` records is corrupt. The footer truncates those past the sealed count.
    pub(crate) fn needs_repair(&self, count: u64) -> bool {
        self.corrupt_ranges().iter().any(|range| range.start < count)
    }

    /// Removes `repaired` from the corrupt ranges.
    pub(crate) fn record_repair(&mut self, repaired: &Range<u64>) {
        let around =
            |range: &Range<u64>| [range.start..range.end.min(repaired.start), range.start.max(repaired.end)..range.end];
        let rest = self.corrupt_ranges().iter().flat_map(around).filter(|range| !range.is_empty());
        self.file.contents.corrupt_ranges = rest.collect();
    }

    /// Returns the sealed count if the file has records that [`State::load`] has not been given yet.
    pub(crate) fn count_to_load(&self) -> Option<u64> {
        self.sealed_count().filter(|count| self.file.is_unloaded && *count > 0)
    }

    /// Fills in the contents of a sealed file, unless a concurrent reader was first. Its ranges may be repaired by now.
    pub(crate) fn load(&mut self, contents: Contents) {
        if std::mem::take(&mut self.file.is_unloaded) {
            self.file.contents = contents;
        }
    }

    /// Records that the file now exists, with its header and with space up to `reserved_end`.
    pub(crate) fn record_creation(&mut self, reserved_end: u64) {
        self.file.contents.data_end = DATA_START;
        self.file.reserved_end = reserved_end;
        self.file.created_at = Some(tokio::time::Instant::now());
    }

    /// Records that the reserved space is used up. Returns how long the previous reservation has lasted.
    pub(crate) fn begin_reservation(&mut self) -> Option<Duration> {
        self.file.reserved_at.replace(Instant::now()).map(|before| before.elapsed())
    }

    /// Records that the reserved space has grown or shrunk. The caller has the write slot.
    pub(crate) fn record_reservation(&mut self, reserved_end: u64) {
        self.file.reserved_end = reserved_end;
    }

    /// Records that the file now ends with its last batch. One whose header was never written must be created again.
    pub(crate) fn record_trim(&mut self) {
        self.file.reserved_end = self.data_end();
    }

    pub(super) fn check_file(&self, uid: SegmentUid) {
        assert!(!(self.is_reused() && self.footer == FooterState::Written), "segment {uid} is sealed with old bytes");
        let last_entry = self.index().entries().last().map_or(0, |(_, position)| *position);
        assert!(last_entry <= self.data_end(), "invariant 3: the index of segment {uid} points past its data");
        let may_write_footer = self.footer != FooterState::Skipped;
        assert!(!(self.file.is_unloaded && may_write_footer), "segment {uid} could get a footer without its index");
    }
}
