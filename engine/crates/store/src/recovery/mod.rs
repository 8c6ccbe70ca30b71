//! Finding out, after a crash, what a segment holds.
//!
//! Below the flushed mark every byte was on the device, so an invalid batch there is *damage*: it
//! is reported, its range is refused, and what follows it stays. Above the mark the log ends at
//! the first invalid batch: that can only be a write that was torn and never acknowledged, unless
//! the machine itself went down, which may have cost the page-cache tier acknowledged records.

mod consistency;
pub(crate) mod data_dir;
pub(crate) mod salvage;
pub(crate) mod startup;

use std::fs::File;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use walrus_common::platform::disk::Disk;
use walrus_common::platform::lock::lock;
use walrus_common::types::{Durability, SegmentUid};

use crate::disk::segment_files::Files;
use crate::format::{
    BATCH_HEADER_BYTES, BATCH_MAGIC_BYTES, BatchHeader, DATA_START, FOOTER_BYTES, FileHeader, FlushedMark, Footer,
    FormatError, MARK_POSITION,
};
use crate::segment::index::SparseIndex;
use crate::segment::state::State;
use crate::segment::{Inner, Segment};
use crate::write::background_fsync;
use crate::write::background_fsync::once_failed_always_failed;
use crate::{Observer, Recovered, SegmentSpec, Shared, StoreError};

/// Bytes that a scan reads at once.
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
    // Its own records it takes no more: those of an earlier run may be with others and not here.
    segment.close();
    let entry = shared.fences.get(spec.uid);
    #[cfg(feature = "sim")]
    segment.took(walrus_common::sim::steps::Step::Found {
        length: recovered.count,
        epoch: entry.map_or(0, |entry| entry.promised),
    });
    let mut state = lock(&segment.inner().state);
    state.promised = entry.map_or(0, |entry| entry.promised);
    state.settled = entry.is_some_and(|entry| entry.settled.is_some());
    drop(state);
    Ok((segment, recovered))
}

fn find(
    shared: &Arc<Shared>,
    spec: SegmentSpec,
    observer: Option<Arc<dyn Observer>>,
) -> Result<(Segment, Recovered), StoreError> {
    let settled = shared.fences.get(spec.uid).and_then(|entry| entry.settled);
    let possible_loss = |count| {
        shared.machine_crashed
            && spec.durability == Durability::PageCache
            && settled.is_none_or(|settled| count < settled)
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
        lock(&shared.unsound).remove(&spec.uid);
    }
    if let Some(closed) = read_footer(&file, &*shared.disk, spec.uid).map_err(|error| StoreError::io(what(), error))? {
        if was_suspect {
            // All of it is on the device now.
            shared.fences.forget(&[spec.uid])?;
        }
        return Ok(closed_for_good(shared, spec, closed, observer));
    }
    let scan = scan(&file, shared, &spec, u64::MAX).map_err(|error| StoreError::io(what(), error))?;
    if scan.torn_bytes > 0 {
        tracing::info!(segment = %spec.uid, torn_bytes = scan.torn_bytes, "cut a torn tail that was never acknowledged");
    }
    if scan.count == 0 {
        // Not even its header is sure to be whole: the first append makes the file anew.
        return Ok(missing(shared, spec, possible_loss(0), observer));
    }
    if scan.header_damaged {
        mend_header(shared, &spec, &file)?;
    }
    let recovered = Recovered {
        count: scan.count,
        epoch: scan.epoch,
        possible_loss: possible_loss(scan.count) || scan.header_damaged,
        damaged: scan.damaged.clone(),
    };
    file.set_len(scan.end).map_err(|error| StoreError::io(what(), error))?;
    // The bytes of a torn tail must never be seen again behind what may be appended here.
    let on_device = shared.flushed.has(spec.uid) && scan.torn_bytes == 0 && !scan.header_damaged;
    let segment = Segment::new(shared, spec, scan.count, scan.into_state(), observer);
    // It counts only once it is on the device: the next crash must not take back what this
    // recovery has shown.
    if on_device {
        background_fsync::mark(segment.inner()).map_err(|error| StoreError::io(what(), error))?;
    } else if let Err(error) = background_fsync::flush(segment.inner()) {
        // The next attempt would find the pages in the cache, and its flush would succeed.
        shared.fences.record([spec.uid], |entry| entry.damaged = true)?;
        return Err(StoreError::io(what(), error));
    }
    Ok((segment, recovered))
}

/// Writes a file's header anew. The mark beside it is gone as well, so that nobody can tell whether the last records are there:
/// that is put on record first.
fn mend_header(shared: &Shared, spec: &SegmentSpec, file: &File) -> Result<(), StoreError> {
    tracing::error!(segment = %spec.uid, "the file's header was damaged; the copy may lack its last records");
    shared.fences.record([spec.uid], |entry| entry.damaged = true)?;
    let header = FileHeader { uid: spec.uid, epoch: spec.epoch, durability: spec.durability }.encode();
    let written = shared.disk.write(file, 0, &mut [IoSlice::new(&header)], false);
    written.map_err(|error| StoreError::io(format!("mending the header of segment {}", spec.uid), error))
}

