//! Encodes a round of the journal, in memory that is aligned for a direct write.

use std::fs::File;
use std::io::{self, IoSlice};

use walrus_common::platform::disk::{Disk, PAGE_BYTES};
use walrus_common::types::Durability;

use crate::SegmentSpec;
use crate::format::{FileHeader, PartHeader, RoundHeader};
use crate::segment::Inner;

/// Maximum size of a round, with its header.
pub(crate) const ROUND_BYTES_MAX: usize = match (cfg!(feature = "sim"), cfg!(test)) {
    (true, _) => 32 << 10,
    (false, true) => 128 << 10,
    (false, false) => 1 << 20,
};
/// Whether a round is fsynced before it is acknowledged. False only in the build that the power-cut tests must detect.
pub(crate) const FLUSHED: bool = !cfg!(feature = "lying-flush");

/// A round that has no place in the file yet.
#[derive(Debug)]
pub(crate) struct Draft {
    /// The round begins at `start`. The vector never outgrows its capacity, which would undo the alignment.
    buffer: Vec<u8>,
    start: usize,
    parts: u32,
}

/// A round that has its place.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) file: File,
    pub(crate) position: u64,
    pub(crate) draft: Draft,
    /// Its sequence number and its generation.
    pub(super) key: (u64, u64),
}

impl Draft {
    pub(crate) fn new() -> Self {
        Draft::with_capacity(ROUND_BYTES_MAX)
    }

    pub(crate) fn with_capacity(bytes: usize) -> Self {
        let buffer: Vec<u8> = Vec::with_capacity(bytes + PAGE_BYTES as usize);
        let start = buffer.as_ptr().align_offset(PAGE_BYTES as usize);
        let mut draft = Draft { buffer, start, parts: 0 };
        draft.clear();
        draft
    }

    pub(super) fn clear(&mut self) {
        self.buffer.resize(self.start + RoundHeader::BYTES, 0);
        self.parts = 0;
    }

    /// Returns true if parts of `bytes`, with their headers, can be added.
    pub(crate) fn fits(&self, bytes: usize) -> bool {
        self.bytes().len() + bytes <= ROUND_BYTES_MAX
    }

    /// Adds the bytes that belong at `position` of a segment's file.
    pub(crate) fn push<'a>(&mut self, spec: &SegmentSpec, position: u64, pieces: impl IntoIterator<Item = &'a [u8]>) {
        let header_start = self.buffer.len();
        let body_start = header_start + PartHeader::BYTES;
        self.buffer.resize(body_start, 0);
        pieces.into_iter().for_each(|piece| self.buffer.extend_from_slice(piece));
        assert!(self.fits(0), "a round must fit into any zone");

        let length = (self.buffer.len() - body_start) as u32;
        let header = PartHeader { uid: spec.uid, position, length, is_copy: spec.durability == Durability::PageCache };
        self.buffer[header_start..body_start].copy_from_slice(&header.encode());
        self.parts += 1;
    }

    /// Adds the header of a file that has not been fsynced yet.
    pub(crate) fn push_file_header(&mut self, segment: &Inner) {
        self.push(&segment.spec, 0, [&FileHeader::new(segment.spec, segment.shared.disk_id).encode()[..]]);
    }

    pub(super) fn padded_bytes(&self) -> u64 {
        (self.bytes().len() as u64).next_multiple_of(PAGE_BYTES)
    }

    /// Fills in the header, and pads the round to whole pages.
    pub(crate) fn seal(&mut self, journal_id: u64, sequence: u64) {
        let (header, body) = self.buffer[self.start..].split_at_mut(RoundHeader::BYTES);
        let fields = RoundHeader { crc: 0, sequence, length: body.len() as u32, parts: self.parts, journal_id };
        header.copy_from_slice(&fields.seal(std::iter::once(&*body)));
        self.buffer.resize(self.start + self.padded_bytes() as usize, 0);
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.buffer[self.start..]
    }
}

impl Round {
    /// Writes and fsyncs the round on the calling thread.
    pub(crate) fn write(&self, disk: &dyn Disk) -> io::Result<()> {
        disk.write(&self.file, self.position, &mut [IoSlice::new(self.draft.bytes())], FLUSHED)
    }
}
