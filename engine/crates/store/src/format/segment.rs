//! The structures in a segment file: file header, flushed mark, reuse mark, batch header and footer.

use std::ops::Range;

use walrus_common::records::{RecordFormat, Records, kafka};
use walrus_common::types::{Durability, Epoch, PartitionId, SegmentUid};

use super::{
    BATCH_HEADER_BYTES, Crc, FOOTER_BYTES, FORMAT_VERSION, FormatError, INDEX_ENTRY_BYTES, check_start, check_version,
    form_of, put_u32, put_u64, u32_at, u64_at, version_of,
};
use crate::SegmentSpec;

const FILE_MAGIC: u32 = u32::from_le_bytes(*b"WSEG");
const MARK_MAGIC: u32 = u32::from_le_bytes(*b"WMRK");
const REUSE_MAGIC: u32 = u32::from_le_bytes(*b"WUSE");
const BATCH_MAGIC: u32 = u32::from_le_bytes(*b"WBAT");
const FOOTER_MAGIC: u32 = u32::from_le_bytes(*b"WFTR");

/// The first bytes of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileHeader {
    pub uid: SegmentUid,
    /// Epoch of the segment's leader.
    pub epoch: Epoch,
    pub durability: Durability,
    /// The data directory that has written the file, or 0 for a copy that belongs to none.
    pub disk_id: u128,
}

impl FileHeader {
    /// Encoded size.
    pub const BYTES: usize = 64;

    /// Returns the header of a segment's file in the data directory `disk_id`.
    pub(crate) fn new(SegmentSpec { uid, epoch, durability, .. }: SegmentSpec, disk_id: u128) -> Self {
        FileHeader { uid, epoch, durability, disk_id }
    }

    /// Returns the on-disk encoding.
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        put_u32(&mut out, 0, FILE_MAGIC);
        put_u32(&mut out, 4, FORMAT_VERSION);
        put_u64(&mut out, 12, self.uid.partition_id.0);
        put_u64(&mut out, 20, self.uid.number);
        put_u64(&mut out, 28, self.epoch.0);
        out[44] = u8::from(self.durability == Durability::Synced);
        out[48..].copy_from_slice(&self.disk_id.to_le_bytes());
        let crc = Crc::of(&out[12..]);
        put_u32(&mut out, 8, crc);
        out
    }

    /// Decodes the header and verifies its magic, version and checksum.
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        check_start(bytes, Self::BYTES, FILE_MAGIC)?;
        let bytes = &bytes[..Self::BYTES];
        check_version(bytes)?;
        if u32_at(bytes, 8) != Crc::of(&bytes[12..]) {
            return Err(FormatError::Checksum);
        }
        Ok(FileHeader {
            uid: SegmentUid { partition_id: PartitionId(u64_at(bytes, 12)), number: u64_at(bytes, 20) },
            epoch: Epoch(u64_at(bytes, 28)),
            durability: if bytes[44] == 1 { Durability::Synced } else { Durability::PageCache },
            disk_id: u128::from(u64_at(bytes, 48)) | u128::from(u64_at(bytes, 56)) << 64,
        })
    }
}

/// Records that all bytes below `position`, and so all records below `index`, have been fsynced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FlushedMark {
    pub position: u64,
    pub index: u64,
}

impl FlushedMark {
    /// Encoded size.
    pub const BYTES: usize = 32;

    /// Returns the on-disk encoding.
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        put_u32(&mut out, 0, MARK_MAGIC);
        put_u64(&mut out, 16, self.position);
        put_u64(&mut out, 24, self.index);
        let crc = Crc::of(&out[8..]);
        put_u32(&mut out, 4, crc);
        out
    }

    /// Decodes the mark. A missing or torn mark decodes as position 0.
    pub fn decode(bytes: &[u8]) -> Self {
        if bytes.len() < Self::BYTES
            || u32_at(bytes, 0) != MARK_MAGIC
            || u32_at(bytes, 4) != Crc::of(&bytes[8..Self::BYTES])
        {
            return FlushedMark::default();
        }
        FlushedMark { position: u64_at(bytes, 16), index: u64_at(bytes, 24) }
    }
}

/// Records that the file was another segment's before, whose bytes it still holds from `written_end` on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReuseMark {
    /// File position after the last batch that was written to the page cache.
    pub written_end: u64,
}

impl ReuseMark {
    /// Encoded size.
    pub const BYTES: usize = 16;

    /// Returns the on-disk encoding.
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        put_u32(&mut out, 0, REUSE_MAGIC);
        put_u64(&mut out, 8, self.written_end);
        let crc = Crc::of(&out[8..]);
        put_u32(&mut out, 4, crc);
        out
    }

    /// Decodes the mark, or returns `None` if there is no valid one.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        check_start(bytes, Self::BYTES, REUSE_MAGIC).ok()?;
        (u32_at(bytes, 4) == Crc::of(&bytes[8..Self::BYTES])).then(|| ReuseMark { written_end: u64_at(bytes, 8) })
    }
}

