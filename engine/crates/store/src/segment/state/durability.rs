//! Tracks how much of a segment's file is on the device, and which of the flush schedules list the segment.

use std::mem::{replace, take};

use walrus_common::types::{Durability, SegmentUid};

use super::{FooterState, State};
use crate::format::FlushedMark;

/// Where a write has put its batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stored {
    /// They belong to a page-cache segment.
    InPageCache,
    /// They belong to a synced segment, but are only in the page cache.
    Deferred,
    InFile,
    /// They are durable in the file, but its header only in the journal.
    InFileAndJournal,
    /// The journal has them, or the range that they have in a reused file.
    InJournal,
}

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "`check_durability` has the few rules that connect them")]
pub(super) struct DurabilityState {
    /// The segment is scheduled for an fsync.
    dirty: bool,
    /// The segment was written to in the current flush interval.
    active: bool,
    /// This handle has written to the file.
    written: bool,
    /// The last generation of the journal that holds batches of this segment.
    generation: Option<u64>,
    /// File position after the last batch of a synced segment that replay would not restore or mark as flushed.
    unjournaled_end: u64,
    /// The segment may have a [clean marker](crate::flush::clean_marker), so new batches stay pending. The flag is set
    /// before the marker is written and reset after it is removed. Otherwise a power failure could lose records of a
    /// replica that claims to be complete.
    clean: bool,
    /// An fsync has failed, so it is unknown which parts of the file are on the device. Never reset.
    fsync_failed: bool,
    /// File position up to which the data has been fsynced.
    fsynced_position: u64,
    /// File position after the last [deferred](crate::write::deferred) batch, or 0 once a later batch is durable.
    deferred_end: u64,
    /// The last append was deferred. The followers can commit it before this replica has written it.
    last_append_is_deferred: bool,
    /// The end of the last batch in the [journal](crate::write::journal). Each copy starts where the durable data ends,
    /// so everything below this is durable.
    copied: FlushedMark,
    /// The first write truncates a torn file. Only an fsync keeps its bytes from coming back after a power failure.
    replaces_torn_file: bool,
    /// The bytes just below the end of the data that have not been written back to the device.
    backlog_bytes: u64,
}

impl DurabilityState {
    pub(super) fn restore(&mut self, has_clean_marker: bool) {
        self.clean = has_clean_marker;
    }
}

impl State {
    pub(crate) fn is_dirty(&self) -> bool {
        self.durability.dirty
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.durability.clean
    }

    pub(crate) fn fsync_failed(&self) -> bool {
        self.durability.fsync_failed
    }

    pub(crate) fn fsynced_position(&self) -> u64 {
        self.durability.fsynced_position
    }

    pub(crate) fn backlog_bytes(&self) -> u64 {
        self.durability.backlog_bytes
    }

    /// Returns true if an fsync has covered all data, and none has failed.
    pub(crate) fn is_fsynced(&self) -> bool {
        !self.fsync_failed() && self.fsynced_position() >= self.data_end()
    }

    pub(crate) fn ends_deferred(&self) -> bool {
        self.durability.deferred_end > 0 || self.durability.last_append_is_deferred
    }

    pub(super) fn record_append(&mut self, is_deferred: bool) {
        self.durability.last_append_is_deferred = is_deferred;
    }

    /// Returns true if a deferred batch may not be on the device yet.
    pub(crate) fn has_deferred(&self) -> bool {
        self.durability.deferred_end > self.fsynced_position()
    }

    /// Records where the last write, up to `end`, has put its batches.
    pub(crate) fn record_stored(&mut self, stored: Stored, end: FlushedMark) {
        self.durability.deferred_end = if stored == Stored::Deferred { end.position } else { 0 };
        if matches!(stored, Stored::InJournal | Stored::InFileAndJournal) {
            self.record_copy(end);
        }
        if matches!(stored, Stored::Deferred | Stored::InFile | Stored::InFileAndJournal) {
            self.durability.unjournaled_end = end.position;
        }
    }

    /// Returns true if a synced segment has batches above its flushed mark that the journal knows nothing of.
    pub(crate) fn has_unjournaled(&self) -> bool {
        self.durability.unjournaled_end > self.fsynced_position()
    }

    pub(crate) fn copied(&self) -> FlushedMark {
        self.durability.copied
    }

    /// Returns true if some batches are durable only in the journal.
    pub(crate) fn relies_on_copy(&self) -> bool {
        self.copied().position > self.fsynced_position()
    }

    /// Returns the position up to which the data is fsynced or copied.
    fn durable_position(&self) -> u64 {
        self.fsynced_position().max(self.copied().position)
    }

