//! The on-disk format of the Raft log, and its recovery after a crash.
//!
//! ```text
//! metadata/log        preallocated, zero-filled, written with O_DSYNC
//!   0          8         12           20      24        4096           4096 + half bytes
//!   ┌──────────┬─────────┬────────────┬───────┬─ zeros ─┬──────────────┬──────────────┐
//!   │ WALRMETA │ version │ half bytes │ CRC32 │         │ first half   │ second half  │
//!   └──────────┴─────────┴────────────┴───────┴─────────┴──────────────┴──────────────┘
//! half:    consecutive records, each aligned to 64 bytes, then stale bytes or zeros
//! record:  ┌───────┬───────┬────────┬──────┬────────────┬──────────┬─────────────────────┐
//!          │ magic │ CRC32 │ length │ zero │ checkpoint │ sequence │ operations, `length` │
//!          │ u32   │ u32   │ u32    │ u32  │ u64        │ u64      │ bytes, then padding  │
//!          └───────┴───────┴────────┴──────┴────────────┴──────────┴─────────────────────┘
//! operation:  kind u8, length u32, body (JSON, entries may be compressed; truncate: u64)
//! ```
//! Byte 64 holds the directory stamp (u64), which all files of a data directory share. All integers are little-endian.
//! A record's CRC covers everything after it except the padding; the header's CRC covers the fields before it.
//!
//! The first record of a half (sequence 0) is a *checkpoint* of the entire log. The following records carry the same
//! checkpoint number and hold later operations. When a half is full, the log continues in the other half with the next
//! checkpoint. The old half is untouched until the checkpoint after that, so a torn checkpoint loses nothing.
//!
//! Each record is written synchronously. Nothing in it is acknowledged, and no later record is written, until all of
//! it is durable. An invalid record with nothing newer in the file is therefore a torn write and is discarded. If a
//! newer valid record exists anywhere, the file is corrupt and is rejected.
//!
//! A write that failed leaves its record in the page cache, marked clean, where the next process finds it. Opening the
//! log therefore writes the last record again, so that no later one follows a hole on the device.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use walrus_common::platform::atomic_file::sync_parent;
use walrus_common::platform::disk::DSYNC_IS_DURABLE;

use crate::MetadataError;

const FILE_MAGIC: &[u8; 8] = b"WALRMETA";
const RECORD_MAGIC: u32 = u32::from_le_bytes(*b"WMR2");
/// Version of the layout above. What the operations contain depends on the feature level instead.
pub(crate) const VERSION: u32 = 4;
/// Position of the first half, after the header page.
const DATA_START: u64 = 4096;
/// Size of the header fields.
const HEADER_BYTES: usize = 24;
/// Position of the directory stamp.
const STAMP_POSITION: u64 = 64;
/// Size of a record's header.
const RECORD_HEADER: usize = 32;
/// Records begin at multiples of this.
const ALIGNMENT: usize = 64;
/// Size of an operation's header.
const OPERATION_HEADER: usize = 5;
/// Initial size of a half, enough for thousands of entries.
const HALF_BYTES: u64 = if cfg!(feature = "sim") { 128 << 10 } else { 4 << 20 };
/// Maximum size of a half.
const HALF_BYTES_MAX: u64 = 256 << 20;
/// A checkpoint and a new file are written in steps of this size.
const STEP_BYTES: usize = 1 << 20;

/// The type of a log operation. The caller encodes the body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Replaces the vote.
    Vote = 1,
    /// Appends an entry, replacing any entries with the same or a higher index.
    Entry = 2,
    /// Removes the entries from this index on.
    Truncate = 3,
    /// Removes the entries up to and including this one.
    Purge = 4,
    /// Records the last committed entry.
    Committed = 5,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Self> {
        [Kind::Vote, Kind::Entry, Kind::Truncate, Kind::Purge, Kind::Committed]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }
}

