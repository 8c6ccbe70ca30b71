//! Divides the free space of the segments' file system among records, preallocation and compaction.
//!
//! ```text
//! │ records │ preallocated │ available │ reserve │
//! ```
//! *Invariant:* preallocation does not keep writes blocked. A write that finds no space first takes back what other
//! segments have preallocated, and so does the trial that unblocks a full disk.
//!
//! *Invariant:* the reserve is only for what empties a disk that producers have filled. A pass of compaction writes its
//! output before it deletes its inputs, and a consumer group writes to its coordinator's log before it can read a backlog.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use walrus_common::disk_space::DiskSpace;
use walrus_common::types::SegmentUid;

use crate::disk::segment_files;
use crate::segment::Inner;
use crate::segment::state::FooterState;
use crate::{Shared, Store};

/// Minimum number of tracked segments at which the sealed ones are swept out.
const SWEEP_MIN: usize = 64;
/// The coordinators leave this fraction of the reserve to compaction and to the metadata.
const LAST_RESERVE_SHARE: u64 = 4;

/// The segments whose files may hold space that they have not written yet.
#[derive(Debug, Default)]
pub(crate) struct Space {
    preallocated: Mutex<Preallocated>,
    /// Compaction's unfinished outputs. Each node runs one pass at a time, so there are few.
    outputs: Mutex<BTreeMap<SegmentUid, Weak<Inner>>>,
    /// Present if the last reservation allocated nothing.
    unreported: Mutex<Option<Unreported>>,
}

/// An estimate of the used space that a file system without preallocation still reports as free. Btrfs updates its
/// figure only when it commits, by default every 30 s, and producers could use up the reserve in between.
#[derive(Debug, Default)]
struct Unreported {
    /// The free space as last reported.
    reported_bytes: u64,
    /// The writeback backlog when that figure changed, plus the reservations since then.
    bytes: u64,
}

impl Unreported {
    /// Returns the free space, given what the file system reports now.
    fn free_bytes(&mut self, reported_bytes: u64, backlog_bytes: u64) -> u64 {
        if reported_bytes != self.reported_bytes {
            *self = Unreported { reported_bytes, bytes: backlog_bytes };
        }
        reported_bytes.saturating_sub(self.bytes)
    }
}

#[derive(Debug, Default)]
struct Preallocated {
    segments: BTreeMap<SegmentUid, Weak<Inner>>,
    /// Number of segments at which the sealed ones are removed.
    sweep_at: usize,
}

impl Store {
    /// Returns the size and the free space of the segments' file system, if they are known.
    pub fn disk_space(&self) -> Option<DiskSpace> {
        self.running.shared.space.volume(&self.running.shared)
    }

    /// Returns the size of the segments' file system in bytes, if it is known.
    pub fn total_bytes(&self) -> Option<u64> {
        segment_files::volume(self.running.shared.files.dir()).map(|volume| volume.total_bytes)
    }

    /// Returns the free bytes on the segments' file system, including the reserve, or 0 if unknown.
    pub fn free_bytes(&self) -> u64 {
        segment_files::volume(self.running.shared.files.dir()).map_or(0, |volume| volume.free_bytes)
    }

    /// Returns the free bytes that are kept for compaction and the coordinators. Producers cannot use them.
    pub fn reserve_bytes(&self) -> u64 {
        self.disk_space().map_or(0, DiskSpace::reserve_bytes)
    }

    /// Returns the free bytes that records may use, or `u64::MAX` if unknown.
    pub fn available_bytes(&self) -> u64 {
        self.running.shared.space.available(&self.running.shared)
    }
}

impl Space {
    /// Returns the free bytes that records may use, or `u64::MAX` if the file system does not report them. Also
    /// updates the pressure.
    pub(crate) fn available(&self, shared: &Shared) -> u64 {
        let Some(volume) = self.volume(shared) else { return u64::MAX };
        // The simulation keeps its files on a real file system, whose free space would make no two runs alike.
        if !cfg!(feature = "sim") {
            shared.health.set_space_pressure(volume.pressure());
        }
        // What the outputs have taken counts as part of the reserve. Otherwise a pass would block the producers of a
        // disk that still has space for them.
        volume.free_bytes.saturating_sub(volume.reserve_bytes().saturating_sub(self.output_bytes()))
    }

    /// Like [`Space::available`], for the partitions to which [the reserve is open](crate::Health::open_reserve_to).
    pub(crate) fn available_with_reserve(&self, shared: &Shared) -> u64 {
        let kept_bytes = |volume: DiskSpace| volume.reserve_bytes() / LAST_RESERVE_SHARE;
        self.volume(shared).map_or(u64::MAX, |volume| volume.free_bytes.saturating_sub(kept_bytes(volume)))
    }