    /// Returns the end of the durable data, if a copy of the rest can stand in for an fsync. It cannot in a reused file,
    /// which a power failure cuts at its flushed mark.
    pub(crate) fn position_to_copy_from(&self) -> Option<u64> {
        let may_be_torn = self.durability.replaces_torn_file && self.fsynced_position() == 0;
        let needs_fsync = may_be_torn || self.is_reused() || self.has_ended() || self.fsync_failed();
        (!needs_fsync).then(|| self.durable_position())
    }

    pub(crate) fn record_copy(&mut self, end: FlushedMark) {
        self.durability.copied = end;
    }

    pub(crate) fn replaces_torn_file(&self) -> bool {
        self.durability.replaces_torn_file
    }

    /// Records that recovery has found a file without a valid record.
    pub(crate) fn record_torn_file(&mut self) {
        self.durability.replaces_torn_file = true;
    }

    /// Records a write that adds `backlog_bytes` to the backlog. Returns true if the segment was not dirty before.
    pub(crate) fn mark_dirty(&mut self, backlog_bytes: u64) -> bool {
        self.durability.backlog_bytes += backlog_bytes;
        !replace(&mut self.durability.dirty, true)
    }

    /// Returns true if the segment is dirty. The caller must then fsync it.
    pub(crate) fn take_dirty(&mut self) -> bool {
        take(&mut self.durability.dirty)
    }

    /// Records a write. Returns true if it is this handle's first.
    pub(crate) fn note_written(&mut self) -> bool {
        !replace(&mut self.durability.written, true)
    }

    /// Records whether the current flush interval has seen a write. Returns true if that is a change.
    pub(crate) fn set_active(&mut self, active: bool) -> bool {
        replace(&mut self.durability.active, active) != active
    }

    /// Records that a generation of the journal has a batch of the segment. Returns true if it is the first.
    pub(crate) fn enter_generation(&mut self, number: u64) -> bool {
        self.durability.generation.replace(number) != Some(number)
    }

    /// Returns the start and the end of about `bytes` of the oldest backlog, which the caller must fsync. The end is
    /// that of a batch, as the flushed mark must be. The segment stays dirty only if more follows.
    pub(crate) fn take_portion(&mut self, bytes: u64, local_end: u64) -> (u64, FlushedMark) {
        let start = self.data_end() - self.backlog_bytes();
        let entries = self.index().entries();
        let boundary = entries.get(entries.partition_point(|(_, position)| *position < start + bytes)).copied();
        self.durability.dirty = boundary.is_some();
        let (index, position) = boundary.unwrap_or((local_end, self.data_end()));
        (start, FlushedMark { position, index })
    }

    /// Removes the bytes below `position` from the backlog, and returns how many they were.
    pub(crate) fn release_backlog(&mut self, position: u64) -> u64 {
        let released = self.backlog_bytes().saturating_sub(self.data_end().saturating_sub(position));
        self.durability.backlog_bytes -= released;
        released
    }

    pub(crate) fn record_fsync(&mut self, position: u64) {
        self.durability.fsynced_position = position;
    }

    pub(crate) fn record_failed_fsync(&mut self) {
        self.durability.fsync_failed = true;
    }

    /// Sets the `clean` flag if the segment is idle and fully durable. Returns true if this call has set it.
    pub(crate) fn flag_clean_if_idle(&mut self) -> bool {
        let is_durable = !self.fsync_failed() && (self.durable_position() >= self.data_end() || self.next_index() == 0);
        let is_idle = self.is_drained() && !self.is_dirty() && !self.has_ended();
        is_durable && is_idle && !replace(&mut self.durability.clean, true)
    }

    /// Records that the segment has no clean marker on disk.
    pub(crate) fn unflag_clean(&mut self) {
        self.durability.clean = false;
    }

    pub(super) fn check_durability(&self, uid: SegmentUid, durability: Durability) {
        let DurabilityState { dirty, clean, backlog_bytes, .. } = self.durability;
        assert!(!(clean && dirty), "segment {uid} was written while it had a clean marker");
        // The footer may have truncated data that was fsynced.
        let is_written = self.durable_position() <= self.data_end() || self.footer == FooterState::Written;
        assert!(is_written, "invariant 6: segment {uid} counts unwritten bytes as fsynced");
        let backlog_max = if durability == Durability::PageCache { self.data_end() } else { 0 };
        assert!(backlog_bytes <= backlog_max, "invariant 7: segment {uid} has a backlog that cannot be written back");
    }
}
