//! Reused files: a busy partition's next segment overwrites an [expired] file instead of allocating new blocks, which
//! speeds up a saturated disk. See `docs/decisions/022`.
//!
//! ```text
//! │ header page │ batches, fsynced │ batches, in the page cache │ old bytes … │
//!                     flushed mark ┘                 reuse mark ┘
//! ```
//! *Invariant:* old bytes never become records, after any crash. Checksums cannot ensure that, because a producer chose
//! those bytes and could have imitated a batch. Instead nothing looks at a byte that a mark does not vouch for:
//!
//! 1. The file has a durable [`ReuseMark`] before it gets a segment's name, and keeps it until it is *trimmed*, which
//!    means that the old bytes are durably cut off. It is an ordinary file from then on, and can get its footer.
//! 2. After a power failure, any page that was not fsynced may still hold old bytes, so the file ends at the flushed
//!    mark. An fsync therefore counts only once that mark is durable too.
//! 3. A page-cache write advances the reuse mark before it is acknowledged. After a process crash, the file ends at the
//!    higher of the two marks.
//! 4. A synced write is acknowledged only once the journal has its [range](crate::format::DurableRange), which gets
//!    there with the batches or after they are durable. Replay advances the flushed mark over adjoining ranges, before
//!    the file is trimmed. A segment gets a reused file only once, so no range of an earlier file applies to it.
//!
//! This assumes that the device writes each sector either whole or not at all.
//!
//! *Invariant:* old bytes leave the disk. They wait for at most [`HOLD_TIME`] as an expired file, as a spare file, and
//! in a segment's file. An untrimmed file has a second name, `.reused`, by which the next startup finds it.

pub(crate) mod expired;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::platform::disk::Disk;
use walrus_common::types::{Durability, PartitionId, SegmentUid};

use crate::disk::segment_files::Files;
use crate::flush::background;
use crate::format::{DATA_START, REUSE_MARK_POSITION, ReuseMark};
use crate::recovery::marks::Marks;
use crate::recovery::{self, salvage};
use crate::segment::Inner;
use crate::{Shared, Store};

/// How long a file is kept in each of its stages: expired, spare, and reused but not trimmed.
pub(crate) const HOLD_TIME: Duration = Duration::from_secs(if cfg!(feature = "sim") { 2 } else { 60 });
/// The block size of the file systems that reuse files.
const BLOCK_BYTES: u64 = 4096;

/// The segments whose files hold old bytes.
#[derive(Debug, Default)]
pub(crate) struct Reused {
    /// Each handle, and when it got its file.
    segments: Mutex<BTreeMap<SegmentUid, (Arc<Inner>, Instant)>>,
    /// The number of each partition's last segment that got a reused file.
    last_numbers: Mutex<BTreeMap<PartitionId, u64>>,
    /// The store has [`crate::format::STORE_VERSION`], so no earlier release can open it and miss the ranges.
    allows_synced: AtomicBool,
    total: AtomicU64,
}

impl Store {
    /// Returns how many segments have overwritten an expired file since the store was opened.
    pub fn reused_files(&self) -> u64 {
        self.running.shared.reused.total.load(Ordering::Relaxed)
    }
}

impl Reused {
    /// Returns true if the segment may get a reused file.
    pub(crate) fn allows(&self, uid: SegmentUid, durability: Durability) -> bool {
        let is_first = self.last_numbers.lock().get(&uid.partition_id).is_none_or(|last| *last < uid.number);
        is_first && (durability == Durability::PageCache || self.allows_synced())
    }

    pub(crate) fn allows_synced(&self) -> bool {
        self.allows_synced.load(Ordering::Acquire)
    }

    pub(crate) fn set_allows_synced(&self, is_allowed: bool) {
        self.allows_synced.store(is_allowed, Ordering::Release);
    }

    /// Records that the segment's file is a reused one. The caller has the write slot.
    pub(crate) fn add(&self, segment: &Arc<Inner>) {
        segment.state().set_reused(true);
        self.segments.lock().insert(segment.spec.uid, (Arc::clone(segment), Instant::now()));
        self.last_numbers.lock().insert(segment.spec.uid.partition_id, segment.spec.uid.number);
        self.total.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the handle that writes the segment's file, if that holds old bytes.
    pub(crate) fn get(&self, uid: SegmentUid) -> Option<Arc<Inner>> {
        self.segments.lock().get(&uid).map(|(segment, _)| Arc::clone(segment))
    }

    /// Deletes the segment's file under both of its names, if it holds old bytes. Blocks.
    pub(crate) fn remove(&self, shared: &Shared, uid: SegmentUid) -> io::Result<()> {
        let Some(segment) = self.get(uid) else { return Ok(()) };
        // Without the lock, a trim that has already begun could truncate a later file of the same segment.
        let _flushing = segment.flushing.lock();
        shared.files.remove(uid)?;
        self.release(&segment);
        Ok(())
    }

    /// Trims the file that an earlier handle of the segment has left, if it holds old bytes. Blocks.
    pub(crate) fn take_over(&self, uid: SegmentUid) -> io::Result<()> {
        let Some(earlier) = self.get(uid) else { return Ok(()) };
        // A write that ended after the trim would put the reuse mark back, and hide the batches of the new handle.
        earlier.drain();
        trim(&earlier)
    }

    /// Trims the files that were reused at a time that `is_due`. Returns false if one was skipped, because it is
    /// being written. Blocks.
    pub(crate) fn trim_if(&self, is_due: impl Fn(Instant) -> bool) -> bool {
        let if_due = |(segment, since): &(Arc<Inner>, Instant)| is_due(*since).then(|| Arc::clone(segment));
        let due: Vec<Arc<Inner>> = self.segments.lock().values().filter_map(if_due).collect();
        due.iter().filter(|segment| !try_trim(segment)).count() == 0
    }

    /// Records that the file has no old bytes any longer. The caller holds the segment's `flushing` lock.
    fn release(&self, segment: &Inner) {
        if segment.state().set_reused(false) {
            self.segments.lock().remove(&segment.spec.uid);
            let files = &segment.shared.files;
            files.discard(&files.reused_path(segment.spec.uid));
        }
    }
}

/// Returns the zeros to write after a batch that ends at position `end` of a reused file. They complete the block,
/// which the kernel would otherwise read from the device first. They are no part of the batch, and the next one
/// replaces them.
pub(crate) fn zeros_after(end: u64) -> &'static [u8] {
    static ZEROS: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];
    &ZEROS[..(end.next_multiple_of(BLOCK_BYTES) - end) as usize]
}

