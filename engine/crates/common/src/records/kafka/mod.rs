//! Kafka's record batches (format v2), as producers send them and as they are stored.
//!
//! ```text
//! 0             8        12             16      17    21           23             27          35             43
//! │ base offset │ length │ leader epoch │ magic │ crc │ attributes │ last delta   │ base time │ largest time │
//! 43            51               53              57      61
//! │ producer id │ producer epoch │ base sequence │ count │ records, perhaps compressed
//! ```
//! Integers are big-endian. `length` counts what follows it. The checksum, a CRC32C, covers what follows it: so the
//! log sets the first three fields of a batch and keeps the rest byte for byte. Offsets and times of the records are
//! deltas to those of the batch, in variable length.
//! (Format: <https://kafka.apache.org/documentation/#recordbatch>.)

mod compression;
mod read;
mod write;

pub use self::compression::{Decoder, DecoderLimits};
pub use self::read::{PayloadError, PayloadLimits, Payloads, Record, RecordReader, payloads};
pub use self::write::from_payloads;
use crate::types::Offset;

/// Bytes before the records.
pub const HEAD_BYTES: usize = 61;
/// Bytes at the front that the log sets.
pub const PLACE_BYTES: usize = 16;
/// `length` counts from here on.
const LENGTH_END: usize = 12;
/// The checksum covers everything from here on.
const CRC_END: usize = 21;
/// The leader epoch of a batch that has none.
const NO_EPOCH: i32 = -1;
/// Maximum number of records in one batch.
const COUNT_MAX: i32 = 1 << 24;

/// Most that a record's time may be ahead of the broker's clock. So what was stored long before a time need not be
/// searched for it. (Kafka's default is the same.)
pub const TIME_AHEAD_MS_MAX: i64 = 3_600_000;

/// After the number before this one, a producer begins again at 0.
const SEQUENCE_END: i64 = 1 << 31;

const CODEC_MASK: i16 = 0b111;
const APPEND_TIME: i16 = 1 << 3;
const TRANSACTIONAL: i16 = 1 << 4;
const CONTROL: i16 = 1 << 5;

/// What stands before the records of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// Offset of the first record.
    pub base_offset: i64,
    /// Bytes of the whole batch.
    pub total_bytes: usize,
    /// When its records happened.
    pub times: Times,
    /// The numbers that its producer gave it, if it numbers its batches.
    pub stamp: Option<ProducerSequence>,
    attributes: i16,
    last_delta: i32,
    count: i32,
}

/// What a producer says of the times of a batch's records, in milliseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Times {
    /// That of the first one.
    base_ms: i64,
    max_ms: i64,
}

impl Times {
    fn read(head: &[u8; HEAD_BYTES]) -> Self {
        Times { base_ms: i64_at(head, 27), max_ms: i64_at(head, 35) }
    }

    /// The latest. `None`: the producer does not say it; Sarama did not before 1.45.1.
    pub fn latest_ms(&self) -> Option<i64> {
        (self.max_ms >= self.base_ms).then_some(self.max_ms)
    }

    /// The latest that is known.
    pub fn about_ms(&self) -> i64 {
        self.max_ms.max(self.base_ms)
    }
}

/// By which a producer's batch is known if it comes again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerSequence {
    /// Who has sent it.
    pub producer_id: i64,
    /// Which instance of that producer; the newest counts.
    pub epoch: i16,
    /// Number of its first record.
    pub first: i32,
    /// Number of its last record.
    pub last: i32,
}

impl ProducerSequence {
    fn read(head: &[u8; HEAD_BYTES]) -> Option<Self> {
        let (producer_id, epoch, first) = (i64_at(head, 43), i16_at(head, 51), i32_at(head, 53));
        let last = (i64::from(first) + i64::from(i32_at(head, 23).max(0))) % SEQUENCE_END;
        (producer_id >= 0 && first >= 0).then_some(ProducerSequence { producer_id, epoch, first, last: last as i32 })
    }

    /// Number of the record that follows.
    pub fn next(&self) -> i32 {
        self.last.checked_add(1).unwrap_or(0)
    }
}

