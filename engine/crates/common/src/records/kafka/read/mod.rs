//! Parses and validates the records inside a Kafka record batch.
//!
//! ```text
//! │ length │ attributes │ time delta │ offset delta │ key length │ key │ value length │ value │ headers │
//! ```
//! The attributes are one byte and all other numbers are zigzag varints. A length of −1 means null.

mod clipped;
mod entire;

use std::io::{self, BufRead, Read, Take};

pub use self::clipped::{ClipLimits, Clipped, ClippedRecord, Scanner};
pub use self::entire::EntireRecord;
use super::compression::{Decoder, Stream};
use super::{CODEC_MASK, HEADER_BYTES, Header, Times, batches};
use crate::records::{PREFIX_BYTES, put_prefix};

/// Maximum size of a record that is converted for the text protocol, which cannot carry a larger one.
const RECORD_BYTES_MAX: usize = 128 << 20;
/// The timestamp of a record that has none.
const NO_TIMESTAMP: i64 = -1;

/// The fields of a record that the broker needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record {
    /// The record's offset relative to the batch's base offset.
    pub delta: u64,
    /// The record's timestamp, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// Size of the value, or 0 if it is null.
    pub value_bytes: usize,
}

/// Streams the records of one batch, decompressing them on the fly without buffering entire records.
pub struct RecordReader<'a> {
    header: Header,
    left: i32,
    /// Limited to the rest of the current record.
    input: Take<Stream<'a>>,
}

impl<'a> RecordReader<'a> {
    /// Creates a reader at the first record of a complete batch.
    pub fn new(header: &Header, batch: &'a [u8], decoder: &'a mut Decoder) -> Self {
        let input = decoder.open(header.attributes & CODEC_MASK, &batch[HEADER_BYTES..], usize::MAX).take(0);
        RecordReader { header: *header, left: header.count, input }
    }

    /// Advances to the value of the next record. Returns `None` after the last one.
    pub fn next_record(&mut self) -> io::Result<Option<Record>> {
        if !self.advance()? {
            return Ok(None);
        }
        let header = &self.header;
        let input = &mut self.input;
        let Fields { time_delta, offset_delta, value_bytes, .. } = read_fields(input)?;
        if value_bytes > input.limit() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        // A wrong delta must not lead a reader past the batch.
        let delta = offset_delta.clamp(0, i64::from(header.last_delta.max(0))) as u64;
        Ok(Some(Record { delta, time_ms: header.time_ms(time_delta), value_bytes: value_bytes as usize }))
    }

    /// Advances to the key of the next record, and returns its offset delta and its timestamp.
    pub fn advance_to_key(&mut self) -> io::Result<Option<(u64, i64)>> {
        if !self.advance()? {
            return Ok(None);
        }
        let input = &mut self.input;
        let _attributes = read_byte(input)?;
        let time_delta = read_varlong(input)?;
        let delta = read_length(input)?;
        Ok(Some((delta, self.header.time_ms(time_delta))))
    }

    /// Skips the rest of the current record, and limits the input to the next one. Returns false after the last one.
    #[inline]
    fn advance(&mut self) -> io::Result<bool> {
        if self.left <= 0 {
            return Ok(false);
        }
        self.left -= 1;
        let input = &mut self.input;
        let rest = input.limit();
        skip(input, rest)?;
        let length = read_length(input.get_mut())?;
        input.set_limit(length);
        Ok(true)
    }

    /// Appends the value of the current record to a list of payloads. Leaves the list unchanged on failure.
    fn put_value(&mut self, record: &Record, list: &mut Vec<u8>) -> io::Result<()> {
        let start = list.len();
        list.reserve(PREFIX_BYTES + record.value_bytes);
        put_prefix(list, record.value_bytes);
        let read = for_each_chunk(&mut self.input, record.value_bytes as u64, |chunk| list.extend_from_slice(chunk));
        read.inspect_err(|_| list.truncate(start))
    }
}

/// The fields of a record that precede its value.
struct Fields {
    time_delta: i64,
    offset_delta: i64,
    has_key: bool,
    value_bytes: u64,
}

