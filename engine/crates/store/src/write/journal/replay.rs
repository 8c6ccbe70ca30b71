//! Writes the batches of the journal to their segments, after a crash or a failed fsync.
//!
//! The files can be larger than the memory of the node that replays them. They are therefore scanned once for the places
//! of the batches, and each batch is read again when its segment's turn comes.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;

use parking_lot::Mutex;
use walrus_common::platform::disk::{Disk, PAGE_BYTES};
use walrus_common::types::SegmentUid;

use super::Journal;
use crate::disk::segment_files::Files;
use crate::flush::background;
use crate::format::{Crc, DATA_START, DurableRange, FlushedMark, MARK_POSITION, PartHeader, RoundHeader};
use crate::recovery::data_dir::Identity;
use crate::recovery::marks::Marks;
use crate::recovery::salvage;
use crate::{Shared, StoreError, recovery};

/// The files in which releases up to 0.7.0 kept the copies of page-cache batches.
pub(crate) const FORMER_FILE_NAMES: [&str; 2] = ["writeback-0", "writeback-1"];
/// No round is longer. A header that says otherwise is torn, and must not make the scan keep the rest of the file.
const ROUND_BYTES_LIMIT: usize = 8 << 20;

/// The place of a journaled batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Part {
    /// The position in the segment file.
    pub(crate) position: u64,
    /// Shows whether it is still there when it is read again.
    crc: u32,
    /// The position in the journal file.
    source: u32,
    length: u32,
}

impl Part {
    /// Returns where the batch is in the journal file.
    pub(crate) fn source(&self) -> Range<usize> {
        self.source as usize..self.source as usize + self.length as usize
    }
}

/// What one file of the journal has of a segment, ordered by position.
#[derive(Debug, Default)]
pub(crate) struct Entries {
    pub(crate) parts: Vec<Part>,
    pub(crate) ranges: Vec<DurableRange>,
    /// The parts are copies of a page-cache segment.
    are_copies: bool,
}

/// Returns the flushed mark of a reused file after its parts are replayed. It passes only adjoining ranges, because old
/// bytes would take the place of a round that is damaged.
pub(crate) fn advance_mark(flushed: FlushedMark, ranges: &[DurableRange]) -> FlushedMark {
    ranges.iter().fold(flushed, |mark, range| {
        let adjoins = (range.start..range.end.position).contains(&mark.position.max(DATA_START));
        if adjoins { range.end } else { mark }
    })
}

/// Finds the rounds of one journal that have a valid checksum, in a file that arrives piece by piece.
pub(crate) struct Scan {
    journal_id: u64,
    /// The bytes that are not examined yet, and their position, which is that of a page.
    pending: Vec<u8>,
    position: usize,
    segments: BTreeMap<SegmentUid, Entries>,
}

impl Scan {
    pub(crate) fn new(journal_id: u64) -> Self {
        Scan { journal_id, pending: Vec::new(), position: 0, segments: BTreeMap::new() }
    }

    /// Adds the next bytes of the file.
    pub(crate) fn add(&mut self, bytes: &[u8]) {
        self.pending.extend_from_slice(bytes);
        // Keep as much as the longest round, so that each one that is examined is there as a whole.
        if self.pending.len() >= ROUND_BYTES_LIMIT + ROUND_BYTES_LIMIT / 2 {
            self.examine(self.pending.len() - ROUND_BYTES_LIMIT);
        }
    }

    pub(crate) fn finish(mut self) -> BTreeMap<SegmentUid, Entries> {
        self.examine(self.pending.len());
        for Entries { parts, ranges, .. } in self.segments.values_mut() {
            parts.sort_by_key(|part| part.position);
            ranges.sort_by_key(|range| range.start);
        }
        self.segments
    }

    /// Records the rounds that begin in the first `length` pending bytes, and drops them.
    fn examine(&mut self, length: usize) {
        let mut at = 0;
        while at < length {
            let bytes = &self.pending[at..];
            let header = RoundHeader::decode(bytes).ok().filter(|header| header.journal_id == self.journal_id);
            let Some(header) = header.filter(|header| header.verify(bytes).is_ok()) else {
                at += PAGE_BYTES as usize;
                continue;
            };

            let end = at + RoundHeader::BYTES + header.length as usize;
            at += RoundHeader::BYTES;
            for _ in 0..header.parts {
                let Ok(PartHeader { uid, position, length, is_copy }) = PartHeader::decode(&self.pending[at..end])
                else {
                    break;
                };
                at += PartHeader::BYTES;
                let Some(body) = self.pending[at..end].get(..length as usize) else { break };
                let entries = self.segments.entry(uid).or_default();
                entries.are_copies = is_copy;
                if position == MARK_POSITION {
                    entries.ranges.extend(DurableRange::decode(body));
                } else {
                    let source = u32::try_from(self.position + at).expect("a journal is far smaller than 4 GiB");
                    entries.parts.push(Part { position, crc: Crc::of(body), source, length });
                }
                at += length as usize;
            }
            at = end.next_multiple_of(PAGE_BYTES as usize);
        }
        self.pending.drain(..at.min(self.pending.len()));
        self.position += at;
    }
}

