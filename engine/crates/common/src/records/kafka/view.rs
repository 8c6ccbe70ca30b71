//! Reads and writes entire records without an allocation per record, for clients.

use std::io::{self, Read};

use bytes::BufMut;

use super::entries::{put_field, read_field};
use super::read::{read_length, read_varint, read_varlong};
use super::write::{begin_batch, end_batch, put_varint};
use super::{CODEC_MASK, Decoder, HEADER_BYTES, Header, SEQUENCE_END};
use crate::types::Offset;

/// A record that borrows its contents. `None` stands for null.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct RecordView<'a> {
    /// The timestamp, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    pub headers: Headers<'a>,
}

/// The encoded headers of a record. Iterates over their names and values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Headers<'a> {
    count: u64,
    bytes: &'a [u8],
}

impl<'a> Headers<'a> {
    /// Encodes names and values into `buffer`, which is cleared first.
    pub fn encode<'h>(headers: impl Iterator<Item = (&'h [u8], Option<&'h [u8]>)>, buffer: &'a mut Vec<u8>) -> Self {
        buffer.clear();
        let mut count = 0;
        for (name, value) in headers {
            put_field(buffer, Some(name));
            put_field(buffer, value);
            count += 1;
        }
        Headers { count, bytes: buffer }
    }

    /// Returns the names and values, in order.
    pub fn pairs(self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> {
        let mut rest = self.bytes;
        (0..self.count).map_while(move |_| Some((read_field(&mut rest).ok()??, read_field(&mut rest).ok()?)))
    }
}

impl RecordView<'_> {
    /// Returns an upper bound for the size of the record in a batch, in bytes.
    pub fn bytes_max(&self) -> usize {
        // The attributes, a 64-bit varint and five 32-bit varints.
        const OVERHEAD_BYTES: usize = 1 + 10 + 5 * 5;
        OVERHEAD_BYTES + self.key.map_or(0, <[u8]>::len) + self.value.map_or(0, <[u8]>::len) + self.headers.bytes.len()
    }
}

/// Iterates over the offsets and records of a complete batch. A compressed batch is decompressed into `buffer`.
pub fn views<'a>(
    header: Header,
    batch: &'a [u8],
    decoder: &mut Decoder,
    buffer: &'a mut Vec<u8>,
) -> io::Result<impl Iterator<Item = io::Result<(i64, RecordView<'a>)>> + use<'a>> {
    let mut rest = &batch[HEADER_BYTES..];
    if header.is_compressed() {
        buffer.clear();
        decoder.open(header.attributes & CODEC_MASK, rest, usize::MAX).read_to_end(buffer)?;
        rest = buffer;
    }
    Ok((0..header.visible_count()).map(move |_| read_view(&header, &mut rest)))
}

/// Returns true if two complete batches encode the same records at the same offsets in the same way, whatever their
/// producers and leader epochs. Nothing is decompressed, so batches for which this is false can have equal records too.
pub fn are_identical((one, one_batch): (&Header, &[u8]), (other, other_batch): (&Header, &[u8])) -> bool {
    let layout = |header: &Header| {
        let codec = header.attributes & CODEC_MASK;
        (header.base_offset, header.span(), header.visible_count(), codec, header.has_append_time(), header.time_ms(0))
    };
    layout(one) == layout(other) && one_batch[HEADER_BYTES..] == other_batch[HEADER_BYTES..]
}

#[inline]
fn read_view<'a>(header: &Header, records: &mut &'a [u8]) -> io::Result<(i64, RecordView<'a>)> {
    // Skip the attributes.
    let rest = &mut read_field(records)?.and_then(|record| record.get(1..)).ok_or(io::ErrorKind::InvalidData)?;
    let time_delta = read_varlong(rest)?;
    let offset_delta = read_varint(rest)?;
    let key = read_field(rest)?;
    let value = read_field(rest)?;
    let count = read_length(rest)?;
    let record =
        RecordView { time_ms: header.time_ms(time_delta), key, value, headers: Headers { count, bytes: rest } };
    Ok((header.base_offset.wrapping_add(offset_delta), record))
}

/// Collects the records of one batch.
#[derive(Debug, Default)]
pub struct BatchBuilder {
    records: Vec<u8>,
    count: u64,
    base_ms: i64,
    max_ms: i64,
}

impl BatchBuilder {
    /// Appends a record.
    pub fn push(&mut self, record: &RecordView<'_>) {
        if self.count == 0 {
            self.base_ms = record.time_ms;
            self.max_ms = record.time_ms;
        }
        self.max_ms = self.max_ms.max(record.time_ms);
        let out = &mut self.records;
        let start = out.len();
        out.put_u8(0);
        put_varint(out, record.time_ms.wrapping_sub(self.base_ms));
        put_varint(out, self.count as i64);
        put_field(out, record.key);
        put_field(out, record.value);
        put_varint(out, record.headers.count as i64);
        out.put_slice(record.headers.bytes);
        // The length precedes the record, but is known only now.
        let length = out.len() - start;
        put_varint(out, length as i64);
        let prefix_bytes = out.len() - start - length;
        out[start..].rotate_right(prefix_bytes);
        self.count += 1;
    }

    /// Returns the number of records.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the uncompressed records, without the header of the batch.
    pub fn records(&self) -> &[u8] {
        &self.records
    }

    /// Encodes the batch, which must not be empty. `sequence` is the number of records that the producer has sent to
    /// the partition before.
    pub fn finish(&self, producer_id: i64, epoch: i16, sequence: u64) -> Vec<u8> {
        self.encode(producer_id, epoch, (sequence % SEQUENCE_END as u64) as i32)
    }

    /// Like [`BatchBuilder::finish`], for a writer that is not idempotent.
    pub fn finish_without_producer(&self) -> Vec<u8> {
        self.encode(-1, -1, -1)
    }

    fn encode(&self, producer_id: i64, epoch: i16, sequence: i32) -> Vec<u8> {
        assert!(self.count > 0, "a batch needs a record");
        let records = &self.records;
        let mut batch = Vec::with_capacity(HEADER_BYTES + records.len());
        begin_batch(&mut batch, 0, self.count, self.base_ms as u64);
        let mut fields = &mut batch[35..57];
        fields.put_i64(self.max_ms);
        fields.put_i64(producer_id);
        fields.put_i16(epoch);
        fields.put_i32(sequence);
        batch.put_slice(records);
        end_batch(&mut batch, Offset(0));
        batch
    }
}