#[inline]
fn read_fields(record: &mut impl BufRead) -> io::Result<Fields> {
    let _attributes = read_byte(record)?;
    let time_delta = read_varlong(record)?;
    let offset_delta = read_varint(record)?;
    let key_bytes = read_varint(record)?;
    skip(record, key_bytes.max(0) as u64)?;
    Ok(Fields { time_delta, offset_delta, has_key: key_bytes >= 0, value_bytes: read_nullable_length(record)? })
}

/// What validation has found in the records of a batch. Unlike the header, this does not rely on the producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Contents {
    /// The sum of the records' lengths.
    pub bytes: usize,
    /// The length of the largest record.
    pub largest_bytes: u32,
    /// The lowest timestamp, or `i64::MAX` if no record has one.
    pub earliest_ms: i64,
    /// The highest timestamp, or −1 if no record has one.
    pub latest_ms: i64,
    /// False if the key of any record is null.
    pub has_keys: bool,
}

impl Contents {
    pub(super) const EMPTY: Self =
        Contents { bytes: 0, largest_bytes: 0, earliest_ms: i64::MAX, latest_ms: NO_TIMESTAMP, has_keys: true };

    #[inline]
    fn add(&mut self, bytes: u64, time_ms: i64, has_key: bool) {
        self.has_keys &= has_key;
        self.bytes += bytes as usize;
        self.largest_bytes = self.largest_bytes.max(bytes as u32);
        self.earliest_ms = self.earliest_ms.min(if time_ms == NO_TIMESTAMP { i64::MAX } else { time_ms });
        self.latest_ms = self.latest_ms.max(time_ms);
    }
}

