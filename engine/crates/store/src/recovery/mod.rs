//! Crash recovery: determines which records a segment file holds.
//!
//! Everything below the flushed mark was durable, so an invalid batch there is *corruption*. It is reported, reads of
//! its range fail, and the records after it are kept.
//!
//! Above the mark, the segment ends at the first invalid batch. After a process crash that is a torn write, which was
//! never acknowledged. After a power failure, a page-cache segment may also have lost acknowledged records.

pub(crate) mod consistency;
pub(crate) mod data_dir;
pub(crate) mod footer;
#[cfg(test)]
mod golden;
pub(crate) mod salvage;
pub(crate) mod startup;

use std::fs::File;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use walrus_common::platform::disk::Disk;
use walrus_common::types::{Durability, Epoch, SegmentUid};

pub(crate) use self::footer::read_footer;
use crate::disk::segment_files::Files;
use crate::format::{
    BATCH_HEADER_BYTES, BATCH_MAGIC_BYTES, BatchHeader, DATA_START, FileHeader, FlushedMark, Footer, FormatError,
    MARK_POSITION,
};
use crate::segment::index::SparseIndex;
use crate::segment::state::{FooterState, State};
use crate::segment::summary::Summarizer;
use crate::segment::{Inner, Segment};
use crate::write::background_fsync;
use crate::write::background_fsync::with_sticky_failure;
use crate::{Observer, Recovered, SegmentSpec, Shared, StoreError};

/// Size of one read during a scan.
const WINDOW_BYTES: u64 = 1024 * 1024;

/// See [`crate::Store::recover`].
pub(crate) fn recover(shared: &Arc<Shared>, spec: SegmentSpec) -> Result<(Segment, Recovered), StoreError> {
    let found = find(shared, spec, None)?;
    found.0.close();
    Ok(found)
}

/// See [`crate::Store::open_replica`].
pub(crate) fn reopen(
    shared: &Arc<Shared>,
    spec: SegmentSpec,
    observer: Arc<dyn Observer>,
) -> Result<(Segment, Recovered), StoreError> {
    let (segment, recovered) = find(shared, spec, Some(observer))?;
    // Reject local appends, because other replicas may hold records of an earlier incarnation that this one lacks.
    segment.close();
    let entry = shared.fences.get(spec.uid);
    #[cfg(feature = "sim")]
    segment.trace_step(walrus_common::sim::steps::Step::Found {
        length: recovered.count,
        epoch: entry.map_or(Epoch::NONE, |entry| entry.fence_epoch),
    });
    let mut state = segment.inner().state.lock();
    state.fence_epoch = entry.map_or(Epoch::NONE, |entry| entry.fence_epoch);
    state.clean = entry.is_some_and(|entry| entry.clean_length.is_some());
    drop(state);
    Ok((segment, recovered))
}