/// A buffer of encoded operations to write.
#[derive(Debug, Default, Clone)]
pub(crate) struct Operations(Vec<u8>);

impl Operations {
    pub(crate) fn push(&mut self, kind: Kind, body: &[u8]) {
        self.0.push(kind as u8);
        self.0.extend_from_slice(&(body.len() as u32).to_le_bytes());
        self.0.extend_from_slice(body);
    }
}

/// Returns the encoded size of an operation whose body has `body` bytes.
pub(crate) fn operation_bytes(body: usize) -> usize {
    OPERATION_HEADER + body
}

/// The open log file, owned by the writer thread.
#[derive(Debug)]
pub(crate) struct LogFile {
    path: PathBuf,
    file: File,
    half_bytes: u64,
    /// Number of the current checkpoint. Its parity selects the half.
    checkpoint: u64,
    /// Sequence number of the next record.
    sequence: u64,
    /// Position of the next record, relative to the start of the half.
    position: u64,
}

impl LogFile {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Opens or creates the file, and passes each stored operation to `replay` in order.
    pub(crate) fn open(
        path: &Path,
        replay: impl FnMut(Kind, &[u8]) -> Result<(), String>,
    ) -> Result<Self, MetadataError> {
        if !path.try_exists().map_err(|error| MetadataError::io("find", path, error))? {
            create(path, HALF_BYTES, &|| {}).map_err(|error| MetadataError::io("create", path, error))?;
        }
        Ok(LogFile::load(path, true, replay)?.0)
    }

    /// Passes each stored operation to `replay` without changing the file. Returns true if its last record is torn.
    pub(crate) fn read(
        path: &Path,
        replay: impl FnMut(Kind, &[u8]) -> Result<(), String>,
    ) -> Result<bool, MetadataError> {
        Ok(LogFile::load(path, false, replay)?.1)
    }

    /// Opens and replays an existing file. Also returns whether its last record is torn.
    fn load(
        path: &Path,
        is_writable: bool,
        mut replay: impl FnMut(Kind, &[u8]) -> Result<(), String>,
    ) -> Result<(Self, bool), MetadataError> {
        let (file, half_bytes) = open_file(path, is_writable)?;
        let mut bytes = Vec::new();
        (&file).read_to_end(&mut bytes).map_err(|error| match error.raw_os_error() {
            Some(libc::EIO) => MetadataError::corrupt(path, "the device reported a read error"),
            _ => MetadataError::io("read", path, error),
        })?;
        // The file is preallocated, so no crash makes it shorter.
        if (bytes.len() as u64) < DATA_START + 2 * half_bytes {
            return Err(MetadataError::corrupt(path, "it is truncated"));
        }
        let halves = [half(&bytes, half_bytes, 0), half(&bytes, half_bytes, 1)];
        let mut log = LogFile { path: path.to_owned(), file, half_bytes, checkpoint: 0, sequence: 0, position: 0 };
        let newest = halves.iter().filter_map(|half| decode(half)).filter(|first| first.sequence == 0);
        let mut last = &[][..];
        if let Some(first) = newest.max_by_key(|first| first.checkpoint) {
            log.checkpoint = first.checkpoint;
            last = log
                .replay(halves[(first.checkpoint % 2) as usize], &mut replay)
                .map_err(|reason| MetadataError::corrupt(path, &reason))?;
        }
        log.check_for_corruption(&halves)?;
        if is_writable {
            let position = log.half_start() + log.position - last.len() as u64;
            // The file's name may not be durable either, if the last process failed while it replaced the file.
            let written = write_in_steps(&log.file, last, position, &|| {}).and_then(|()| sync_parent(path));
            written.map_err(|error| MetadataError::io("write", path, error))?;
        }
        let next = halves[(log.checkpoint % 2) as usize].get(log.position as usize..).unwrap_or_default();
        let is_torn = next.get(..RECORD_HEADER).is_some_and(|header| {
            log.checkpoint > 0 && (u64_at(header, 16), u64_at(header, 24)) == (log.checkpoint, log.sequence)
        });
        Ok((log, is_torn))
    }

