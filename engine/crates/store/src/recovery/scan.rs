//! Scans a segment file batch by batch, to find where its records end and which of them are corrupt.
//!
//! Everything below the flushed mark was durable, so an invalid batch there is *corruption*. It is reported, reads of
//! its range fail, and the records after it are kept.
//!
//! Above the mark, the segment ends at the first invalid batch. After a process crash that is a torn write, which was
//! never acknowledged. After a power failure, a page-cache segment may also have lost acknowledged records.

use std::fs::File;
use std::io;

use walrus_common::platform::disk::Disk;
use walrus_common::types::{Durability, Epoch, SegmentUid};

use super::marks::Marks;
use crate::format::{
    BATCH_HEADER_BYTES, BATCH_MAGIC_BYTES, BatchHeader, Crc, DATA_START, FOOTER_BYTES, FileHeader, FlushedMark, Footer,
    FormatError,
};
use crate::segment::state::Contents;
use crate::segment::summary::Summarizer;
use crate::{SegmentSpec, Shared};

/// Size of one read during a scan.
pub(super) const WINDOW_BYTES: u64 = 1024 * 1024;
/// A larger batch is loaded only once its checksum is known to be right. A damaged length could exceed the memory.
const TRUSTED_BYTES_MAX: u64 = 8 * WINDOW_BYTES;

/// The result of scanning a segment file.
#[derive(Debug, Default)]
pub(super) struct Scan {
    pub(super) count: u64,
    pub(super) epoch: Epoch,
    pub(super) torn_bytes: u64,
    pub(super) contents: Contents,
    pub(super) header_corrupt: bool,
}

/// Finds the batches of a file that has no footer, up to record `limit`, and summarizes them. Reads and
/// verifies them, unless a clean shutdown has [saved](super::open_segments) the result.
pub(super) fn scan(file: &File, shared: &Shared, spec: &SegmentSpec, limit: u64) -> io::Result<(Scan, Summarizer)> {
    let disk = &*shared.disk;
    let uid = spec.uid;
    if let Some(saved) = shared.open_segments.saved(shared, file, uid)?.filter(|(scan, _)| scan.count <= limit) {
        return Ok(saved);
    }

    let mut summarizer = Summarizer::new(&shared.summary_budget);
    let marks = Marks::read(file, disk)?;
    // Startup has trimmed the reused files of earlier incarnations, so a reuse mark is this one's. A synced writer does
    // not advance it.
    let written_end = shared.reused.get(uid).map(|writer| writer.state().write_position());
    let mut window = Window::new(file, disk)?.ending_at(marks.end_of_reused(false).max(written_end));
    let header = window.at(0, FileHeader::BYTES as u64)?.map(FileHeader::decode);
    let mark = marks.flushed;
    let is_unmarked = mark == FlushedMark::default();
    // After a power failure, any page that was not fsynced may be missing. Otherwise a gap is corruption, even if the
    // flushed mark that would prove it is lost.
    let is_torn = spec.durability == Durability::PageCache
        && (shared.machine_crashed || shared.fences.may_be_torn(uid))
        && !(is_unmarked && window.ends_with_footer(uid)?);

    let mut scan = Scan::default();
    scan.contents.data_end = DATA_START;
    scan.header_corrupt = match header {
        // The file was unreadable or absent when the startup looked for foreign ones.
        Some(Ok(header)) if header.disk_id != shared.disk_id => {
            return Err(io::Error::other("another node or cluster has written the file; move it away"));
        }
        Some(Ok(header)) if header.uid == uid => false,
        // The checksum does not cover the version, but intact batches show that it is damaged.
        Some(Err(FormatError::Version(found))) if !window.has_batches(uid, is_torn)? => {
            return Err(io::Error::other(format!("unsupported format version {found}")));
        }
        Some(Ok(header)) if !is_unmarked => {
            return Err(io::Error::other(format!("the file belongs to segment {}", header.uid)));
        }
        // No record is acknowledged before the header is written, so a file with no header and no batches is empty.
        _ if is_unmarked && !window.has_batches(uid, is_torn)? => {
            return Ok((scan, summarizer));
        }
        _ => true,
    };

    let is_corrupt = scan.header_corrupt || shared.fences.get(uid).is_some_and(|entry| entry.suspect);
    let marked_end = if is_corrupt && !is_torn { window.length } else { mark.position };
    let mut verified = 0;
    while scan.count < limit {
        if let Some(batch) = window.batch(scan.contents.data_end, uid)?.filter(|batch| batch.base_index == scan.count) {
            summarizer.add(window.at(scan.contents.data_end, batch.total_bytes())?);
            scan.take(&batch);
            verified += u64::from(batch.count);
        } else if scan.contents.data_end >= marked_end || !scan.skip_corruption(&mut window, uid, mark)? {
            break;
        }
    }

    let corrupt: u64 = scan.contents.corrupt_ranges.iter().map(|range| range.end - range.start).sum();
    assert_eq!(verified + corrupt, scan.count, "invariant 5: each record of segment {uid} is verified or reported");
    let keeps_fsynced_data = scan.count >= limit || scan.contents.data_end >= mark.position.min(window.length);
    assert!(keeps_fsynced_data, "invariant 5: the scan of segment {uid} stopped below the flushed mark");

    scan.torn_bytes = window.nonzero_after(scan.contents.data_end)?;
    Ok((scan, summarizer))
}