/// Writes a file once more and flushes it. After a failed flush the kernel takes its pages for clean, so that what the page
/// cache shows may be nowhere else, and the next flush would look like a success.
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

/// The file has its footer: the segment was sealed, whatever the metadata show so soon after a start.
/// What was promised for it is forgotten by now, so this is what refuses a leader of old.
fn closed_for_good(
    shared: &Arc<Shared>,
    spec: SegmentSpec,
    (footer, index): (Footer, SparseIndex),
    observer: Option<Arc<dyn Observer>>,
) -> (Segment, Recovered) {
    let state = State {
        index,
        durable_position: footer.data_end,
        writeback_position: footer.data_end,
        reserved_end: footer.data_end,
        loaded: true,
        closed: true,
        sealed_count: Some(footer.count),
        finishing: true,
        finished: true,
        ..State::default()
    };
    let segment = Segment::new(shared, spec, footer.count, state, observer);
    let recovered = Recovered { count: footer.count, epoch: footer.epoch, possible_loss: false, damaged: Vec::new() };
    (segment, recovered)
}

fn missing(
    shared: &Arc<Shared>,
    spec: SegmentSpec,
    possible_loss: bool,
    observer: Option<Arc<dyn Observer>>,
) -> (Segment, Recovered) {
    let segment = Segment::new(shared, spec, 0, State { loaded: true, ..State::default() }, observer);
    (segment, Recovered { count: 0, epoch: 0, possible_loss, damaged: Vec::new() })
}

/// Fills in the index of a sealed segment at its first read: from the footer, or by a scan.
pub(crate) fn load_if_sealed(segment: &Inner) -> Result<(), StoreError> {
    let count = {
        let state = lock(&segment.state);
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
            scan(&file, shared, &segment.spec, count).map_err(failed)?.into_state()
        }
    };
    let mut state = lock(&segment.state);
    state.index = loaded.index;
    state.durable_position = loaded.durable_position;
    state.damaged = loaded.damaged;
    state.loaded = true;
    Ok(())
}

/// What the file of a sealed segment holds.
#[derive(Debug, Default)]
pub(crate) struct Held {
    /// So many records, from the first one on, up to the segment's end.
    pub(crate) count: u64,
    /// Some of them are damaged.
    damaged: bool,
    /// It has its footer, which is written after everything else was flushed.
    ended: bool,
}

/// Does the file of a sealed segment hold every record below its end, undamaged and on the device?
pub(crate) fn is_whole(segment: &Inner, count: u64) -> Result<bool, StoreError> {
    let held = held(segment, count)?;
    let is_whole = held.count >= count && !held.damaged;
    if is_whole && !held.ended && count > 0 {
        // An earlier run may have left it in the page cache.
        let shared = &segment.shared;
        let flush = || shared.disk.flush(&*shared.files.get(segment.spec.uid)?);
        let flushed = once_failed_always_failed(segment, flush);
        flushed.map_err(|error| StoreError::io(format!("flushing segment {}", segment.spec.uid), error))?;
    }
    Ok(is_whole)
}

/// Looks at the file of a sealed segment, up to record `count`.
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
        return Ok(Held { count: footer.count.min(count), damaged: false, ended: true });
    }
    let found = scan(&file, shared, &segment.spec, count).map_err(failed)?;
    Ok(Held { count: found.count.min(count), damaged: !found.damaged.is_empty(), ended: false })
}

/// Flushes every segment's file that may hold unflushed data of an earlier run. A file gets its footer only
/// after its data was flushed.
pub(crate) fn flush_all(files: &Files, disk: &dyn Disk) -> io::Result<()> {
    for uid in files.list()? {
        let file = files.get(uid)?;
        // One whose end cannot be read may lack it.
        if !matches!(read_footer(&file, disk, uid), Ok(Some(_))) {
            disk.flush(&file)?;
        }
    }
    Ok(())
}

/// The footer and the index of a file that has a valid end.
pub(crate) fn read_footer(file: &File, disk: &dyn Disk, uid: SegmentUid) -> io::Result<Option<(Footer, SparseIndex)>> {
    let length = file.metadata()?.len();
    let Some(at) = length.checked_sub(FOOTER_BYTES as u64) else { return Ok(None) };
    let mut bytes = vec![0; FOOTER_BYTES];
    disk.read(file, at, &mut bytes)?;
    let Ok(footer) = Footer::decode(&bytes) else { return Ok(None) };
    if footer.uid != uid || footer.data_end + footer.total_bytes() != length {
        return Ok(None);
    }
    bytes.resize(footer.total_bytes() as usize, 0);
    disk.read(file, footer.data_end, &mut bytes)?;
    Ok(Footer::decode_index(&bytes).ok().map(|entries| (footer, SparseIndex::from_entries(entries))))
}

/// What a scan found.
#[derive(Debug, Default)]
struct Scan {
    count: u64,
    epoch: u64,
    end: u64,
    torn_bytes: u64,
    index: SparseIndex,
    damaged: Vec<Range<u64>>,
    header_damaged: bool,
}