    /// Writes operations durably. Returns false, without writing, if a [`LogFile::checkpoint`] is needed instead.
    pub(crate) fn append(&mut self, operations: &Operations) -> io::Result<bool> {
        let record = encode(operations, self.checkpoint, self.sequence);
        if self.checkpoint == 0 || self.position + record.len() as u64 > self.half_bytes {
            return Ok(false);
        }
        write_durably(&self.file, &record, self.half_start() + self.position)?;
        self.position += record.len() as u64;
        self.sequence += 1;
        Ok(true)
    }

    /// Switches to the other half and writes `operations`, which must encode the entire log. Grows the file if needed.
    ///
    /// Calls `progress` after each step. Otherwise the stall detector would take a large checkpoint for a stalled disk.
    /// That would hit all nodes at once, because they reach a checkpoint at about the same time.
    pub(crate) fn checkpoint(&mut self, operations: &Operations, progress: &dyn Fn()) -> io::Result<()> {
        let record = encode(operations, self.checkpoint + 1, 0);
        // Keep half of the space free, or the next checkpoint would be due immediately.
        let needed = 2 * record.len() as u64;
        if needed > self.half_bytes {
            match self.grow(operations, needed.next_power_of_two(), progress) {
                // The disk may be full, but the checkpoint still fits. The next checkpoint tries again.
                Err(error) if record.len() as u64 <= self.half_bytes => {
                    tracing::warn!(%error, "failed to grow the metadata log file");
                }
                Err(error) => return Err(error),
                // The new file is now the log. Without a durable rename, a restart would find the old one.
                Ok(()) => return sync_parent(&self.path),
            }
        }
        self.checkpoint += 1;
        write_in_steps(&self.file, &record, self.half_start(), progress)?;
        self.sequence = 1;
        self.position = record.len() as u64;
        Ok(())
    }

    /// Returns the largest log size whose checkpoint does not grow the file.
    pub(crate) fn capacity_bytes(&self) -> u64 {
        self.half_bytes / 2
    }

    /// Replaces the file with a larger one that starts with this checkpoint. The caller must fsync the directory.
    fn grow(&mut self, operations: &Operations, half_bytes: u64, progress: &dyn Fn()) -> io::Result<()> {
        if half_bytes > HALF_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the metadata log has reached its maximum size"));
        }
        let larger = self.path.with_extension("larger");
        create(&larger, half_bytes, progress)?;
        let file = OpenOptions::new().read(true).write(true).custom_flags(libc::O_DSYNC).open(&larger)?;
        let record = encode(operations, self.checkpoint + 1, 0);
        let start = DATA_START + (self.checkpoint + 1) % 2 * half_bytes;
        write_in_steps(&file, &record, start, progress)?;
        let mut stamp = [0; 8];
        self.file.read_exact_at(&mut stamp, STAMP_POSITION)?;
        write_durably(&file, &stamp, STAMP_POSITION)?;
        fs::rename(&larger, &self.path)?;
        self.file = file;
        self.half_bytes = half_bytes;
        self.checkpoint += 1;
        self.sequence = 1;
        self.position = record.len() as u64;
        Ok(())
    }

    fn half_start(&self) -> u64 {
        DATA_START + self.checkpoint % 2 * self.half_bytes
    }

    /// Returns the bytes of the last record.
    fn replay<'a>(
        &mut self,
        half: &'a [u8],
        replay: &mut impl FnMut(Kind, &[u8]) -> Result<(), String>,
    ) -> Result<&'a [u8], String> {
        let mut last = &half[..0];
        while let Some(record) = decode(&half[self.position as usize..]) {
            if (record.checkpoint, record.sequence) != (self.checkpoint, self.sequence) {
                break;
            }
            each_operation(record.operations, &mut *replay)?;
            self.sequence += 1;
            last = &half[self.position as usize..][..record_bytes(record.operations.len())];
            self.position += last.len() as u64;
        }
        Ok(last)
    }

    /// Fails if the file holds a valid record newer than the last replayed one, which indicates corruption.
    fn check_for_corruption(&self, halves: &[&[u8]; 2]) -> Result<(), MetadataError> {
        let magic = RECORD_MAGIC.to_le_bytes();
        for half in halves {
            let starts = (0..half.len()).step_by(ALIGNMENT).filter(|&at| half[at..].starts_with(&magic));
            for record in starts.filter_map(|at| decode(&half[at..])) {
                if (record.checkpoint, record.sequence) >= (self.checkpoint, self.sequence) {
                    let reason = format!(
                        "record {}.{} is valid, but the earlier record {}.{} is not",
                        record.checkpoint, record.sequence, self.checkpoint, self.sequence
                    );
                    return Err(MetadataError::corrupt(&self.path, &reason));
                }
            }
        }
        Ok(())
    }
}