/// The places of all batches in the files of a journal.
#[derive(Debug, Default)]
struct Index(Vec<(File, BTreeMap<SegmentUid, Entries>)>);

impl Index {
    /// Adds the rounds of journal `id` in a file, which may be missing. Returns true if all its pages were readable.
    fn add_file(&mut self, path: &Path, id: u64, disk: &dyn Disk) -> Result<bool, StoreError> {
        let failed = |error| StoreError::io(format!("reading {}", path.display()), error);
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            opened => opened.map_err(failed)?,
        };
        let (scan, is_complete) = salvage::scan_with_holes(&file, disk, || Scan::new(id), Scan::add).map_err(failed)?;
        self.0.push((file, scan.finish()));
        Ok(is_complete)
    }

    /// Returns the segments that have batches in the journal.
    fn segments(&self) -> Vec<SegmentUid> {
        let mut segments: Vec<SegmentUid> = self.0.iter().flat_map(|(_, parts)| parts.keys().copied()).collect();
        segments.sort_unstable();
        segments.dedup();
        segments
    }

    fn entries(&self, uid: SegmentUid) -> impl Iterator<Item = (&File, &Entries)> {
        self.0.iter().filter_map(move |(journal, segments)| Some((journal, segments.get(&uid)?)))
    }

    /// Writes the batches of a segment to its `file`, without an fsync.
    fn write_parts(&self, uid: SegmentUid, file: &File, disk: &dyn Disk) -> io::Result<()> {
        let mut batch = Vec::new();
        for (journal, entries) in self.entries(uid) {
            for part in &entries.parts {
                batch.resize(part.length as usize, 0);
                // With its own error code, the caller would take the segment for unreadable, and replace its pages.
                let unreadable = |error| io::Error::other(UnreadableJournal(error));
                disk.read(journal, part.source.into(), &mut batch).map_err(unreadable)?;
                if Crc::of(&batch) != part.crc {
                    return Err(unreadable(io::Error::other("it has changed")));
                }
                disk.write(file, part.position, &mut [IoSlice::new(&batch)], false)?;
            }
        }
        Ok(())
    }

    /// Makes the batches of a segment durable in its `file`, which has no footer.
    fn restore(&self, uid: SegmentUid, file: &File, disk: &dyn Disk) -> io::Result<()> {
        self.write_parts(uid, file, disk)?;
        disk.flush(file)?;

        for (_, Entries { ranges, .. }) in self.entries(uid).filter(|(_, entries)| !entries.ranges.is_empty()) {
            let marks = Marks::read(file, disk)?;
            // A trim that was interrupted may have cut off a range that was never acknowledged.
            let length = file.metadata()?.len();
            let within = ranges.partition_point(|range| range.end.position <= length);
            if marks.reuse.is_some() {
                let mark = advance_mark(marks.flushed, &ranges[..within]).encode();
                disk.write(file, MARK_POSITION, &mut [IoSlice::new(&mark)], true)?;
            }
        }
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("failed to read the journal again: {0}")]
struct UnreadableJournal(io::Error);

impl Journal {
    /// Writes the batches of a segment whose fsync has failed to its file again, because the kernel may have dropped
    /// them. Returns false if part of the journal was unreadable. Blocks.
    pub(crate) fn write_again(&self, shared: &Shared, uid: SegmentUid) -> io::Result<bool> {
        let disk = &*shared.disk;
        let file = match shared.files.get(uid) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            opened => opened?,
        };
        let mut index = Index::default();
        let is_complete = index.add_file(&self.path, self.id, disk).map_err(io::Error::other)?;
        if recovery::read_footer(&file, disk, uid)?.is_none() {
            index.write_parts(uid, &file, disk)?;
        }
        Ok(is_complete)
    }
}

/// The result of a replay.
#[derive(Debug, Default)]
pub(crate) struct Replayed {
    /// The segments that were written to. All of them have been fsynced.
    pub(crate) segments: HashSet<SegmentUid>,
    /// The caller must mark these suspect.
    pub(crate) failed: BTreeSet<SegmentUid>,
    /// Part of the journal was unreadable.
    pub(crate) is_torn: bool,
}

