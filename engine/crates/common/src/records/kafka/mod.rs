//! Kafka's record batches (format v2), as producers send them and as they are stored.
//!
//! ```text
//! 0             8        12             16      17    21           23             27          35             43
//! │ base offset │ length │ leader epoch │ magic │ crc │ attributes │ last delta   │ base time │ largest time │
//! 43            51               53              57      61
//! │ producer id │ producer epoch │ base sequence │ count │ records, perhaps compressed
//! ```
//! Integers are big-endian. `length` counts the bytes after it, and the CRC32C covers the bytes after it. The broker
//! can therefore set the first three fields and store the rest verbatim. Each record's offset and timestamp are varint
//! deltas from those of the batch. See <https://kafka.apache.org/documentation/#recordbatch>.

pub mod compact;
mod compression;
pub mod copy;
mod entries;
mod filter;
mod read;
mod transactions;
mod view;
mod write;

pub use self::compression::{Compression, Compressor, Decoder, DecoderLimits, Recompressor};
pub use self::entries::{Entry, entries, from_entries};
pub use self::filter::{Filter, Met};
pub use self::read::{
    ClipLimits, Clipped, ClippedRecord, Contents, EntireRecord, PayloadError, PayloadLimits, Payloads, Record,
    RecordReader, Scanner, payloads,
};
pub use self::transactions::{Decision, MARKER_RECORD_BYTES, Producer};
pub use self::view::{BatchBuilder, Headers, RecordView, are_identical, views};
pub use self::write::{empty_batch, from_payloads, without_last_offset};
use crate::types::Offset;

/// Size of the batch header.
pub const HEADER_BYTES: usize = 61;
/// Size of the leading fields that the broker sets: base offset, length and leader epoch.
pub const PLACE_BYTES: usize = 16;
/// End of the `length` field, from which the length is counted.
const LENGTH_END: usize = 12;
/// End of the checksum field, from which the checksum is computed.
const CRC_END: usize = 21;
/// The leader epoch of a batch that has none.
const NO_EPOCH: i32 = -1;
/// Maximum number of records in one batch.
const COUNT_MAX: i32 = 1 << 24;

/// Maximum time by which a record's timestamp may be ahead of the broker's clock, as in Kafka by default.
pub const TIME_AHEAD_MS_MAX: i64 = 3_600_000;

/// Maximum number of batches that an idempotent producer has in flight, and may therefore retry.
pub const BATCHES_IN_FLIGHT_MAX: usize = 5;
/// Sequence numbers wrap to 0 at this value.
const SEQUENCE_END: i64 = 1 << 31;

const CODEC_MASK: i16 = 0b111;
const APPEND_TIME: i16 = 1 << 3;
const TRANSACTIONAL: i16 = 1 << 4;
const CONTROL: i16 = 1 << 5;
/// Kafka's cleaner has replaced the base timestamp with the time at which the batch's tombstones expire (KIP-534).
const DELETE_HORIZON: i16 = 1 << 6;

/// The header of a record batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Offset of the first record.
    pub base_offset: i64,
    /// Size of the entire batch, in bytes.
    pub total_bytes: usize,
    pub times: Times,
    /// Present if the batch comes from an idempotent producer.
    pub sequence: Option<ProducerSequence>,
    producer: Producer,
    attributes: i16,
    last_delta: i32,
    count: i32,
}

/// The timestamps in a batch header, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Times {
    /// Timestamp of the first record.
    base_ms: i64,
    max_ms: i64,
}

impl Times {
    fn read(header: &[u8; HEADER_BYTES]) -> Self {
        Times { base_ms: i64_at(header, 27), max_ms: i64_at(header, 35) }
    }

    /// Returns the maximum timestamp, or `None` if the producer did not set it, as in Sarama before 1.45.1.
    pub fn latest_ms(&self) -> Option<i64> {
        (self.max_ms >= self.base_ms).then_some(self.max_ms)
    }

    /// Returns the maximum timestamp, or the first record's if the maximum is not set.
    pub fn about_ms(&self) -> i64 {
        self.max_ms.max(self.base_ms)
    }
}