/// Reads the directory stamp. Returns `None` if the file is missing or too short.
pub(crate) fn read_stamp(path: &Path) -> Result<Option<u64>, MetadataError> {
    let mut stamp = [0; 8];
    match File::open(path).and_then(|file| file.read_exact_at(&mut stamp, STAMP_POSITION)) {
        Ok(()) => Ok(Some(u64::from_le_bytes(stamp))),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) => Ok(None),
        Err(error) => Err(MetadataError::io("read", path, error)),
    }
}

/// Writes the directory stamp in place, which works even on a full disk.
pub(crate) fn write_stamp(path: &Path, stamp: u64) -> Result<(), MetadataError> {
    let file = OpenOptions::new().write(true).custom_flags(libc::O_DSYNC).open(path);
    let written = file.and_then(|file| write_durably(&file, &stamp.to_le_bytes(), STAMP_POSITION));
    written.map_err(|error| MetadataError::io("stamp", path, error))
}

/// A decoded record.
struct Record<'a> {
    checkpoint: u64,
    sequence: u64,
    operations: &'a [u8],
}

fn record_bytes(operations: usize) -> usize {
    (RECORD_HEADER + operations).next_multiple_of(ALIGNMENT)
}

fn encode(operations: &Operations, checkpoint: u64, sequence: u64) -> Vec<u8> {
    let operations = &operations.0;
    let mut record = vec![0; record_bytes(operations.len())];
    record[0..4].copy_from_slice(&RECORD_MAGIC.to_le_bytes());
    record[8..12].copy_from_slice(&(operations.len() as u32).to_le_bytes());
    record[16..24].copy_from_slice(&checkpoint.to_le_bytes());
    record[24..32].copy_from_slice(&sequence.to_le_bytes());
    record[RECORD_HEADER..RECORD_HEADER + operations.len()].copy_from_slice(operations);
    let crc = crc(&record[8..RECORD_HEADER + operations.len()]);
    record[4..8].copy_from_slice(&crc.to_le_bytes());
    record
}

fn decode(bytes: &[u8]) -> Option<Record<'_>> {
    let header = bytes.get(..RECORD_HEADER)?;
    if u32_at(header, 0) != RECORD_MAGIC {
        return None;
    }
    let length = u32_at(header, 8) as usize;
    let covered = bytes.get(8..RECORD_HEADER + length)?;
    (crc(covered) == u32_at(header, 4)).then(|| Record {
        checkpoint: u64_at(header, 16),
        sequence: u64_at(header, 24),
        operations: &bytes[RECORD_HEADER..RECORD_HEADER + length],
    })
}

