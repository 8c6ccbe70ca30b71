//! Reads the keys of a batch and removes records from it, for compaction.
//!
//! Records are streamed, so memory does not depend on their size. A rewritten batch spans the same offsets as before,
//! and its remaining records keep their offsets, timestamps, keys, values and headers.

use std::hash::Hasher;
use std::io::{self, BufRead, Read};

use bytes::BufMut;

use super::compression::{Encoder, ZSTD};
use super::read::{for_each_chunk, read_byte, read_length, read_varint, read_varlong, skip};
use super::write::{NO_PRODUCER, end_batch, put_varint, varint_bytes};
use super::{APPEND_TIME, CODEC_MASK, COUNT_MAX, Decoder, HEADER_BYTES, Header, TRANSACTIONAL};
use crate::types::Offset;

/// Maximum number of bytes by which a batch may grow, because its producer compressed it better than the broker does.
pub const GROWTH_BYTES_MAX: usize = 8 << 20;
/// Number of bytes that are handed to a codec at a time.
const CHUNK_BYTES: usize = 64 << 10;

/// What compaction needs to know about a record.
#[derive(Debug)]
pub struct KeyedRecord<H> {
    /// The record's offset relative to the batch's base offset. It is less than the span, which is at most 2^24.
    pub delta: u32,
    /// A hasher that has been given the key, or `None` if the key is null.
    pub key: Option<H>,
    /// The value is null.
    pub is_tombstone: bool,
}

/// Calls `visit` for each record of a complete batch, in order. Each key is written to a clone of `hasher`.
///
/// Fails if the batch is malformed or exceeds the decoder's limits, possibly after some records were visited.
pub fn for_each_key<H: Hasher + Clone>(
    header: &Header,
    batch: &[u8],
    decoder: &mut Decoder,
    hasher: &H,
    visit: impl FnMut(KeyedRecord<H>),
) -> io::Result<()> {
    decoder.clear_failure();
    match (header.attributes & CODEC_MASK, &batch[HEADER_BYTES..]) {
        (0, records) => visit_keys(header, records, hasher, visit),
        (codec, records) => visit_keys(header, decoder.open(codec, records, usize::MAX), hasher, visit),
    }
}

fn visit_keys<H: Hasher + Clone>(
    header: &Header,
    mut input: impl BufRead,
    hasher: &H,
    mut visit: impl FnMut(KeyedRecord<H>),
) -> io::Result<()> {
    let mut deltas = 0..i64::from(header.last_delta.min(COUNT_MAX - 1)) + 1;
    for _ in 0..header.count {
        let length = read_length(&mut input)?;
        // Most records are contiguous in memory, and a slice is faster to parse.
        let record = if let Some(mut record) = input.fill_buf()?.get(..length as usize) {
            let record = read_key(&mut record, hasher)?;
            input.consume(length as usize);
            record
        } else {
            let mut rest = (&mut input).take(length);
            let record = read_key(&mut rest, hasher)?;
            let unread = rest.limit();
            skip(&mut input, unread)?;
            record
        };
        // Earlier versions stored batches with wrong deltas.
        if !deltas.contains(&i64::from(record.delta)) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        deltas.start = i64::from(record.delta) + 1;
        visit(record);
    }
    Ok(())
}

#[inline]
fn read_key<H: Hasher + Clone>(record: &mut impl BufRead, hasher: &H) -> io::Result<KeyedRecord<H>> {
    let (_attributes, _time_delta, delta) = (read_byte(record)?, read_varlong(record)?, read_varint(record)?);
    let mut key = None;
    if let Ok(key_bytes) = u64::try_from(read_varint(record)?) {
        let hasher = key.insert(hasher.clone());
        for_each_chunk(record, key_bytes, |chunk| hasher.write(chunk))?;
    }
    Ok(KeyedRecord { delta: delta as u32, key, is_tombstone: read_varint(record)? < 0 })
}

/// Whether a rewritten batch keeps its producer id, epoch and sequence number. It is never transactional.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProducerFields {
    Keep,
    Clear,
}

/// Appends a batch with all its records to `out`, without decompressing them.
pub fn put_whole(header: &Header, batch: &[u8], producer: ProducerFields, out: &mut Vec<u8>) {
    let start = out.len();
    out.put_slice(batch);
    if header.is_transactional() || producer == ProducerFields::Clear && header.producer.id >= 0 {
        finish(header, header.attributes & !TRANSACTIONAL, producer, &mut out[start..]);
    }
}

/// Appends a producer's batch without its records to `out`. The header remains for the detection of duplicates.
pub fn put_emptied(header: &Header, batch: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.put_slice(&batch[..HEADER_BYTES]);
    set_records(&mut out[start..], 0, (-1, -1));
    finish(header, 0, ProducerFields::Keep, &mut out[start..]);
}

/// Removes records from batches. It keeps its buffers from one batch to the next.
#[derive(Default)]
pub struct Thinner {
    encoder: Encoder,
    chunk: Vec<u8>,
}

impl Thinner {
    /// Appends a batch to `out` that has the same codec and only the records whose offset deltas pass `keep`. There
    /// must be at least one, and [`for_each_key`] must have accepted the batch.
    ///
    /// Fails and leaves `out` unchanged if the batch exceeds the decoder's limits, or would grow by more than
    /// [`GROWTH_BYTES_MAX`].
    pub fn put_thinned(
        &mut self,
        (header, batch): (&Header, &[u8]),
        producer: ProducerFields,
        keep: impl FnMut(u32) -> bool,
        decoder: &mut Decoder,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let start = out.len();
        out.put_slice(&batch[..HEADER_BYTES]);
        let Totals { count, first_time_delta, max_ms } =
            self.put_records(header, batch, keep, decoder, out).inspect_err(|_| out.truncate(start))?;
        assert!(count > 0, "a thinned batch keeps a record");
        let times = if header.attributes & APPEND_TIME == 0 {
            (header.times.base_ms.wrapping_add(first_time_delta), max_ms)
        } else {
            (header.times.base_ms, header.times.max_ms)
        };
        set_records(&mut out[start..], count, times);
        finish(header, header.attributes & (CODEC_MASK | APPEND_TIME), producer, &mut out[start..]);
        Ok(())
    }