    /// Returns the free bytes that this segment may use. An output of compaction may use all.
    pub(crate) fn available_to(&self, segment: &Inner) -> u64 {
        let (shared, uid) = (&segment.shared, segment.spec.uid);
        if uid.rewrite() > 0 {
            self.volume(shared).map_or(u64::MAX, |volume| volume.free_bytes)
        } else if shared.health.may_use_reserve(uid.partition_id) {
            self.available_with_reserve(shared)
        } else {
            self.available(shared)
        }
    }

    fn volume(&self, shared: &Shared) -> Option<DiskSpace> {
        let mut volume = segment_files::volume(shared.files.dir())?;
        if let Some(unreported) = &mut *self.unreported.lock() {
            volume.free_bytes = unreported.free_bytes(volume.free_bytes, shared.throttle.backlog_bytes());
        }
        Some(volume)
    }

    /// Records that a file's reservation has grown by `bytes`, and now ends at `end`.
    pub(crate) fn record_reservation(&self, file: &File, end: u64, bytes: u64) {
        let is_allocated = file.metadata().is_ok_and(|file| file.blocks() * 512 >= end);
        let mut unreported = self.unreported.lock();
        if is_allocated {
            *unreported = None;
        } else {
            unreported.get_or_insert_default().bytes += bytes;
        }
    }

    /// Returns the size of the unfinished outputs.
    pub(crate) fn output_bytes(&self) -> u64 {
        let mut bytes = 0;
        self.outputs.lock().retain(|_, output| {
            let Some(output) = output.upgrade() else { return false };
            let state = output.state();
            let is_unfinished = matches!(state.footer(), FooterState::NotRequested | FooterState::Requested);
            bytes += if is_unfinished { state.data_end() } else { 0 };
            is_unfinished
        });
        bytes
    }

    /// Records that the segment has preallocated space. The caller must not hold the segment's state lock.
    pub(crate) fn track(&self, segment: &Arc<Inner>) {
        let uid = segment.spec.uid;
        if uid.rewrite() > 0 {
            self.outputs.lock().insert(uid, Arc::downgrade(segment));
            return;
        }
        let mut preallocated = self.preallocated.lock();
        if preallocated.segments.len() >= preallocated.sweep_at {
            let is_open = |segment: Arc<Inner>| segment.state().sealed_count().is_none();
            preallocated.segments.retain(|_, segment| segment.upgrade().is_some_and(is_open));
            preallocated.sweep_at = (2 * preallocated.segments.len()).max(SWEEP_MIN);
        }
        preallocated.segments.insert(uid, Arc::downgrade(segment));
    }

    /// Deletes the spare and expired files, and releases the preallocated space of every segment that is not being
    /// written. Blocks.
    pub(crate) fn reclaim(&self, shared: &Shared) {
        shared.spares.release_all(shared);
        let segments = std::mem::take(&mut self.preallocated.lock().segments);
        for segment in segments.values().filter_map(Weak::upgrade) {
            if !try_release(&segment) {
                self.track(&segment);
            }
        }
    }
}

/// Releases the space past the end of a segment's file. Returns false if a write is in flight.
fn try_release(segment: &Arc<Inner>) -> bool {
    {
        let mut state = segment.state();
        // The footer releases the space of these. It is written without the write slot, and could be cut off.
        if state.has_ended() {
            return true;
        }
        // Take the write slot. A batch that was written between reading and setting the length would be cut off.
        if !state.take_write_slot() {
            return false;
        }
    }
    // A write may be waiting for thousands of these calls, so each one counts as progress.
    let _io_guard = segment.begin_operation();
    match truncate_at_end(segment) {
        Ok(length) => segment.state().record_reservation(length),
        Err(error) => tracing::debug!(segment = %segment.spec.uid, %error, "failed to release preallocated space"),
    }
    if segment.release_write_slot() {
        segment.enqueue();
    }
    true
}

/// Truncates the file at its own length, which frees the blocks past it. Returns that length.
fn truncate_at_end(segment: &Inner) -> io::Result<u64> {
    let file = segment.shared.files.get(segment.spec.uid)?;
    let length = file.metadata()?.len();
    file.set_len(length).map(|()| length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_that_allocate_nothing_count_as_used_until_the_reported_space_changes() {
        let space = Space::default();
        let file = tempfile::tempfile().unwrap();
        let free = |reported, backlog| space.unreported.lock().as_mut().map(|it| it.free_bytes(reported, backlog));
        space.record_reservation(&file, 10, 10);
        assert_eq!(free(1000, 10), Some(990));
        space.record_reservation(&file, 110, 100);
        assert_eq!([free(1000, 0), free(900, 5)], [Some(890), Some(895)]);
        space.record_reservation(&file, 0, 0);
        assert_eq!(free(900, 5), None, "the file system counts what it has allocated");
    }
}