/// Identifies a batch of an idempotent producer, so that a retry can be recognized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerSequence {
    pub producer_id: i64,
    /// The producer epoch. A higher one fences earlier instances of the producer.
    pub epoch: i16,
    /// Sequence number of the first record.
    pub first: i32,
    /// Sequence number of the last record.
    pub last: i32,
}

impl ProducerSequence {
    fn read(header: &[u8; HEADER_BYTES]) -> Option<Self> {
        let producer_id = i64_at(header, 43);
        let epoch = i16_at(header, 51);
        let first = i32_at(header, 53);
        let last = (i64::from(first) + i64::from(i32_at(header, 23).max(0))) % SEQUENCE_END;
        (producer_id >= 0 && first >= 0).then_some(ProducerSequence { producer_id, epoch, first, last: last as i32 })
    }

    /// Returns the number of records in the batch.
    pub fn count(&self) -> u64 {
        (i64::from(self.last) - i64::from(self.first)).rem_euclid(SEQUENCE_END) as u64 + 1
    }

    /// Returns the sequence number that the producer's next batch must start with.
    pub fn next(&self) -> i32 {
        self.last.checked_add(1).unwrap_or(0)
    }
}

impl Header {
    /// Parses the header at the start of `bytes`. Returns `None` if the batch is truncated.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        Header::decode(bytes.first_chunk()?).filter(|header| header.total_bytes <= bytes.len())
    }

    /// Parses a header without its records. Returns `None` if the length is invalid.
    pub fn decode(header: &[u8; HEADER_BYTES]) -> Option<Self> {
        let total_bytes = LENGTH_END + usize::try_from(i32_at(header, 8)).ok()?;
        (total_bytes >= HEADER_BYTES).then(|| Header {
            base_offset: i64_at(header, 0),
            total_bytes,
            times: Times::read(header),
            sequence: ProducerSequence::read(header),
            producer: Producer { id: i64_at(header, 43), epoch: i16_at(header, 51) },
            attributes: i16_at(header, 21),
            last_delta: i32_at(header, 23),
            count: i32_at(header, 57),
        })
    }

    /// Returns the number of offsets that the batch spans. It may hold fewer records.
    pub fn span(&self) -> u64 {
        u64::try_from(self.last_delta).map_or(0, |delta| delta + 1)
    }

    /// Returns true if the batch has no record, because compaction has removed them all.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns true if the batch's records are compressed.
    pub fn is_compressed(&self) -> bool {
        self.attributes & CODEC_MASK != 0
    }

    /// Returns true if the batch's timestamps are of the type `LogAppendTime`.
    pub fn has_append_time(&self) -> bool {
        self.attributes & APPEND_TIME != 0
    }

    /// Returns the number of records that a consumer sees. A control batch has none.
    pub fn visible_count(&self) -> u64 {
        if self.attributes & CONTROL == 0 { self.count.max(0) as u64 } else { 0 }
    }

    /// Returns the timestamp of the record with this time delta.
    #[inline]
    fn time_ms(&self, time_delta: i64) -> i64 {
        if self.attributes & APPEND_TIME == 0 { self.times.base_ms.wrapping_add(time_delta) } else { self.times.max_ms }
    }
}

/// Iterates over the batches in `bytes` and their headers. Stops at a truncated batch.
pub fn batches(bytes: &[u8]) -> impl Iterator<Item = (Header, &[u8])> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let header = Header::read(rest)?;
        let (batch, after) = rest.split_at(header.total_bytes);
        rest = after;
        Some((header, batch))
    })
}

/// Returns true if the checksum of a complete batch is correct.
pub fn has_checksum(batch: &[u8]) -> bool {
    crc_fast::crc32_iscsi(&batch[CRC_END..]) == i32_at(batch, 17) as u32
}