/// Advances the reuse mark after a write that ended at `written_end`. The caller still has the write slot.
pub(crate) fn advance_mark(disk: &dyn Disk, file: &File, written_end: u64) -> io::Result<()> {
    disk.write(file, REUSE_MARK_POSITION, &mut [IoSlice::new(&ReuseMark { written_end }.encode())], false)
}

/// Returns the header page of a reused file that has no header and no batch yet.
pub(crate) fn blank_header_page() -> [u8; DATA_START as usize] {
    let mut page = [0; DATA_START as usize];
    let mark = ReuseMark { written_end: DATA_START }.encode();
    page[REUSE_MARK_POSITION as usize..][..mark.len()].copy_from_slice(&mark);
    page
}

/// Trims a segment's file unless a write is in flight. In that case returns false, and the next write trims it, because
/// a saturated segment may never be idle.
fn try_trim(segment: &Arc<Inner>) -> bool {
    segment.state().request_trim();
    if !segment.state().take_write_slot() {
        return false;
    }
    if let Err(error) = trim(segment)
        && segment.state().failure().is_none()
    {
        segment.fail(&error, "fsync");
    }
    if segment.release_write_slot() {
        segment.enqueue();
    }
    true
}

/// Trims a segment's file if it holds old bytes. No write may be in flight or begin. An error counts as a failed fsync.
pub(crate) fn trim(segment: &Inner) -> io::Result<()> {
    // An fsync between the two steps below would leave its flushed mark unsynced while the reuse mark is still durable.
    let _flushing = segment.flushing.lock();
    let state = segment.state();
    if !state.is_reused() {
        return Ok(());
    }
    let end = state.write_position();
    let is_suspect = state.fsync_failed();
    drop(state);
    let shared = &segment.shared;
    match trim_file(&shared.files, &*shared.disk, segment.spec.uid, end, is_suspect) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            background::record_failed_fsync(segment);
            return Err(error);
        }
        _ => segment.state().record_trim(),
    }
    shared.reused.release(segment);
    Ok(())
}

/// Trims a file that no handle has open, if it has a reuse mark. `lost_page_cache` is true after a power failure,
/// and `is_suspect` if an fsync of the file may have failed.
pub(crate) fn trim_by_marks(
    files: &Files,
    disk: &dyn Disk,
    uid: SegmentUid,
    lost_page_cache: bool,
    is_suspect: bool,
) -> io::Result<()> {
    let file = files.get(uid)?;
    let Some(end) = Marks::read(&file, disk)?.end_of_reused(lost_page_cache) else { return Ok(()) };
    trim_file(files, disk, uid, end.min(file.metadata()?.len()), is_suspect)
}

fn trim_file(files: &Files, disk: &dyn Disk, uid: SegmentUid, end: u64, is_suspect: bool) -> io::Result<()> {
    let file = files.truncate(uid, end)?;
    if is_suspect {
        // The device still has old bytes where a failed fsync has lost a page, and another fsync would not write it.
        recovery::rewrite(&file, disk)?;
    }
    // Without this fsync, a power failure could undo the truncation or a write, and leave old bytes without a mark.
    disk.flush(&file)?;
    disk.write(&file, REUSE_MARK_POSITION, &mut [IoSlice::new(&[0; ReuseMark::BYTES])], true)
}

/// Trims the files that an earlier incarnation has left with old bytes. This must precede the record of the new
/// incarnation, because the one after that could no longer tell that the power has failed.
pub(crate) fn trim_at_startup(
    files: &Files,
    disk: &dyn Disk,
    lost_page_cache: bool,
    is_suspect: impl Fn(SegmentUid) -> bool,
) -> io::Result<()> {
    for uid in files.list_reused()? {
        // A spare file has no other name.
        if fs::exists(files.path(uid))? {
            match trim_by_marks(files, disk, uid, lost_page_cache, is_suspect(uid)) {
                Err(error) if salvage::is_unreadable(&error) => {
                    let file = salvage::zero_unreadable(files, uid, disk)?;
                    // The error may have come from the fsync, and a second one would then succeed without writing.
                    recovery::rewrite(&file, disk)?;
                    trim_by_marks(files, disk, uid, lost_page_cache, false)?;
                }
                trimmed => trimmed?,
            }
        }
        files.discard(&files.reused_path(uid));
    }
    Ok(())
}