fn find(
    shared: &Arc<Shared>,
    spec: SegmentSpec,
    observer: Option<Arc<dyn Observer>>,
) -> Result<(Segment, Recovered), StoreError> {
    let clean_length = shared.fences.get(spec.uid).and_then(|entry| entry.clean_length);
    let possible_loss = |count| {
        shared.machine_crashed
            && spec.durability == Durability::PageCache
            && clean_length.is_none_or(|clean_length| count < clean_length)
    };
    let what = || format!("recovering {}", shared.files.path(spec.uid).display());
    let file = match shared.files.get(spec.uid) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(missing(shared, spec, possible_loss(0), observer));
        }
        Err(error) => return Err(StoreError::io(what(), error)),
    };
    let was_suspect = shared.is_suspect(spec.uid);
    if was_suspect {
        rewrite(&file, &*shared.disk).map_err(|error| StoreError::io(what(), error))?;
        shared.suspect_files.lock().remove(&spec.uid);
    }
    if let Some(closed) = read_footer(&file, &*shared.disk, spec.uid).map_err(|error| StoreError::io(what(), error))? {
        if was_suspect {
            // The rewrite made the entire file durable.
            shared.fences.forget(&[spec.uid])?;
        }
        return Ok(open_finished(shared, spec, closed, observer));
    }
    let mut summarizer = Summarizer::new(&shared.summary_budget);
    let scan = scan(&file, shared, &spec, u64::MAX, |batch| summarizer.add([batch]))
        .map_err(|error| StoreError::io(what(), error))?;
    if scan.torn_bytes > 0 {
        tracing::info!(segment = %spec.uid, torn_bytes = scan.torn_bytes, "truncating a torn tail");
    }
    if scan.count == 0 {
        // Even the header may be torn, so let the first append recreate the file.
        return Ok(missing(shared, spec, possible_loss(0), observer));
    }
    if scan.header_corrupt {
        repair_header(shared, &spec, &file)?;
    }
    let recovered = Recovered {
        count: scan.count,
        epoch: scan.epoch,
        possible_loss: possible_loss(scan.count) || scan.header_corrupt,
        corrupt_ranges: scan.corrupt_ranges.clone(),
    };
    shared.files.truncate(spec.uid, scan.end).map_err(|error| StoreError::io(what(), error))?;
    // A truncation must be fsynced, or the torn bytes could reappear after records that are appended later.
    let on_device = shared.flushed.lock().has(spec.uid) && scan.torn_bytes == 0 && !scan.header_corrupt;
    let segment = Segment::new(shared, spec, scan.count, scan.into_state(), observer);
    *segment.inner().summarizer.lock() = summarizer;
    // Make the recovered records durable before reporting them, so that another crash cannot take them back.
    if on_device {
        background_fsync::mark(segment.inner()).map_err(|error| StoreError::io(what(), error))?;
    } else if let Err(error) = background_fsync::flush(segment.inner()) {
        // Without this flag, a retry would read the pages from the cache and its fsync would appear to succeed.
        shared.fences.record([spec.uid], |entry| entry.suspect = true)?;
        return Err(StoreError::io(what(), error));
    }
    Ok((segment, recovered))
}

/// Rewrites a corrupt file header. Marks the replica suspect first, because the flushed mark in the same page is lost
/// too, and with it the only evidence of how long the file was.
fn repair_header(shared: &Shared, spec: &SegmentSpec, file: &File) -> Result<(), StoreError> {
    tracing::error!(segment = %spec.uid, "repairing a corrupt file header; the replica may have lost its last records");
    shared.fences.record([spec.uid], |entry| entry.suspect = true)?;
    let header = FileHeader { uid: spec.uid, epoch: spec.epoch, durability: spec.durability }.encode();
    let written = shared.disk.write(file, 0, &mut [IoSlice::new(&header)], false);
    written.map_err(|error| StoreError::io(format!("repairing the header of segment {}", spec.uid), error))
}

/// Rewrites and fsyncs a file. After a failed fsync the kernel marks the pages clean, so the cache can hold data that
/// is not on the device, and another fsync alone would not write it.
fn rewrite(file: &File, disk: &dyn Disk) -> io::Result<()> {
    let (mut position, length) = (0, file.metadata()?.len());
    while position < length {
        let mut bytes = vec![0; WINDOW_BYTES.min(length - position) as usize];
        disk.read(file, position, &mut bytes)?;
        disk.write(file, position, &mut [IoSlice::new(&bytes)], false)?;
        position += bytes.len() as u64;
    }
    disk.flush(file)
}

/// Opens a file that has a footer as sealed, even if this node's metadata has not caught up with the seal. The fence
/// entry is gone by now, so the sealed count is what rejects a stale leader.
fn open_finished(
    shared: &Arc<Shared>,
    spec: SegmentSpec,
    (footer, index): (Footer, SparseIndex),
    observer: Option<Arc<dyn Observer>>,
) -> (Segment, Recovered) {
    let state = State {
        index,
        durable_position: footer.data_end,
        reserved_end: footer.data_end,
        loaded: true,
        closed: true,
        sealed_count: Some(footer.count),
        footer: FooterState::Written,
        ..State::default()
    };
    let segment = Segment::new(shared, spec, footer.count, state, observer);
    let recovered =
        Recovered { count: footer.count, epoch: footer.epoch, possible_loss: false, corrupt_ranges: Vec::new() };
    (segment, recovered)
}