/// The reason that a producer's batch is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadBatch {
    #[error("the record batch is truncated or has a checksum mismatch")]
    Corrupt,
    /// A message set from before Kafka 0.11.
    #[error("only record batch format 2 is supported; use a client for Kafka 0.11 or newer")]
    OldFormat,
    #[error("a request must hold exactly one record batch per partition")]
    NotOne,
    /// The records are malformed, or their count or offsets contradict the header.
    #[error("the records in the batch do not match its header")]
    WrongRecords,
    #[error("the record batch has a producer id but no sequence number")]
    MissingSequence,
    /// Only a broker may choose offsets.
    #[error("the base offset of a producer's batch must be 0")]
    BaseOffset,
    /// Only a broker may write transaction markers.
    #[error("clients may not write control batches")]
    Control,
    #[error("the record batch is transactional but has no producer id")]
    MissingProducer,
    /// The codec is not gzip, snappy, lz4 or zstd.
    #[error("the record batch uses an unknown compression codec")]
    UnknownCodec,
    /// It needs more memory or work than the decoder allows.
    #[error("the record batch is too large when decompressed; send smaller batches")]
    TooLarge,
}

/// A validated batch from a producer.
#[derive(Debug, Clone, Copy)]
pub struct RecordBatch<'a> {
    /// Present if the batch comes from an idempotent producer.
    pub sequence: Option<ProducerSequence>,
    pub times: Times,
    /// For a compressed batch, this is empty until [`RecordBatch::validate_records`] has succeeded.
    pub contents: Contents,
    bytes: &'a [u8],
    count: u64,
}

impl<'a> RecordBatch<'a> {
    /// Validates the data that a producer sent for one partition. A compressed batch also needs
    /// [`RecordBatch::validate_records`].
    pub fn parse(bytes: &'a [u8]) -> Result<Self, BadBatch> {
        Self::parse_if(bytes, |header| (1..=COUNT_MAX).contains(&header.count) && header.last_delta == header.count - 1)
    }

    /// Like [`RecordBatch::parse`], for a batch that comes straight from a client.
    #[inline]
    pub fn parse_produced(bytes: &'a [u8]) -> Result<Self, BadBatch> {
        let batch = Self::parse(bytes)?;
        if bytes.starts_with(&[0; 8]) { Ok(batch) } else { Err(BadBatch::BaseOffset) }
    }

    /// Validates a batch, whose header must also pass `is_allowed`.
    #[inline]
    fn parse_if(bytes: &'a [u8], is_allowed: impl FnOnce(&Header) -> bool) -> Result<Self, BadBatch> {
        // Older formats have their magic byte at the same position.
        if bytes.get(16).is_some_and(|magic| *magic != 2) {
            return Err(BadBatch::OldFormat);
        }
        let header = Header::read(bytes).ok_or(BadBatch::Corrupt)?;
        if header.total_bytes != bytes.len() {
            return Err(BadBatch::NotOne);
        }
        if !has_checksum(bytes) {
            return Err(BadBatch::Corrupt);
        }
        if header.attributes & CONTROL != 0 {
            return Err(BadBatch::Control);
        }
        if header.attributes & TRANSACTIONAL != 0 && header.producer.id < 0 {
            return Err(BadBatch::MissingProducer);
        }
        if !compression::is_known(header.attributes & CODEC_MASK) {
            return Err(BadBatch::UnknownCodec);
        }
        if header.producer.id >= 0 && header.sequence.is_none() {
            return Err(BadBatch::MissingSequence);
        }
        if !is_allowed(&header) {
            return Err(BadBatch::WrongRecords);
        }
        let contents = if header.is_compressed() {
            Contents::EMPTY
        } else {
            read::validate(&bytes[HEADER_BYTES..], header.count, header.span(), header.times, |_, _| {})
                .map_err(|_| BadBatch::WrongRecords)?
        };
        Ok(RecordBatch { sequence: header.sequence, times: header.times, contents, bytes, count: header.span() })
    }

    /// Returns true if its records are compressed.
    pub fn is_compressed(&self) -> bool {
        i16_at(self.bytes, 21) & CODEC_MASK != 0
    }

