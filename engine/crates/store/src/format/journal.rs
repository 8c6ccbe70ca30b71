//! The structures in the journal. A round is one fsynced write, and each of its parts holds consecutive batches.

use walrus_common::types::{PartitionId, SegmentUid};

use super::{Crc, FlushedMark, FormatError, check_start, put_u32, put_u64, u32_at, u64_at};

const ROUND_MAGIC: u32 = u32::from_le_bytes(*b"WJRN");

/// The header of a journal round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoundHeader {
    /// CRC32C over the rest of the header and all parts.
    pub crc: u32,
    /// Never decreases within a journal. See `write::journal::may_overlap`.
    pub sequence: u64,
    /// Total size of the parts, in bytes.
    pub length: u32,
    /// Number of parts.
    pub parts: u32,
    /// Random id of the incarnation's journal, so that replay ignores rounds left by earlier ones.
    pub journal_id: u64,
}

impl RoundHeader {
    /// Encoded size.
    pub const BYTES: usize = 32;

    /// Encodes the header with a checksum of itself and the slices of `body`.
    pub fn seal<'a>(&self, body: impl Iterator<Item = &'a [u8]>) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        put_u32(&mut out, 0, ROUND_MAGIC);
        put_u64(&mut out, 8, self.sequence);
        put_u32(&mut out, 16, self.length);
        put_u32(&mut out, 20, self.parts);
        put_u64(&mut out, 24, self.journal_id);
        let mut crc = Crc::new();
        crc.update(&out[8..]);
        for piece in body {
            crc.update(piece);
        }
        put_u32(&mut out, 4, crc.finish());
        out
    }

    /// Decodes the header without verifying the checksum. See [`RoundHeader::verify`].
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        check_start(bytes, Self::BYTES, ROUND_MAGIC)?;
        Ok(RoundHeader {
            crc: u32_at(bytes, 4),
            sequence: u64_at(bytes, 8),
            length: u32_at(bytes, 16),
            parts: u32_at(bytes, 20),
            journal_id: u64_at(bytes, 24),
        })
    }

    /// Verifies the length and checksum of the encoded round at the start of `bytes`.
    pub fn verify(&self, bytes: &[u8]) -> Result<(), FormatError> {
        let total = Self::BYTES + self.length as usize;
        if bytes.len() < total {
            return Err(FormatError::Short);
        }
        if Crc::of(&bytes[8..total]) == self.crc { Ok(()) } else { Err(FormatError::Checksum) }
    }
}

/// The header of a journal part, which says where the part's bytes belong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartHeader {
    /// Segment that the batch belongs to.
    pub uid: SegmentUid,
    /// Position in the segment's file.
    pub position: u64,
    /// Size of what follows, in bytes.
    pub length: u32,
    /// The segment has page-cache durability. Releases up to 0.7.0 ignore this.
    pub is_copy: bool,
}

impl PartHeader {
    /// Encoded size.
    pub const BYTES: usize = 32;

    /// Returns the on-disk encoding.
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        put_u64(&mut out, 0, self.uid.partition_id.0);
        put_u64(&mut out, 8, self.uid.number);
        put_u64(&mut out, 16, self.position);
        put_u32(&mut out, 24, self.length);
        put_u32(&mut out, 28, self.is_copy.into());
        out
    }

    /// Decodes the header. It has no checksum of its own, because the round's checksum covers it.
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        if bytes.len() < Self::BYTES {
            return Err(FormatError::Short);
        }
        Ok(PartHeader {
            uid: SegmentUid { partition_id: PartitionId(u64_at(bytes, 0)), number: u64_at(bytes, 8) },
            position: u64_at(bytes, 16),
            length: u32_at(bytes, 24),
            is_copy: u32_at(bytes, 28) == 1,
        })
    }
}

/// The body of a part at [`super::MARK_POSITION`]: a range of a reused file that is durable once its round is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DurableRange {
    pub start: u64,
    pub end: FlushedMark,
}

impl DurableRange {
    /// Encoded size.
    pub const BYTES: usize = 24;

    /// Returns the on-disk encoding.
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        put_u64(&mut out, 0, self.start);
        put_u64(&mut out, 8, self.end.position);
        put_u64(&mut out, 16, self.end.index);
        out
    }

    /// Decodes the range, which the round's checksum covers.
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        if bytes.len() < Self::BYTES {
            return Err(FormatError::Short);
        }
        let end = FlushedMark { position: u64_at(bytes, 8), index: u64_at(bytes, 16) };
        Ok(DurableRange { start: u64_at(bytes, 0), end })
    }
}
