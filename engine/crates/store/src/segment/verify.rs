//! Verifies the batches of a sealed replica as the device has them, one step at a time.
//!
//! A step keeps nothing: no page in the cache, no descriptor, and not the file's index, which would take 256 MB for each
//! TB. It opens the file by its name, and so also notices one that was deleted or replaced.

use std::fs::File;
use std::io;

use walrus_common::platform::disk::Disk;

use super::read::failed;
use crate::format::{BATCH_HEADER_BYTES, BatchHeader, Crc, DATA_START};
use crate::{Boundary, Segment, StoreError};

/// Size of one read.
const READ_BYTES: u64 = if cfg!(feature = "sim") { 1 << 10 } else { 1 << 20 };
/// A larger batch is verified in pieces, because its length may be what is damaged.
const WHOLE_BYTES_MAX: u64 = 4 * READ_BYTES;

impl Boundary {
    /// The first batch of every file.
    pub const FIRST: Boundary = Boundary { index: 0, position: DATA_START };
}

impl Segment {
    /// Verifies about `max_bytes` of a sealed segment's batches, starting with the one at `from`. Returns the end of
    /// those that are intact, which is `from` itself if that batch is damaged. Blocks on I/O.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing or cannot be read.
    pub fn verify(&self, from: Boundary, max_bytes: usize) -> Result<Boundary, StoreError> {
        let inner = self.inner();
        let disk = &*inner.shared.disk;
        let file = File::open(inner.shared.files.path(inner.spec.uid)).map_err(|error| failed(inner, error))?;
        let reading = inner.shared.readers.start(2 * READ_BYTES as usize);
        let verified = self.intact_end(&file, from, max_bytes as u64).map_err(|error| failed(inner, error));
        drop(reading);

        // The repair reads through the page cache, which must not hide what the device has.
        match &verified {
            Ok(end) if *end == from => self.restore_from_cache(from),
            Err(error) if error.is_device_error() => disk.evict(&file, 0, i64::MAX as u64),
            _ => {}
        }
        verified
    }

    /// Makes the next access open the file by its name. An open descriptor would hide that it was deleted or replaced.
    pub fn close_file(&self) {
        drop(self.inner().shared.files.unlinked(self.spec().uid));
    }

    fn intact_end(&self, file: &File, from: Boundary, max_bytes: u64) -> io::Result<Boundary> {
        let count = self.sealed_count().unwrap_or(0);
        let disk = &*self.inner().shared.disk;
        let mut reader = Reader { file, disk, length: file.metadata()?.len(), start: from.position, bytes: Vec::new() };

        let mut next = from;
        while next.index < count && (next == from || next.position - from.position < max_bytes) {
            let header = reader.at(next.position, BATCH_HEADER_BYTES as u64)?.map(BatchHeader::decode);
            let Some(Ok(header)) = header else { break };
            let is_next = header.uid == self.spec().uid && header.base_index == next.index && header.count > 0;
            if !is_next || !reader.is_intact(&header, next.position)? {
                break;
            }
            next = Boundary { index: header.end_index(), position: next.position + header.total_bytes() };
        }
        Ok(next)
    }

    /// Writes a damaged batch again if the page cache, or a file that has been replaced, still has it intact.
    fn restore_from_cache(&self, damaged: Boundary) {
        let Ok(cached) = self.read_batches(damaged.index, 1) else { return };
        self.close_file();
        if let Err(error) = self.repair(&cached.bytes) {
            tracing::warn!(segment = %self.spec().uid, %error, "failed to restore a batch from the page cache");
        }
    }
}

/// Reads a file from front to back, and no byte twice.
struct Reader<'a> {
    file: &'a File,
    disk: &'a dyn Disk,
    length: u64,
    /// The position of `bytes` in the file.
    start: u64,
    bytes: Vec<u8>,
}

impl Reader<'_> {
    /// Returns a range that starts within the last one or at its end, or `None` if the file is too short.
    fn at(&mut self, position: u64, length: u64) -> io::Result<Option<&[u8]>> {
        if position.saturating_add(length) > self.length {
            return Ok(None);
        }
        let end = self.start + self.bytes.len() as u64;
        if position + length > end {
            let wanted = (position + length - end).max(READ_BYTES).min(self.length - end);
            self.bytes.drain(..(position - self.start) as usize);
            self.start = position;
            self.disk.read_uncached(self.file, end, wanted as usize, &mut self.bytes)?;
        }
        Ok(Some(&self.bytes[(position - self.start) as usize..][..length as usize]))
    }

    fn is_intact(&mut self, header: &BatchHeader, position: u64) -> io::Result<bool> {
        let end = position + header.total_bytes();
        if end > self.length {
            return Ok(false);
        }
        if header.total_bytes() <= WHOLE_BYTES_MAX {
            return Ok(self.at(position, header.total_bytes())?.is_some_and(|batch| header.verify(batch).is_ok()));
        }

        let mut crc = Crc::new();
        for piece in (position + BATCH_HEADER_BYTES as u64..end).step_by(READ_BYTES as usize) {
            crc.update(self.at(piece, READ_BYTES.min(end - piece))?.unwrap_or_default());
        }
        Ok(header.has_checksum(crc))
    }
}