fn each_operation(mut bytes: &[u8], each: &mut impl FnMut(Kind, &[u8]) -> Result<(), String>) -> Result<(), String> {
    while !bytes.is_empty() {
        let kind = Kind::from_byte(bytes[0]).ok_or("unknown operation kind")?;
        let header = bytes.get(..OPERATION_HEADER).ok_or("an operation is truncated")?;
        let end = OPERATION_HEADER + u32_at(header, 1) as usize;
        each(kind, bytes.get(OPERATION_HEADER..end).ok_or("an operation is truncated")?)?;
        bytes = &bytes[end..];
    }
    Ok(())
}

fn half(bytes: &[u8], half_bytes: u64, index: u64) -> &[u8] {
    let start = (DATA_START + index * half_bytes) as usize;
    &bytes[start..start + half_bytes as usize]
}

fn open_file(path: &Path, is_writable: bool) -> Result<(File, u64), MetadataError> {
    let wrap = |error| MetadataError::io("open", path, error);
    let file = OpenOptions::new().read(true).write(is_writable).custom_flags(libc::O_DSYNC).open(path).map_err(wrap)?;
    let mut header = [0; HEADER_BYTES];
    file.read_exact_at(&mut header, 0).map_err(wrap)?;
    if header[..8] != *FILE_MAGIC {
        return Err(MetadataError::corrupt(path, "it is not a metadata log"));
    }
    check_version(path, u32_at(&header, 8))?;
    if crc(&header[..20]) != u32_at(&header, 20) {
        return Err(MetadataError::corrupt(path, "header checksum mismatch"));
    }
    Ok((file, u64_at(&header, 12)))
}

/// Rejects a metadata file whose format version is not supported.
pub(crate) fn check_version(path: &Path, found: u32) -> Result<(), MetadataError> {
    if found == VERSION {
        Ok(())
    } else {
        Err(MetadataError::Version { path: path.to_owned(), found, wanted: VERSION })
    }
}

fn encode_header(half_bytes: u64) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(FILE_MAGIC);
    header[8..12].copy_from_slice(&VERSION.to_le_bytes());
    header[12..20].copy_from_slice(&half_bytes.to_le_bytes());
    let crc = crc(&header[..20]);
    header[20..24].copy_from_slice(&crc.to_le_bytes());
    header
}

/// Creates the file under a temporary name, and renames it once it is complete.
fn create(path: &Path, half_bytes: u64, progress: &dyn Fn()) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let file =
        OpenOptions::new().write(true).create(true).truncate(true).custom_flags(libc::O_DSYNC).open(&temporary)?;
    let mut page = vec![0; DATA_START as usize];
    page[..HEADER_BYTES].copy_from_slice(&encode_header(half_bytes));
    write_durably(&file, &page, 0)?;
    // Write zeros instead of leaving a hole, so that later writes need neither free space nor a file system journal
    // commit.
    let zeros = vec![0; STEP_BYTES.min(half_bytes as usize)];
    for position in (DATA_START..DATA_START + 2 * half_bytes).step_by(zeros.len()) {
        write_in_steps(&file, &zeros, position, progress)?;
    }
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    sync_parent(path)
}

/// Writes to a file that was opened with `O_DSYNC`.
fn write_durably(file: &File, bytes: &[u8], position: u64) -> io::Result<()> {
    file.write_all_at(bytes, position)?;
    if DSYNC_IS_DURABLE { Ok(()) } else { file.sync_data() }
}

/// Like [`write_durably`], and calls `progress` whenever a step is on the device.
fn write_in_steps(file: &File, bytes: &[u8], position: u64, progress: &dyn Fn()) -> io::Result<()> {
    for (step, position) in bytes.chunks(STEP_BYTES).zip((position..).step_by(STEP_BYTES)) {
        write_durably(file, step, position)?;
        progress();
    }
    Ok(())
}

/// Computes the CRC-32C that the metadata files use.
pub(crate) fn crc(bytes: &[u8]) -> u32 {
    // The algorithm has 32 bits, so the upper half is always zero.
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

/// Reads a little-endian `u32` at `at`.
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(word)
}

/// Reads a little-endian `u64` at `at`.
pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(word)
}

#[cfg(test)]
mod tests;