impl Scan {
    fn take(&mut self, batch: &BatchHeader) {
        self.contents.index.record(batch.base_index, self.contents.data_end);
        self.count = batch.end_index();
        self.epoch = batch.epoch;
        self.contents.data_end += batch.total_bytes();
    }

    /// Skips to the next valid batch after a corrupt one. If there is none, records the range up to the flushed mark as
    /// corrupt and returns false.
    fn skip_corruption(&mut self, window: &mut Window<'_>, uid: SegmentUid, mark: FlushedMark) -> io::Result<bool> {
        if let Some((found, batch)) = window.next_batch(self.contents.data_end + 1, uid, self.count + 1)? {
            self.contents.corrupt_ranges.push(self.count..batch.base_index);
            self.contents.data_end = found;
            self.count = batch.base_index;
            self.contents.index.record_always(batch.base_index, found);
            return Ok(true);
        }
        if mark.index > self.count {
            self.contents.corrupt_ranges.push(self.count..mark.index);
            self.count = mark.index;
        }
        self.contents.data_end = self.contents.data_end.max(mark.position);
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

    /// Hides the bytes from position `end` on.
    pub(crate) fn ending_at(self, end: Option<u64>) -> Self {
        Window { length: self.length.min(end.unwrap_or(u64::MAX)), ..self }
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
        if header.total_bytes() > TRUSTED_BYTES_MAX && !self.has_checksum(&header, position)? {
            return Ok(None);
        }
        let Some(bytes) = self.at(position, header.total_bytes())? else { return Ok(None) };
        Ok(header.verify(bytes).is_ok().then_some(header))
    }

    /// Verifies the checksum of the batch at `position`, one window at a time.
    fn has_checksum(&mut self, header: &BatchHeader, position: u64) -> io::Result<bool> {
        let end = position + header.total_bytes();
        if end > self.length {
            return Ok(false);
        }
        let mut crc = Crc::new();
        for piece in (position + BATCH_HEADER_BYTES as u64..end).step_by(WINDOW_BYTES as usize) {
            crc.update(self.at(piece, WINDOW_BYTES.min(end - piece))?.unwrap_or_default());
        }
        Ok(header.has_checksum(crc))
    }

    /// Returns true if the file has a batch of the segment. With `is_torn`, only a batch at the start counts, which
    /// avoids searching the many files that are empty.
    fn has_batches(&mut self, uid: SegmentUid, is_torn: bool) -> io::Result<bool> {
        let first = self.batch(DATA_START, uid)?;
        Ok(first.is_some() || (!is_torn && self.next_batch(DATA_START, uid, 0)?.is_some()))
    }

    /// Returns true if the file was finished, and so fsynced as a whole.
    fn ends_with_footer(&mut self, uid: SegmentUid) -> io::Result<bool> {
        let Some(position) = self.length.checked_sub(FOOTER_BYTES as u64) else { return Ok(false) };
        let footer = self.at(position, FOOTER_BYTES as u64)?.and_then(|bytes| Footer::decode(bytes).ok());
        Ok(footer.is_some_and(|footer| footer.uid == uid))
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