fn missing(
    shared: &Arc<Shared>,
    spec: SegmentSpec,
    possible_loss: bool,
    observer: Option<Arc<dyn Observer>>,
) -> (Segment, Recovered) {
    let segment = Segment::new(shared, spec, 0, State { loaded: true, ..State::default() }, observer);
    (segment, Recovered { count: 0, epoch: Epoch::NONE, possible_loss, corrupt_ranges: Vec::new() })
}

/// Loads the index of a sealed segment on first use, from the footer or by scanning the file.
pub(crate) fn load_if_sealed(segment: &Inner) -> Result<(), StoreError> {
    let count = {
        let state = segment.state.lock();
        match (state.loaded, state.sealed_count) {
            (false, Some(count)) if count > 0 => count,
            _ => return Ok(()),
        }
    };
    let shared = &segment.shared;
    let path = shared.files.path(segment.spec.uid);
    let failed = |error| StoreError::io(format!("opening {}", path.display()), error);
    let file = shared.files.get(segment.spec.uid).map_err(failed)?;
    let loaded = match read_footer(&file, &*shared.disk, segment.spec.uid).map_err(failed)? {
        Some((footer, index)) if footer.count == count => {
            State { index, durable_position: footer.data_end, ..State::default() }
        }
        _ => {
            tracing::info!(segment = %segment.spec.uid, "no valid footer; scanning");
            let mut summarizer = Summarizer::new(&shared.summary_budget);
            let scan = scan(&file, shared, &segment.spec, count, |batch| summarizer.add([batch])).map_err(failed)?;
            *segment.summarizer.lock() = summarizer;
            scan.into_state()
        }
    };
    let mut state = segment.state.lock();
    state.index = loaded.index;
    state.durable_position = loaded.durable_position;
    state.corrupt_ranges = loaded.corrupt_ranges;
    state.loaded = true;
    Ok(())
}

/// A summary of a sealed segment's file.
#[derive(Debug, Default)]
pub(crate) struct Held {
    /// Number of records in the file, capped at the sealed count.
    pub(crate) count: u64,
    has_corruption: bool,
    /// The file has a footer, which implies that its data was fsynced.
    ended: bool,
}

/// Returns true if a sealed segment's file holds all `count` records without corruption. Fsyncs it if necessary.
pub(crate) fn is_complete(segment: &Inner, count: u64) -> Result<bool, StoreError> {
    let held = held(segment, count)?;
    let is_complete = held.count >= count && !held.has_corruption;
    if is_complete && !held.ended && count > 0 {
        // An earlier incarnation may have left the data in the page cache only.
        let shared = &segment.shared;
        let flush = || shared.disk.flush(&*shared.files.get(segment.spec.uid)?);
        let flushed = with_sticky_failure(segment, flush);
        flushed.map_err(|error| StoreError::io(format!("fsyncing segment {}", segment.spec.uid), error))?;
    }
    Ok(is_complete)
}

/// Inspects the file of a sealed segment up to record `count`.
pub(crate) fn held(segment: &Inner, count: u64) -> Result<Held, StoreError> {
    let shared = &segment.shared;
    let path = shared.files.path(segment.spec.uid);
    let failed = |error| StoreError::io(format!("checking {}", path.display()), error);
    let file = match shared.files.get(segment.spec.uid) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Held::default()),
        Err(error) => return Err(failed(error)),
    };
    if let Some((footer, _)) = read_footer(&file, &*shared.disk, segment.spec.uid).map_err(failed)? {
        return Ok(Held { count: footer.count.min(count), has_corruption: false, ended: true });
    }
    let found = scan(&file, shared, &segment.spec, count, |_| {}).map_err(failed)?;
    Ok(Held { count: found.count.min(count), has_corruption: !found.corrupt_ranges.is_empty(), ended: false })
}

/// Fsyncs every segment file that an earlier incarnation may have left dirty. Files with a footer are already durable.
pub(crate) fn fsync_all(files: &Files, disk: &dyn Disk) -> io::Result<()> {
    for uid in files.list()? {
        let file = files.get(uid)?;
        // If the end of the file is unreadable, assume that it has no footer.
        if !matches!(read_footer(&file, disk, uid), Ok(Some(_))) {
            disk.flush(&file)?;
        }
    }
    Ok(())
}