    /// Decompresses at most `output_bytes` and checks that the batch holds exactly the declared records, with
    /// ascending offsets within its span. Returns their decompressed size.
    pub fn validate_records(&mut self, decoder: &mut Decoder, output_bytes: usize) -> Result<usize, BadBatch> {
        self.visit_records(decoder, output_bytes, |_, _| {})
    }

    /// Like [`RecordBatch::validate_records`], and passes the index of each record to `visit`, with the contents of a
    /// batch that has only that record.
    pub fn visit_records(
        &mut self,
        decoder: &mut Decoder,
        output_bytes: usize,
        visit: impl FnMut(i32, &Contents),
    ) -> Result<usize, BadBatch> {
        let records = decoder.open(i16_at(self.bytes, 21) & CODEC_MASK, &self.bytes[HEADER_BYTES..], output_bytes);
        self.contents = read::validate(records, self.records() as i32, self.count, self.times, visit).map_err(
            |error| match error.kind() {
                std::io::ErrorKind::OutOfMemory => BadBatch::TooLarge,
                _ => BadBatch::WrongRecords,
            },
        )?;
        Ok(self.contents.bytes)
    }

    /// Copies the batch into `buffer`, with `time_ms` as the log append time of all its records. Only the header
    /// changes, because consumers then ignore the timestamps in the records.
    pub fn with_append_time<'b>(&self, time_ms: u64, buffer: &'b mut Vec<u8>) -> RecordBatch<'b> {
        let time_ms = time_ms as i64;
        let contents = Contents { earliest_ms: time_ms, latest_ms: time_ms, ..self.contents };
        let times = Times { base_ms: time_ms, max_ms: time_ms };
        RecordBatch { contents, ..self.with_times(i16_at(self.bytes, 21) | APPEND_TIME, times, buffer) }
    }

    /// Returns the batch with a maximum timestamp that covers its records, because searches by timestamp rely on it.
    /// Some producers leave it unset. Only their batches are copied into `buffer`.
    #[must_use]
    pub fn with_max_time(self, buffer: &'a mut Vec<u8>) -> Self {
        let times = Times { max_ms: self.times.about_ms().max(self.contents.latest_ms), ..self.times };
        if times == self.times { self } else { self.with_times(i16_at(self.bytes, 21), times, buffer) }
    }

    fn with_times<'b>(&self, attributes: i16, times: Times, buffer: &'b mut Vec<u8>) -> RecordBatch<'b> {
        self.bytes.clone_into(buffer);
        buffer[21..23].copy_from_slice(&attributes.to_be_bytes());
        buffer[27..35].copy_from_slice(&times.base_ms.to_be_bytes());
        buffer[35..43].copy_from_slice(&times.max_ms.to_be_bytes());
        let crc = crc_fast::crc32_iscsi(&buffer[CRC_END..]);
        buffer[17..CRC_END].copy_from_slice(&crc.to_be_bytes());
        RecordBatch { sequence: self.sequence, times, contents: self.contents, bytes: buffer, count: self.count }
    }

    /// Returns true if the batch is compressed with zstd, which older clients cannot read.
    pub fn is_zstd(&self) -> bool {
        i16_at(self.bytes, 21) & CODEC_MASK == compression::ZSTD
    }

    /// Returns the number of records.
    pub fn records(&self) -> u64 {
        i32_at(self.bytes, 57) as u64
    }

    /// Returns the number of offsets that the batch takes. Only a [copy] can have fewer records than that.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the leading fields as they are stored when the batch is assigned the base offset `offset`.
    pub fn place(&self, offset: Offset) -> [u8; PLACE_BYTES] {
        place(offset, self.bytes.len())
    }

    /// Returns the bytes after the leading fields, which are stored verbatim.
    pub fn rest(&self) -> &'a [u8] {
        &self.bytes[PLACE_BYTES..]
    }

    /// Returns the batch's verified CRC32C, and the number of bytes at its end that it covers.
    pub fn checksum(&self) -> (u32, usize) {
        (i32_at(self.bytes, 17) as u32, self.bytes.len() - CRC_END)
    }

    /// Returns the size of the entire batch, in bytes.
    pub fn total_bytes(&self) -> usize {
        self.bytes.len()
    }
}