impl Scan {
    fn into_state(self) -> State {
        State {
            index: self.index,
            durable_position: self.end,
            writeback_position: self.end,
            reserved_end: self.end,
            damaged: self.damaged,
            loaded: true,
            ..State::default()
        }
    }
}

/// Reads all batches of a file, up to record `limit`.
fn scan(file: &File, shared: &Shared, spec: &SegmentSpec, limit: u64) -> io::Result<Scan> {
    let (disk, uid) = (&*shared.disk, spec.uid);
    let mut window = Window { file, disk, length: file.metadata()?.len(), start: 0, bytes: Vec::new() };
    let header = window.at(0, FileHeader::BYTES as u64)?.map(FileHeader::decode);
    let mark = window.at(MARK_POSITION, FlushedMark::BYTES as u64)?.map(FlushedMark::decode).unwrap_or_default();
    let is_unmarked = mark == FlushedMark::default();
    // Any page may be missing that was not flushed before the power went. Else what is missing is damage, also where there
    // is no mark any more that says so.
    let is_torn =
        spec.durability == Durability::PageCache && (shared.machine_crashed || shared.fences.may_be_torn(uid));
    let header_damaged = match header {
        Some(Ok(header)) if header.uid == uid => false,
        Some(Err(FormatError::Version(found))) => {
            return Err(io::Error::other(format!("format version {found} is not ours")));
        }
        Some(Ok(header)) if !is_unmarked => {
            return Err(io::Error::other(format!("the file is that of segment {}", header.uid)));
        }
        // Nothing was ever acknowledged before the header was written whole. What it has had since has batches.
        _ if is_unmarked && !window.has_batches(uid, is_torn)? => {
            return Ok(Scan { end: DATA_START, ..Scan::default() });
        }
        _ => true,
    };
    let is_damaged = header_damaged || shared.fences.get(uid).is_some_and(|entry| entry.damaged);
    let marked_end = if is_damaged && !is_torn { window.length } else { mark.position };
    let mut scan = Scan { end: DATA_START, header_damaged, ..Scan::default() };
    while scan.count < limit {
        if let Some(batch) = window.batch(scan.end, uid)?.filter(|batch| batch.base_index == scan.count) {
            scan.take(&batch);
        } else if scan.end >= marked_end || !scan.skip_damage(&mut window, uid, mark)? {
            break;
        }
    }
    scan.torn_bytes = window.nonzero_after(scan.end)?;
    Ok(scan)
}

impl Scan {
    fn take(&mut self, batch: &BatchHeader) {
        self.index.note(batch.base_index, self.end);
        self.count = batch.base_index + u64::from(batch.count);
        self.epoch = batch.epoch;
        self.end += batch.total_bytes();
    }

    /// Finds the next valid batch behind damage and goes on there; false if there is none: then
    /// the range up to the mark is damaged and the log ends.
    fn skip_damage(&mut self, window: &mut Window<'_>, uid: SegmentUid, mark: FlushedMark) -> io::Result<bool> {
        if let Some((found, batch)) = window.next_batch(self.end + 1, uid, self.count + 1)? {
            self.damaged.push(self.count..batch.base_index);
            self.end = found;
            self.count = batch.base_index;
            self.index.note_always(batch.base_index, found);
            return Ok(true);
        }
        if mark.index > self.count {
            self.damaged.push(self.count..mark.index);
            self.count = mark.index;
        }
        self.end = self.end.max(mark.position);
        Ok(false)
    }
}

/// A moving view of a file, so that a scan of small batches costs few system calls.
struct Window<'a> {
    file: &'a File,
    disk: &'a dyn Disk,
    length: u64,
    start: u64,
    bytes: Vec<u8>,
}

impl Window<'_> {
    /// The bytes at a range; `None` past the end of the file.
    fn at(&mut self, position: u64, length: u64) -> io::Result<Option<&[u8]>> {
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

    /// The valid batch of this segment at a position.
    fn batch(&mut self, position: u64, uid: SegmentUid) -> io::Result<Option<BatchHeader>> {
        let header = self.at(position, BATCH_HEADER_BYTES as u64)?.and_then(|bytes| BatchHeader::decode(bytes).ok());
        let Some(header) = header.filter(|header| header.uid == uid && header.count > 0) else { return Ok(None) };
        let Some(bytes) = self.at(position, header.total_bytes())? else { return Ok(None) };
        Ok(header.verify(bytes).is_ok().then_some(header))
    }

    /// Is there a batch of the segment? `is_torn`: only what begins with the first one counts, and most files are empty.
    fn has_batches(&mut self, uid: SegmentUid, is_torn: bool) -> io::Result<bool> {
        let first = self.batch(DATA_START, uid)?;
        Ok(first.is_some() || (!is_torn && self.next_batch(DATA_START, uid, 0)?.is_some()))
    }

    /// The next valid batch at or after `position` whose first record is `from_index` or a later one, and where it lies.
    fn next_batch(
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

    /// The next place at or after `position` where a batch's magic stands.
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

    /// Bytes that are not zero behind `position` (reserved space reads as zeros).
    fn nonzero_after(&mut self, mut position: u64) -> io::Result<u64> {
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