/// Writes the batches of the previous incarnation to their segments, and fsyncs each segment once. `is_open` tells
/// whether a replica has a fence entry.
pub(crate) fn replay(
    dir: &Path,
    identity: &Identity,
    files: &Files,
    disk: &dyn Disk,
    is_open: impl Fn(SegmentUid) -> bool + Sync,
) -> Result<Replayed, StoreError> {
    let mut index = Index::default();
    let is_torn = !index.add_file(&dir.join("journal"), identity.journal_id(), disk)?;
    let files_of_both = index.0.len();
    for name in FORMER_FILE_NAMES {
        // A lost copy needs no record here. After a power failure, a page-cache replica without a clean marker is
        // suspect anyway, and one that is shorter than its marker becomes suspect when it is opened.
        index.add_file(&dir.join(name), identity.journal_id(), disk)?;
    }
    let former = index.0[files_of_both..].iter_mut().flat_map(|(_, segments)| segments.values_mut());
    former.for_each(|entries| entries.are_copies = true);

    let results = Mutex::new(BTreeMap::new());
    background::each(&index.segments(), |uid| {
        let has_header = index.entries(*uid).any(|(_, it)| it.parts.first().is_some_and(|part| part.position == 0));
        let may_be_lost = identity.machine_crashed() && has_header && is_open(*uid);
        let is_spare_copy = !identity.machine_crashed() && index.entries(*uid).all(|(_, it)| it.are_copies);
        let result = replay_segment(*uid, &index, files, disk, may_be_lost, is_spare_copy);
        results.lock().insert(*uid, result);
    });

    let mut replayed = Replayed { is_torn, ..Replayed::default() };
    for (uid, result) in results.into_inner() {
        // Fail the startup: the error may be transient, and only the journal has these batches.
        let failed = |error| StoreError::io(format!("replaying the journal into {}", files.path(uid).display()), error);
        match result.map_err(failed)? {
            Outcome::NotNeeded => {}
            Outcome::Fsynced => _ = replayed.segments.insert(uid),
            Outcome::Suspect => _ = replayed.failed.insert(uid),
        }
    }
    files.sync_dir().map_err(|error| StoreError::io("fsyncing the segment directory", error))?;
    Ok(replayed)
}

enum Outcome {
    NotNeeded,
    Fsynced,
    Suspect,
}

/// `is_spare_copy` means that the segment has page-cache durability, and that the page cache has survived.
fn replay_segment(
    uid: SegmentUid,
    index: &Index,
    files: &Files,
    disk: &dyn Disk,
    may_be_lost: bool,
    is_spare_copy: bool,
) -> io::Result<Outcome> {
    let file = match files.get(uid) {
        // On ext4 without a journal, the fsync of a directory does not make its new files durable.
        Err(error) if error.kind() == io::ErrorKind::NotFound && may_be_lost => files.create(uid)?,
        // The segment was deleted.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Outcome::NotNeeded),
        // Its recovery will fsync it, as for a file without copies.
        Err(_) if is_spare_copy => return Ok(Outcome::NotNeeded),
        opened => opened?,
    };
    let attempt = |file: &File| {
        // A file is fsynced before it gets its footer, so nothing is missing.
        if recovery::read_footer(file, disk, uid)?.is_some() {
            return Ok(Outcome::NotNeeded);
        }
        let Err(error) = index.restore(uid, file, disk) else { return Ok(Outcome::Fsynced) };

        // The page cache may hold later records too, and the kernel reports their loss to only one fsync. A retry, now
        // or at the next start, would appear to succeed.
        let concerns_journal = error.get_ref().is_some_and(|cause| cause.downcast_ref::<UnreadableJournal>().is_some());
        if !is_spare_copy || concerns_journal {
            return Err(error);
        }
        tracing::error!(segment = %uid, %error, "failed to replay the journal into a segment");
        Ok(Outcome::Suspect)
    };
    match attempt(&file) {
        Err(error) if salvage::is_unreadable(&error) => attempt(&*salvage::zero_unreadable(files, uid, disk)?),
        outcome => outcome,
    }
}

/// Deletes the files of an earlier release. The segments whose [`replay`] has failed must be durably suspect by now.
pub(crate) fn remove_former_files(dir: &Path) {
    for name in FORMER_FILE_NAMES {
        // It does no harm if one stays or comes back.
        let _ = fs::remove_file(dir.join(name));
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::PartitionId;

    use super::*;

    const UID: SegmentUid = SegmentUid { partition_id: PartitionId(1), number: 1 };

    /// Returns a round with one part of `length`, whose bytes and place in the data are its sequence number.
    fn round(journal_id: u64, sequence: u64, length: usize) -> Vec<u8> {
        let part =
            PartHeader { uid: UID, position: DATA_START + sequence, length: length as u32, is_copy: false }.encode();
        let body = [&part[..], &vec![sequence as u8; length]].concat();
        let header = RoundHeader { crc: 0, sequence, length: body.len() as u32, parts: 1, journal_id };
        let mut bytes = [&header.seal(std::iter::once(&body[..]))[..], &body].concat();
        bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES as usize), 0);
        bytes
    }

    #[test]
    fn a_scan_finds_the_valid_rounds_of_a_large_file_in_order_and_keeps_little_of_it() {
        let mut rounds: Vec<Vec<u8>> = (0..40).rev().map(|sequence| round(7, sequence, 1_000_000)).collect();
        rounds[3] = round(8, 36, 100);
        rounds[4][5000] ^= 1;
        let file = rounds.concat();

        let mut scan = Scan::new(7);
        for piece in file.chunks(1 << 20) {
            scan.add(piece);
            assert!(scan.pending.len() < 2 * ROUND_BYTES_LIMIT);
        }
        let parts = &scan.finish()[&UID].parts;
        assert!(parts.iter().map(|part| part.position - DATA_START).eq((0..35).chain(37..40)));
        assert!(parts.iter().all(|part| file[part.source()] == vec![part.position as u8; 1_000_000]));
    }
}