/// The result of scanning a segment file.
#[derive(Debug, Default)]
struct Scan {
    count: u64,
    epoch: Epoch,
    end: u64,
    torn_bytes: u64,
    index: SparseIndex,
    corrupt_ranges: Vec<Range<u64>>,
    header_corrupt: bool,
}

impl Scan {
    fn into_state(self) -> State {
        State {
            index: self.index,
            durable_position: self.end,
            reserved_end: self.end,
            corrupt_ranges: self.corrupt_ranges,
            loaded: true,
            ..State::default()
        }
    }
}

/// Reads and verifies the batches of a file, up to record `limit`. Passes each valid batch to `visit`.
fn scan(
    file: &File,
    shared: &Shared,
    spec: &SegmentSpec,
    limit: u64,
    mut visit: impl FnMut(&[u8]),
) -> io::Result<Scan> {
    let (disk, uid) = (&*shared.disk, spec.uid);
    let mut window = Window::new(file, disk)?;
    let header = window.at(0, FileHeader::BYTES as u64)?.map(FileHeader::decode);
    let mark = window.at(MARK_POSITION, FlushedMark::BYTES as u64)?.map(FlushedMark::decode).unwrap_or_default();
    let is_unmarked = mark == FlushedMark::default();
    // After a power failure, any page that was not fsynced may be missing. Otherwise a gap is corruption, even if the
    // flushed mark that would prove it is lost.
    let is_torn =
        spec.durability == Durability::PageCache && (shared.machine_crashed || shared.fences.may_be_torn(uid));
    let header_corrupt = match header {
        Some(Ok(header)) if header.uid == uid => false,
        Some(Err(FormatError::Version(found))) => {
            return Err(io::Error::other(format!("unsupported format version {found}")));
        }
        Some(Ok(header)) if !is_unmarked => {
            return Err(io::Error::other(format!("the file belongs to segment {}", header.uid)));
        }
        // No record is acknowledged before the header is written, so a file with no header and no batches is empty.
        _ if is_unmarked && !window.has_batches(uid, is_torn)? => {
            return Ok(Scan { end: DATA_START, ..Scan::default() });
        }
        _ => true,
    };
    let is_corrupt = header_corrupt || shared.fences.get(uid).is_some_and(|entry| entry.suspect);
    let marked_end = if is_corrupt && !is_torn { window.length } else { mark.position };
    let mut scan = Scan { end: DATA_START, header_corrupt, ..Scan::default() };
    let mut verified = 0;
    while scan.count < limit {
        if let Some(batch) = window.batch(scan.end, uid)?.filter(|batch| batch.base_index == scan.count) {
            visit(window.at(scan.end, batch.total_bytes())?.unwrap_or_default());
            scan.take(&batch);
            verified += u64::from(batch.count);
        } else if scan.end >= marked_end || !scan.skip_corruption(&mut window, uid, mark)? {
            break;
        }
    }
    let corrupt: u64 = scan.corrupt_ranges.iter().map(|range| range.end - range.start).sum();
    assert_eq!(verified + corrupt, scan.count, "invariant 5: each record of segment {uid} is verified or reported");
    let keeps_fsynced_data = scan.count >= limit || scan.end >= mark.position.min(window.length);
    assert!(keeps_fsynced_data, "invariant 5: the scan of segment {uid} stopped below the flushed mark");
    scan.torn_bytes = window.nonzero_after(scan.end)?;
    Ok(scan)
}

impl Scan {
    fn take(&mut self, batch: &BatchHeader) {
        self.index.record(batch.base_index, self.end);
        self.count = batch.base_index + u64::from(batch.count);
        self.epoch = batch.epoch;
        self.end += batch.total_bytes();
    }

    /// Skips to the next valid batch after a corrupt one. If there is none, records the range up to the flushed mark as
    /// corrupt and returns false.
    fn skip_corruption(&mut self, window: &mut Window<'_>, uid: SegmentUid, mark: FlushedMark) -> io::Result<bool> {
        if let Some((found, batch)) = window.next_batch(self.end + 1, uid, self.count + 1)? {
            self.corrupt_ranges.push(self.count..batch.base_index);
            self.end = found;
            self.count = batch.base_index;
            self.index.record_always(batch.base_index, found);
            return Ok(true);
        }
        if mark.index > self.count {
            self.corrupt_ranges.push(self.count..mark.index);
            self.count = mark.index;
        }
        self.end = self.end.max(mark.position);
        Ok(false)
    }
}

