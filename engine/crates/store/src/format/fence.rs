//! The entries of the `fences` file.

use walrus_common::types::{Epoch, PartitionId, SegmentUid};

use super::{Crc, FormatError, check_start, put_u32, put_u64, u32_at, u64_at};

const FENCE_MAGIC: u32 = u32::from_le_bytes(*b"WFNC");

/// The durable state of one local replica: its fence epoch and the evidence of whether it is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FenceEntry {
    pub uid: SegmentUid,
    /// Appends from an older epoch are rejected. 0 if the segment was never fenced.
    pub fence_epoch: Epoch,
    /// The data directory's count of power failures when the replica was last known to be complete.
    pub complete_since: u64,
    /// Acknowledged records may be missing for a reason other than a power failure, such as a failed fsync.
    pub suspect: bool,
    /// The clean marker: the replica has this many records, all fsynced, so a power failure cannot lose any.
    pub clean_length: Option<u64>,
    /// The replica has had at least this many records, so a shorter file is damaged. Equals the clean marker if there is
    /// one, and shares its place in the entry.
    pub length_min: u64,
    /// The replica has never stored a record at or past this index. It is never 0.
    pub index_limit: Option<u64>,
    /// A tombstone: the segment is sealed or deleted, and its earlier entries are void.
    pub forgotten: bool,
}

impl FenceEntry {
    /// Encoded size.
    pub const BYTES: usize = 64;

    /// Returns the on-disk encoding.
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        put_u32(&mut out, 0, FENCE_MAGIC);
        put_u64(&mut out, 8, self.uid.partition_id.0);
        put_u64(&mut out, 16, self.uid.number);
        put_u64(&mut out, 24, self.fence_epoch.0);
        put_u64(&mut out, 32, self.complete_since);
        put_u64(
            &mut out,
            40,
            u64::from(self.suspect) | u64::from(self.forgotten) << 1 | u64::from(self.clean_length.is_some()) << 2,
        );
        put_u64(&mut out, 48, self.clean_length.unwrap_or(self.length_min));
        put_u64(&mut out, 56, self.index_limit.unwrap_or(0));
        let crc = Crc::of(&out[8..]);
        put_u32(&mut out, 4, crc);
        out
    }

    /// Decodes the entry and verifies its magic and checksum.
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        check_start(bytes, Self::BYTES, FENCE_MAGIC)?;
        if u32_at(bytes, 4) != Crc::of(&bytes[8..Self::BYTES]) {
            return Err(FormatError::Checksum);
        }
        let flags = u64_at(bytes, 40);
        Ok(FenceEntry {
            uid: SegmentUid { partition_id: PartitionId(u64_at(bytes, 8)), number: u64_at(bytes, 16) },
            fence_epoch: Epoch(u64_at(bytes, 24)),
            complete_since: u64_at(bytes, 32),
            suspect: flags & 1 != 0,
            clean_length: (flags & 4 != 0).then(|| u64_at(bytes, 48)),
            length_min: u64_at(bytes, 48),
            index_limit: Some(u64_at(bytes, 56)).filter(|limit| *limit != 0),
            forgotten: flags & 2 != 0,
        })
    }
}