fn place(offset: Offset, total_bytes: usize) -> [u8; PLACE_BYTES] {
    let mut place = [0; PLACE_BYTES];
    place[..8].copy_from_slice(&offset.0.to_be_bytes());
    place[8..12].copy_from_slice(&((total_bytes - LENGTH_END) as u32).to_be_bytes());
    place[12..].copy_from_slice(&NO_EPOCH.to_be_bytes());
    place
}

fn i16_at(bytes: &[u8], at: usize) -> i16 {
    i16::from_be_bytes([bytes[at], bytes[at + 1]])
}

fn i32_at(bytes: &[u8], at: usize) -> i32 {
    let mut raw = [0; 4];
    raw.copy_from_slice(&bytes[at..at + 4]);
    i32::from_be_bytes(raw)
}

fn i64_at(bytes: &[u8], at: usize) -> i64 {
    let mut raw = [0; 8];
    raw.copy_from_slice(&bytes[at..at + 8]);
    i64::from_be_bytes(raw)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(records: &[&[u8]]) -> Vec<u8> {
        let mut list = Vec::new();
        records.iter().for_each(|record| crate::records::put_record(&mut list, record));
        from_payloads(&list, records.len() as u64, Offset(0), 7)
    }

    /// Returns a modified batch with a recomputed checksum.
    fn changed(batch: &[u8], change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
        let mut batch = batch.to_vec();
        change(&mut batch);
        let crc = crc_fast::crc32_iscsi(&batch[CRC_END..]);
        batch[17..CRC_END].copy_from_slice(&crc.to_be_bytes());
        batch
    }

    #[test]
    fn a_stored_batch_differs_only_in_its_first_three_fields() {
        let sent = batch(&[b"a", b"bc"]);
        let checked = RecordBatch::parse(&sent).unwrap();
        assert_eq!((checked.count(), checked.total_bytes()), (2, sent.len()));
        let stored = [&checked.place(Offset(40)), checked.rest()].concat();
        assert_eq!(stored[PLACE_BYTES..], sent[PLACE_BYTES..]);
        let header = Header::read(&stored).unwrap();
        assert_eq!((header.base_offset, header.span(), header.total_bytes), (40, 2, sent.len()));
        assert!(RecordBatch::parse(&stored).is_ok(), "the checksum does not depend on the offset");
    }

    #[test]
    fn invalid_producer_batches_are_rejected() {
        let good = batch(&[b"one", b"two"]);
        let rejected = |bytes: &[u8]| RecordBatch::parse(bytes).expect_err("the batch is invalid");
        let mut flipped = good.clone();
        *flipped.last_mut().unwrap() ^= 1;
        assert_eq!(rejected(&flipped), BadBatch::Corrupt);
        assert_eq!(rejected(&good[..good.len() - 1]), BadBatch::Corrupt);
        assert_eq!(rejected(&[]), BadBatch::Corrupt);
        assert_eq!(rejected(&[good.clone(), good.clone()].concat()), BadBatch::NotOne);
        assert_eq!(rejected(&changed(&good, |batch| batch[16] = 1)), BadBatch::OldFormat);
        assert_eq!(rejected(&changed(&good, |batch| batch[22] |= CONTROL as u8)), BadBatch::Control);
        assert_eq!(rejected(&changed(&good, |batch| batch[22] |= TRANSACTIONAL as u8)), BadBatch::MissingProducer);
        assert_eq!(rejected(&changed(&good, |batch| batch[22] |= 5)), BadBatch::UnknownCodec);
        assert_eq!(rejected(&changed(&good, |batch| batch[60] = 3)), BadBatch::WrongRecords, "it holds two");
        let three = changed(&good, |batch| (batch[26], batch[60]) = (2, 3));
        assert_eq!(rejected(&three), BadBatch::WrongRecords, "it holds two");
    }
}