/// The header of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHeader {
    /// The encoding of the records.
    pub form: RecordFormat,
    /// CRC32C over the records and then the rest of the header.
    pub crc: u32,
    /// Bytes after the header: the records with their length prefixes, and the padding.
    pub length: u32,
    pub uid: SegmentUid,
    /// Epoch of the writer.
    pub epoch: Epoch,
    /// Index of the first record within the segment.
    pub base_index: u64,
    /// Number of records. For Kafka record batches, the number of offsets that they span.
    pub count: u32,
    /// Bytes of padding after the last record, which align the end of the batch in the file.
    pub filler: u32,
    /// When the batch was closed, ms since the Unix epoch.
    pub timestamp_ms: u64,
}

impl BatchHeader {
    /// Returns the header of a batch that has no records yet.
    pub(crate) fn blank(uid: SegmentUid, epoch: Epoch, timestamp_ms: u64) -> Self {
        let form = RecordFormat::default();
        BatchHeader { form, crc: 0, length: 0, uid, epoch, base_index: 0, count: 0, filler: 0, timestamp_ms }
    }

    /// Encodes a *placeholder* of `total_bytes`: a batch that stands for the lost `records`, and holds only padding.
    /// Returns `None` if a batch cannot have that size or count.
    pub(crate) fn placeholder(uid: SegmentUid, epoch: Epoch, records: Range<u64>, total_bytes: u64) -> Option<Vec<u8>> {
        let length = u32::try_from(total_bytes.checked_sub(BATCH_HEADER_BYTES as u64)?).ok()?;
        let count = u32::try_from(records.end.checked_sub(records.start)?).ok().filter(|count| *count > 0)?;
        let blank = BatchHeader::blank(uid, epoch, 0);
        let header = BatchHeader {
            form: RecordFormat::Kafka,
            length,
            base_index: records.start,
            count,
            filler: length,
            ..blank
        };
        let mut bytes = vec![0; total_bytes as usize];
        let mut crc = Crc::new();
        crc.update(&bytes[BATCH_HEADER_BYTES..]);
        bytes[..BATCH_HEADER_BYTES].copy_from_slice(&header.seal(crc));
        Some(bytes)
    }

    /// Returns true if the batch stands for lost records. Readers skip it, because the metadata has a gap there.
    pub fn is_placeholder(&self) -> bool {
        self.filler == self.length
    }

    /// Returns the index after the last record.
    pub fn end_index(&self) -> u64 {
        self.base_index + u64::from(self.count)
    }

    /// Encodes the header and its checksum. `records` must already cover the records and the padding.
    pub fn seal(&self, mut records: Crc) -> [u8; BATCH_HEADER_BYTES] {
        let mut out = [0; BATCH_HEADER_BYTES];
        put_u32(&mut out, 0, BATCH_MAGIC);
        put_u32(&mut out, 4, version_of(self.form));
        put_u32(&mut out, 12, self.length);
        put_u64(&mut out, 16, self.uid.partition_id.0);
        put_u64(&mut out, 24, self.uid.number);
        put_u64(&mut out, 32, self.epoch.0);
        put_u64(&mut out, 40, self.base_index);
        put_u32(&mut out, 48, self.count);
        put_u32(&mut out, 52, self.filler);
        put_u64(&mut out, 56, self.timestamp_ms);
        records.update(&out[12..]);
        put_u32(&mut out, 8, records.finish());
        out
    }

    /// Decodes the header without verifying the checksum. See [`BatchHeader::verify`].
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        check_start(bytes, BATCH_HEADER_BYTES, BATCH_MAGIC)?;
        Ok(BatchHeader {
            form: form_of(u32_at(bytes, 4))?,
            crc: u32_at(bytes, 8),
            length: u32_at(bytes, 12),
            uid: SegmentUid { partition_id: PartitionId(u64_at(bytes, 16)), number: u64_at(bytes, 24) },
            epoch: Epoch(u64_at(bytes, 32)),
            base_index: u64_at(bytes, 40),
            count: u32_at(bytes, 48),
            filler: u32_at(bytes, 52),
            timestamp_ms: u64_at(bytes, 56),
        })
    }

    /// Returns the size of the header, records and padding, in bytes.
    pub fn total_bytes(&self) -> u64 {
        BATCH_HEADER_BYTES as u64 + u64::from(self.length)
    }

    /// Returns the byte range of the records within the encoded batch.
    pub fn records(&self) -> Range<usize> {
        let end = (self.total_bytes() as usize).saturating_sub(self.filler as usize);
        BATCH_HEADER_BYTES..end.max(BATCH_HEADER_BYTES)
    }

    /// Returns true if the checksum is correct. `records` must cover the records and the padding.
    pub fn has_checksum(&self, records: Crc) -> bool {
        u32_at(&self.seal(records), 8) == self.crc
    }

    /// Verifies the length and checksum of the encoded batch at the start of `bytes`.
    pub fn verify(&self, bytes: &[u8]) -> Result<(), FormatError> {
        let total = self.total_bytes() as usize;
        if bytes.len() < total {
            return Err(FormatError::Short);
        }
        let mut crc = Crc::new();
        crc.update(&bytes[BATCH_HEADER_BYTES..total]);
        crc.update(&bytes[12..BATCH_HEADER_BYTES]);
        let is_intact = crc.finish() == self.crc && self.has_form(&bytes[self.records()]);
        if is_intact { Ok(()) } else { Err(FormatError::Checksum) }
    }

    /// Returns true if `records` are in the batch's format. The checksum does not cover the format, and one changed bit
    /// turns each of the two into the other.
    fn has_form(&self, records: &[u8]) -> bool {
        let resembles_kafka = self.is_placeholder() || kafka::batches(records).next().is_some();
        let is_plain = || Records::parse(records).is_ok_and(|records| records.len() == u64::from(self.count));
        match self.form {
            RecordFormat::Kafka => resembles_kafka,
            RecordFormat::Plain => !resembles_kafka || is_plain(),
        }
    }
}