impl Head {
    /// Reads it from the front of a batch. `None`: the batch is cut short.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let head = bytes.first_chunk::<HEAD_BYTES>()?;
        let total_bytes = LENGTH_END + usize::try_from(i32_at(head, 8)).ok()?;
        (HEAD_BYTES..=bytes.len()).contains(&total_bytes).then(|| Head {
            base_offset: i64_at(head, 0),
            total_bytes,
            times: Times::read(head),
            stamp: ProducerSequence::read(head),
            attributes: i16_at(head, 21),
            last_delta: i32_at(head, 23),
            count: i32_at(head, 57),
        })
    }

    /// Offsets that the batch takes. It may hold fewer records.
    pub fn span(&self) -> u64 {
        u64::try_from(self.last_delta).map_or(0, |delta| delta + 1)
    }
}

/// The batches that lie in `bytes`, each with its head. Ends where one is cut short.
pub fn batches(bytes: &[u8]) -> impl Iterator<Item = (Head, &[u8])> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let head = Head::read(rest)?;
        let (batch, after) = rest.split_at(head.total_bytes);
        rest = after;
        Some((head, batch))
    })
}

/// Why a producer's batch is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadBatch {
    /// Bytes were lost or changed on the way.
    #[error("the record batch is cut short, or its checksum does not match")]
    Corrupt,
    /// A message set of before Kafka 0.11.
    #[error("only record batches of format 2 are taken; use a client of Kafka 0.11 or newer")]
    OldFormat,
    /// There must be exactly one.
    #[error("a request holds one record batch for each partition")]
    NotOne,
    /// What its head says of its records is not so, or cannot be.
    #[error("the record batch does not hold the records that its head announces")]
    WrongRecords,
    /// It names its producer.
    #[error("the record batch has a producer id and no number")]
    NotNumbered,
    /// Markers of transactions are the broker's.
    #[error("clients write no control batches")]
    Control,
    /// Transactions are not supported.
    #[error("transactions are not supported")]
    Transactional,
    /// Not one of gzip, snappy, lz4 and zstd.
    #[error("the record batch is compressed in an unknown way")]
    UnknownCodec,
    /// It needs more memory or work than the decoder allows.
    #[error("the record batch is too large when decompressed; send smaller batches")]
    TooLarge,
}

/// One batch of a producer, checked.
#[derive(Debug, Clone, Copy)]
pub struct RecordBatch<'a> {
    /// The numbers that its producer gave it, if it numbers its batches.
    pub stamp: Option<ProducerSequence>,
    /// When its records happened.
    pub times: Times,
    bytes: &'a [u8],
    count: u64,
}

impl<'a> RecordBatch<'a> {
    /// Checks what a producer has sent for one partition. A compressed batch also needs
    /// [`RecordBatch::validate_records`].
    pub fn parse(bytes: &'a [u8]) -> Result<Self, BadBatch> {
        // The magic of older formats stands at the same place.
        if bytes.get(16).is_some_and(|magic| *magic != 2) {
            return Err(BadBatch::OldFormat);
        }
        let head = Head::read(bytes).ok_or(BadBatch::Corrupt)?;
        if head.total_bytes != bytes.len() {
            return Err(BadBatch::NotOne);
        }
        if crc_fast::crc32_iscsi(&bytes[CRC_END..]) != i32_at(bytes, 17) as u32 {
            return Err(BadBatch::Corrupt);
        }
        if head.attributes & CONTROL != 0 {
            return Err(BadBatch::Control);
        }
        if head.attributes & TRANSACTIONAL != 0 {
            return Err(BadBatch::Transactional);
        }
        if !compression::is_known(head.attributes & CODEC_MASK) {
            return Err(BadBatch::UnknownCodec);
        }
        if i64_at(bytes, 43) >= 0 && head.stamp.is_none() {
            return Err(BadBatch::NotNumbered);
        }
        let is_dense = (1..=COUNT_MAX).contains(&head.count) && head.last_delta == head.count - 1;
        let is_compressed = head.attributes & CODEC_MASK != 0;
        if !is_dense || !(is_compressed || read::validate(&bytes[HEAD_BYTES..], head.count).is_ok()) {
            return Err(BadBatch::WrongRecords);
        }
        Ok(RecordBatch { stamp: head.stamp, times: head.times, bytes, count: head.count as u64 })
    }