    fn put_records(
        &mut self,
        header: &Header,
        batch: &[u8],
        keep: impl FnMut(u32) -> bool,
        decoder: &mut Decoder,
        out: &mut Vec<u8>,
    ) -> io::Result<Totals> {
        decoder.clear_failure();
        let (codec, records, start) = (header.attributes & CODEC_MASK, &batch[HEADER_BYTES..], out.len());
        if codec == 0 {
            let mut filter = Filter::new(header, records, keep);
            filter.fill(out, usize::MAX)?;
            return Ok(filter.totals);
        }
        self.chunk.clear();
        let filter = Filter::new(header, decoder.open(codec, records, usize::MAX), keep);
        let mut input = Chunks { filter, chunk: &mut self.chunk, consumed: 0 };
        self.encoder.compress(codec, &mut input, out, start + records.len() + GROWTH_BYTES_MAX)?;
        let totals = input.filter.totals;
        drop(input);
        if codec == ZSTD {
            // The library's encoder is much younger than its decoder, and the original is about to be deleted. The
            // frame has a checksum of its content.
            io::copy(&mut decoder.open(codec, &out[start..], usize::MAX), &mut io::sink())?;
        }
        Ok(totals)
    }
}

/// Sets the number of records, and the first and the largest timestamp.
fn set_records(batch: &mut [u8], count: i32, (base_ms, max_ms): (i64, i64)) {
    batch[27..35].copy_from_slice(&base_ms.to_be_bytes());
    batch[35..43].copy_from_slice(&max_ms.to_be_bytes());
    batch[57..HEADER_BYTES].copy_from_slice(&count.to_be_bytes());
}

fn finish(header: &Header, attributes: i16, producer: ProducerFields, batch: &mut [u8]) {
    batch[21..23].copy_from_slice(&attributes.to_be_bytes());
    if producer == ProducerFields::Clear {
        batch[43..57].copy_from_slice(&NO_PRODUCER);
    }
    end_batch(batch, Offset(header.base_offset as u64));
}

/// Describes the records that a [`Filter`] has passed.
#[derive(Clone, Copy)]
struct Totals {
    count: i32,
    first_time_delta: i64,
    max_ms: i64,
}

/// Copies some of the records of a batch. Their time deltas become relative to the first of them, because the header's
/// base timestamp is that of the first record.
struct Filter<R, F> {
    input: R,
    keep: F,
    base_ms: i64,
    records_left: i32,
    /// The part of the current record that remains to be copied.
    bytes_left: u64,
    totals: Totals,
}

impl<R: BufRead, F: FnMut(u32) -> bool> Filter<R, F> {
    fn new(header: &Header, input: R, keep: F) -> Self {
        let totals = Totals { count: 0, first_time_delta: 0, max_ms: i64::MIN };
        Filter { input, keep, base_ms: header.times.base_ms, records_left: header.count, bytes_left: 0, totals }
    }

    /// Appends to `out` until it has about `out_bytes`, or the records end.
    fn fill(&mut self, out: &mut Vec<u8>, out_bytes: usize) -> io::Result<()> {
        while out.len() < out_bytes {
            if self.bytes_left > 0 {
                let bytes = self.bytes_left.min((out_bytes - out.len()) as u64);
                for_each_chunk(&mut self.input, bytes, |chunk| out.extend_from_slice(chunk))?;
                self.bytes_left -= bytes;
            } else if self.records_left > 0 {
                self.records_left -= 1;
                self.begin_record(out)?;
            } else {
                break;
            }
        }
        Ok(())
    }

    /// Skips the next record, or writes its fields before the key.
    #[inline]
    fn begin_record(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        let length = read_length(&mut self.input)?;
        let record = &mut (&mut self.input).take(length);
        let (attributes, time_delta, delta) = (read_byte(record)?, read_varlong(record)?, read_varint(record)?);
        let rest = record.limit();
        if !(self.keep)(delta as u32) {
            return skip(&mut self.input, rest);
        }
        let totals = &mut self.totals;
        if totals.count == 0 {
            totals.first_time_delta = time_delta;
        }
        totals.count += 1;
        totals.max_ms = totals.max_ms.max(self.base_ms.wrapping_add(time_delta));
        let time_delta = time_delta.wrapping_sub(totals.first_time_delta);
        put_varint(out, 1 + varint_bytes(time_delta) + varint_bytes(delta) + rest as i64);
        out.put_u8(attributes);
        put_varint(out, time_delta);
        put_varint(out, delta);
        self.bytes_left = rest;
        Ok(())
    }
}

/// The output of a [`Filter`] as a stream.
struct Chunks<'a, R, F> {
    filter: Filter<R, F>,
    chunk: &'a mut Vec<u8>,
    consumed: usize,
}

impl<R: BufRead, F: FnMut(u32) -> bool> BufRead for Chunks<'_, R, F> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.consumed == self.chunk.len() {
            self.chunk.clear();
            self.consumed = 0;
            self.filter.fill(self.chunk, CHUNK_BYTES)?;
        }
        Ok(&self.chunk[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
    }
}

impl<R: BufRead, F: FnMut(u32) -> bool> Read for Chunks<'_, R, F> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(out)?;
        self.consume(bytes);
        Ok(bytes)
    }
}