/// Checks that `input` consists of exactly `count` well-formed records whose offset deltas ascend and are below
/// `span`. If the two numbers are equal, the deltas therefore count up from 0. Passes each record to `visit`.
pub(super) fn validate(
    mut input: impl BufRead,
    count: i32,
    span: u64,
    times: Times,
    mut visit: impl FnMut(i32, &Contents),
) -> io::Result<Contents> {
    let mut contents = Contents::EMPTY;
    let mut deltas = 0..span as i64;
    for index in 0..count {
        let length = read_length(&mut input)?;
        // Most records are contiguous in memory, and a slice is faster to parse.
        let (fields, unread) = if let Some(mut record) = input.fill_buf()?.get(..length as usize) {
            let fields = validate_record(&mut record)?;
            let unread = record.len() as u64;
            input.consume(length as usize);
            (fields, unread)
        } else {
            let mut record = (&mut input).take(length);
            (validate_record(&mut record)?, record.limit())
        };

        if unread > 0 || !deltas.contains(&fields.offset_delta) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        deltas.start = fields.offset_delta + 1;

        let time_ms = times.base_ms.wrapping_add(fields.time_delta);
        contents.add(length, time_ms, fields.has_key);
        let mut record = Contents::EMPTY;
        record.add(length, time_ms, fields.has_key);
        visit(index, &record);
    }
    if input.fill_buf()?.is_empty() { Ok(contents) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// Checks one record and returns its leading fields.
#[inline]
fn validate_record(record: &mut impl BufRead) -> io::Result<Fields> {
    let fields = read_fields(record)?;
    skip(record, fields.value_bytes)?;
    for _header in 0..read_length(record)? {
        let key_bytes = read_length(record)?;
        skip(record, key_bytes)?;
        let value_bytes = read_nullable_length(record)?;
        skip(record, value_bytes)?;
    }
    Ok(fields)
}

#[inline]
pub(super) fn skip(input: &mut impl BufRead, bytes: u64) -> io::Result<()> {
    for_each_chunk(input, bytes, |_| {})
}

/// Consumes exactly `bytes` and passes them to `visit`.
#[inline]
pub(super) fn for_each_chunk(input: &mut impl BufRead, mut bytes: u64, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
    while bytes > 0 {
        let available = input.fill_buf()?;
        let step = available.len().min(bytes as usize);
        if step == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        visit(&available[..step]);
        input.consume(step);
        bytes -= step as u64;
    }
    Ok(())
}

#[inline]
pub(super) fn read_length(input: &mut impl BufRead) -> io::Result<u64> {
    u64::try_from(read_varint(input)?).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Reads a length in which a negative number stands for null, and returns 0 for that.
#[inline]
fn read_nullable_length(input: &mut impl BufRead) -> io::Result<u64> {
    Ok(read_varint(input)?.max(0) as u64)
}

#[inline]
pub(super) fn read_byte(input: &mut impl BufRead) -> io::Result<u8> {
    let byte = *input.fill_buf()?.first().ok_or(io::ErrorKind::UnexpectedEof)?;
    input.consume(1);
    Ok(byte)
}

/// Reads a 32-bit number. Consumers would fail on a wider one, or truncate it.
#[inline]
pub(super) fn read_varint(input: &mut impl BufRead) -> io::Result<i64> {
    i32::try_from(read_zigzag(input, 5)?).map(i64::from).map_err(|_| io::ErrorKind::InvalidData.into())
}

#[inline]
pub(super) fn read_varlong(input: &mut impl BufRead) -> io::Result<i64> {
    read_zigzag(input, 10)
}

#[inline]
fn read_zigzag(input: &mut impl BufRead, bytes_max: u32) -> io::Result<i64> {
    let mut number = 0;
    for index in 0..bytes_max {
        let byte = read_byte(input)?;
        number |= u64::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            return Ok((number >> 1) as i64 ^ -((number & 1) as i64));
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

/// How much [`payloads`] returns.
#[derive(Debug, Clone, Copy)]
pub struct PayloadLimits {
    /// Maximum number of records.
    pub max_records: u64,
    /// Maximum size of the list, unless it has only one record.
    pub max_bytes: usize,
    /// Maximum size of a list with one record. The caller has reserved this much memory.
    pub reserved_bytes: usize,
}

/// Why [`payloads`] returns no record.
#[derive(Debug, thiserror::Error)]
pub enum PayloadError {
    /// The caller must reserve this many bytes for the first record.
    #[error("the record needs {0} bytes")]
    TooLarge(usize),
    /// The batch is malformed, or exceeds the decoder's limits.
    #[error(transparent)]
    Unreadable(#[from] io::Error),
}

/// The payloads of consecutive records.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Payloads {
    /// The payloads, each encoded as `[u32 little-endian length][bytes]`.
    pub list: Vec<u8>,
    pub count: u64,
    /// The offset to read next, relative to the first batch: after the last payload, or after the batches if none.
    pub next: u64,
}

/// Extracts the values of consecutive records from stored batches, starting at offset `skip` relative to the first
/// batch. Stays within `limits`, but returns at least one record if there is one.
///
/// An offset gap is skipped at the start and ends the result elsewhere. An undecodable batch also ends the result, and
/// is an error only if no record precedes it.
pub fn payloads(
    bytes: &[u8],
    skip: u64,
    limits: PayloadLimits,
    decoder: &mut Decoder,
) -> Result<Payloads, PayloadError> {
    let mut found = Payloads { next: skip, ..Payloads::default() };
    match gather(&mut found, bytes, limits, decoder) {
        Err(error) if found.count == 0 => Err(error),
        _ => Ok(found),
    }
}

fn gather(
    found: &mut Payloads,
    bytes: &[u8],
    limits: PayloadLimits,
    decoder: &mut Decoder,
) -> Result<(), PayloadError> {
    let PayloadLimits { max_records, max_bytes, reserved_bytes } = limits;
    let mut base = 0;
    for (header, batch) in batches(bytes) {
        let end = base + header.span();
        let mut records = RecordReader::new(&header, batch, decoder);
        while end > found.next
            && let Some(record) = records.next_record()?
        {
            let at = base + record.delta;
            if at < found.next {
                continue;
            }

            let is_next = found.count == 0 || at == found.next;
            let list_bytes = found.list.len() + PREFIX_BYTES + record.value_bytes;
            let fits = found.count == 0 || list_bytes <= max_bytes;
            if !is_next || !fits || found.count == max_records {
                return Ok(());
            }
            if record.value_bytes > RECORD_BYTES_MAX {
                return Err(io::Error::new(io::ErrorKind::FileTooLarge, "the record is larger than 128 MiB").into());
            }
            if list_bytes > max_bytes.max(reserved_bytes) {
                return Err(PayloadError::TooLarge(list_bytes));
            }

            records.put_value(&record, &mut found.list)?;
            found.count += 1;
            found.next = at + 1;
        }

        if found.count > 0 && found.next < end {
            return Ok(());
        }
        base = end;
        found.next = found.next.max(end);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