    /// Returns true if its records are compressed.
    pub fn is_compressed(&self) -> bool {
        i16_at(self.bytes, 21) & CODEC_MASK != 0
    }

    /// Decompresses at most `output_bytes` and checks that the batch holds exactly the declared records, with
    /// consecutive offsets. Returns their decompressed size.
    pub fn validate_records(&self, decoder: &mut Decoder, output_bytes: usize) -> Result<usize, BadBatch> {
        let records = decoder.open(i16_at(self.bytes, 21) & CODEC_MASK, &self.bytes[HEAD_BYTES..], output_bytes);
        read::validate(records, self.count as i32).map_err(|error| match error.kind() {
            std::io::ErrorKind::OutOfMemory => BadBatch::TooLarge,
            _ => BadBatch::WrongRecords,
        })
    }

    /// Is it compressed with zstd? Older clients cannot read that.
    pub fn is_zstd(&self) -> bool {
        i16_at(self.bytes, 21) & CODEC_MASK == compression::ZSTD
    }

    /// How many records.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Its first bytes, as they are stored if its first record gets `offset`.
    pub fn place(&self, offset: Offset) -> [u8; PLACE_BYTES] {
        place(offset, self.bytes.len())
    }

    /// What is stored behind [`RecordBatch::place`], as it came.
    pub fn rest(&self) -> &'a [u8] {
        &self.bytes[PLACE_BYTES..]
    }

    /// Bytes of the whole batch.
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

    /// The same with other bytes, and a checksum that matches them.
    fn changed(batch: &[u8], change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
        let mut batch = batch.to_vec();
        change(&mut batch);
        let crc = crc_fast::crc32_iscsi(&batch[CRC_END..]);
        batch[17..CRC_END].copy_from_slice(&crc.to_be_bytes());
        batch
    }

    #[test]
    fn a_batch_keeps_its_bytes_but_for_its_place() {
        let sent = batch(&[b"a", b"bc"]);
        let checked = RecordBatch::parse(&sent).unwrap();
        assert_eq!((checked.count(), checked.total_bytes()), (2, sent.len()));
        let stored = [&checked.place(Offset(40)), checked.rest()].concat();
        assert_eq!(stored[PLACE_BYTES..], sent[PLACE_BYTES..]);
        let head = Head::read(&stored).unwrap();
        assert_eq!((head.base_offset, head.span(), head.total_bytes), (40, 2, sent.len()));
        assert!(RecordBatch::parse(&stored).is_ok(), "its checksum holds wherever it lies");
    }

    #[test]
    fn what_no_producer_may_send_is_refused() {
        let good = batch(&[b"one", b"two"]);
        let refused = |bytes: &[u8]| RecordBatch::parse(bytes).expect_err("it is bad");
        let mut flipped = good.clone();
        *flipped.last_mut().unwrap() ^= 1;
        assert_eq!(refused(&flipped), BadBatch::Corrupt);
        assert_eq!(refused(&good[..good.len() - 1]), BadBatch::Corrupt);
        assert_eq!(refused(&[]), BadBatch::Corrupt);
        assert_eq!(refused(&[good.clone(), good.clone()].concat()), BadBatch::NotOne);
        assert_eq!(refused(&changed(&good, |batch| batch[16] = 1)), BadBatch::OldFormat);
        assert_eq!(refused(&changed(&good, |batch| batch[22] |= CONTROL as u8)), BadBatch::Control);
        assert_eq!(refused(&changed(&good, |batch| batch[22] |= TRANSACTIONAL as u8)), BadBatch::Transactional);
        assert_eq!(refused(&changed(&good, |batch| batch[22] |= 5)), BadBatch::UnknownCodec);
        assert_eq!(refused(&changed(&good, |batch| batch[60] = 3)), BadBatch::WrongRecords, "it holds two");
        let three = changed(&good, |batch| (batch[26], batch[60]) = (2, 3));
        assert_eq!(refused(&three), BadBatch::WrongRecords, "it holds two");
    }
}