/// A buffered view of a file, so that scanning small batches takes few system calls.
pub(crate) struct Window<'a> {
    file: &'a File,
    disk: &'a dyn Disk,
    length: u64,
    start: u64,
    bytes: Vec<u8>,
}

impl<'a> Window<'a> {
    pub(crate) fn new(file: &'a File, disk: &'a dyn Disk) -> io::Result<Self> {
        Ok(Window { file, disk, length: file.metadata()?.len(), start: 0, bytes: Vec::new() })
    }

    /// Returns the bytes in a range, or `None` if it extends past the end of the file.
    pub(crate) fn at(&mut self, position: u64, length: u64) -> io::Result<Option<&[u8]>> {
        if position + length > self.length {
            return Ok(None);
        }
        let end = self.start + self.bytes.len() as u64;
        if position < self.start || position + length > end {
            let wanted = length.max(WINDOW_BYTES).min(self.length - position);
            self.bytes.resize(wanted as usize, 0);
            self.start = position;
            self.disk.read(self.file, position, &mut self.bytes)?;
        }
        let from = (position - self.start) as usize;
        Ok(Some(&self.bytes[from..from + length as usize]))
    }

    /// Returns the header of the batch at `position` if it is valid and belongs to segment `uid`.
    pub(crate) fn batch(&mut self, position: u64, uid: SegmentUid) -> io::Result<Option<BatchHeader>> {
        let header = self.at(position, BATCH_HEADER_BYTES as u64)?.and_then(|bytes| BatchHeader::decode(bytes).ok());
        let Some(header) = header.filter(|header| header.uid == uid && header.count > 0) else { return Ok(None) };
        let Some(bytes) = self.at(position, header.total_bytes())? else { return Ok(None) };
        Ok(header.verify(bytes).is_ok().then_some(header))
    }

    /// Returns true if the file has a batch of the segment. With `is_torn`, only a batch at the start counts, which
    /// avoids searching the many files that are empty.
    fn has_batches(&mut self, uid: SegmentUid, is_torn: bool) -> io::Result<bool> {
        let first = self.batch(DATA_START, uid)?;
        Ok(first.is_some() || (!is_torn && self.next_batch(DATA_START, uid, 0)?.is_some()))
    }

    /// Returns the position and header of the next valid batch from `position` that starts at `from_index` or later.
    pub(crate) fn next_batch(
        &mut self,
        mut position: u64,
        uid: SegmentUid,
        from_index: u64,
    ) -> io::Result<Option<(u64, BatchHeader)>> {
        while position + BATCH_HEADER_BYTES as u64 <= self.length {
            let Some(found) = self.find_magic(position)? else { break };
            if let Some(batch) = self.batch(found, uid)?.filter(|batch| batch.base_index >= from_index) {
                return Ok(Some((found, batch)));
            }
            position = found + 1;
        }
        Ok(None)
    }

    /// Returns the next position, from `position` on, that holds the batch magic.
    fn find_magic(&mut self, mut position: u64) -> io::Result<Option<u64>> {
        while position < self.length {
            let length = WINDOW_BYTES.min(self.length - position);
            let Some(bytes) = self.at(position, length)? else { break };
            if let Some(found) = bytes.windows(4).position(|four| four == BATCH_MAGIC_BYTES) {
                return Ok(Some(position + found as u64));
            }
            if length < WINDOW_BYTES {
                break;
            }
            position += length - 3;
        }
        Ok(None)
    }

    /// Counts the nonzero bytes after `position`. Preallocated space reads as zeros.
    pub(crate) fn nonzero_after(&mut self, mut position: u64) -> io::Result<u64> {
        let mut count = 0;
        while position < self.length {
            let length = WINDOW_BYTES.min(self.length - position);
            let Some(bytes) = self.at(position, length)? else { break };
            count += bytes.iter().filter(|byte| **byte != 0).count() as u64;
            position += length;
        }
        Ok(count)
    }
}