/// The last bytes of a sealed segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Footer {
    pub uid: SegmentUid,
    /// Epoch of the segment's leader.
    pub epoch: Epoch,
    /// Number of records in the segment.
    pub count: u64,
    /// File position at which the batches end and the summary starts.
    pub data_end: u64,
    /// Number of index entries.
    pub entries: u32,
    /// Size of the encoded [`crate::Summary`], or 0 if there is none.
    pub summary_bytes: u32,
    pub summary_crc: u32,
}

impl Footer {
    /// Returns the on-disk encoding of `index` followed by the footer.
    pub fn encode(&self, index: &[(u64, u64)]) -> Vec<u8> {
        let mut out = Vec::with_capacity(index.len() * INDEX_ENTRY_BYTES + FOOTER_BYTES);
        for (record, position) in index {
            out.extend_from_slice(&record.to_le_bytes());
            out.extend_from_slice(&position.to_le_bytes());
        }
        let mut footer = [0; FOOTER_BYTES];
        put_u32(&mut footer, 0, FOOTER_MAGIC);
        put_u32(&mut footer, 4, FORMAT_VERSION);
        put_u32(&mut footer, 12, self.entries);
        put_u64(&mut footer, 16, self.uid.partition_id.0);
        put_u64(&mut footer, 24, self.uid.number);
        put_u64(&mut footer, 32, self.epoch.0);
        put_u64(&mut footer, 40, self.count);
        put_u64(&mut footer, 48, self.data_end);
        put_u32(&mut footer, 56, self.summary_bytes);
        put_u32(&mut footer, 60, self.summary_crc);
        let mut crc = Crc::new();
        crc.update(&out);
        crc.update(&footer[12..]);
        put_u32(&mut footer, 8, crc.finish());
        out.extend_from_slice(&footer);
        out
    }

    /// Decodes the last [`FOOTER_BYTES`] of a file without verifying the checksum. See [`Footer::decode_index`].
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        check_start(bytes, FOOTER_BYTES, FOOTER_MAGIC)?;
        check_version(bytes)?;
        Ok(Footer {
            uid: SegmentUid { partition_id: PartitionId(u64_at(bytes, 16)), number: u64_at(bytes, 24) },
            epoch: Epoch(u64_at(bytes, 32)),
            count: u64_at(bytes, 40),
            data_end: u64_at(bytes, 48),
            entries: u32_at(bytes, 12),
            summary_bytes: u32_at(bytes, 56),
            summary_crc: u32_at(bytes, 60),
        })
    }

    /// Returns the file position of the index.
    pub fn index_start(&self) -> u64 {
        self.data_end.saturating_add(u64::from(self.summary_bytes))
    }

    /// Returns the size of the index and footer, in bytes.
    pub fn total_bytes(&self) -> u64 {
        u64::from(self.entries) * INDEX_ENTRY_BYTES as u64 + FOOTER_BYTES as u64
    }

    /// Verifies the checksum of the index and footer in `bytes`, and returns the index.
    pub fn decode_index(bytes: &[u8]) -> Result<Vec<(u64, u64)>, FormatError> {
        let Some(split) = bytes.len().checked_sub(FOOTER_BYTES) else { return Err(FormatError::Short) };
        let (index, footer) = bytes.split_at(split);
        let mut crc = Crc::new();
        crc.update(index);
        crc.update(&footer[12..]);
        if crc.finish() != u32_at(footer, 8) {
            return Err(FormatError::Checksum);
        }
        Ok(index.as_chunks::<INDEX_ENTRY_BYTES>().0.iter().map(|entry| (u64_at(entry, 0), u64_at(entry, 8))).collect())
    }
}
