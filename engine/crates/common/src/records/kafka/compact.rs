//! Reads the keys of a batch and removes records from it, for compaction.
//!
//! Records are streamed, so memory does not depend on their size. What replaces a batch spans the same offsets, and
//! the remaining records keep their offsets, timestamps, keys, values and headers.

use std::hash::Hasher;
use std::io::{self, BufRead, Read};

use bytes::BufMut;

use super::compression::{BLOCK_BYTES, Block, Effort, Encoder};
use super::read::{for_each_chunk, read_byte, read_length, read_varint, read_varlong, skip};
use super::write::{NO_PRODUCER, end_batch, put_varint, varint_bytes};
use super::{APPEND_TIME, CODEC_MASK, COUNT_MAX, Decoder, HEADER_BYTES, Header, SEQUENCE_END, TRANSACTIONAL};
use crate::types::Offset;

/// The fields before a record's key take fewer bytes than this. [`Filter::fill`] may exceed its limit by them.
const RECORD_START_BYTES: usize = 32;
/// Maximum size of a thinned batch, which must fit into a message between nodes.
const THINNED_BYTES_MAX: usize = 192 << 20;
/// Minimum size of a step. Smaller blocks would compress badly.
const STEP_BYTES_MIN: usize = 32 << 10;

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

        // With a wrong delta, compaction would drop or keep another record than this one.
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
    let _attributes = read_byte(record)?;
    let _time_delta = read_varlong(record)?;
    let delta = read_varint(record)?;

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
pub struct Thinner {
    encoder: Encoder,
    block: Vec<u8>,
    /// No batch grows beyond this size.
    bytes_max: usize,
}

impl Default for Thinner {
    fn default() -> Self {
        Thinner::new(THINNED_BYTES_MAX)
    }
}

impl Thinner {
    /// Creates a thinner for readers that can take batches of up to `readable_bytes`.
    pub fn new(readable_bytes: usize) -> Self {
        Thinner { encoder: Encoder::default(), block: Vec::new(), bytes_max: readable_bytes.min(THINNED_BYTES_MAX) }
    }

    /// Appends a batch to `out` that starts at the offset delta `from`, has the same codec, and has only the records
    /// whose deltas pass `keep`. There must be at least one, and [`for_each_key`] must have accepted the batch.
    ///
    /// Returns the delta at which the new batch ends. That is the span of the old one, unless its producer compressed
    /// it so much better that it had to be split. The caller then continues from that delta.
    ///
    /// Fails and leaves `out` unchanged if the batch exceeds the decoder's limits, or if a single record makes it grow
    /// beyond what readers can take.
    pub fn put_thinned(
        &mut self,
        (header, batch): (&Header, &[u8]),
        from: u32,
        producer: ProducerFields,
        keep: impl Fn(u32) -> bool,
        decoder: &mut Decoder,
        out: &mut Vec<u8>,
    ) -> io::Result<u32> {
        let start = out.len();
        out.put_slice(&batch[..HEADER_BYTES]);
        let Totals { count, first_time_delta, max_ms, end } =
            self.put_records(header, batch, from, keep, decoder, out).inspect_err(|_| out.truncate(start))?;
        assert!(count > 0, "a thinned batch keeps a record");

        let times = if header.attributes & APPEND_TIME == 0 {
            (header.times.base_ms.wrapping_add(first_time_delta), max_ms)
        } else {
            (header.times.base_ms, header.times.max_ms)
        };
        let thinned = &mut out[start..];
        set_records(thinned, count, times);
        let last_delta = end - from - 1;
        thinned[23..27].copy_from_slice(&last_delta.to_be_bytes());

        // The producer state lists a batch by its first offset, so only the first part of a split one keeps its
        // producer. That part must end at the batch's last sequence number, or a new leader would reject the next one.
        if let Some(sequence) = header.sequence {
            let first = (i64::from(sequence.last) - i64::from(last_delta)).rem_euclid(SEQUENCE_END) as i32;
            thinned[53..57].copy_from_slice(&first.to_be_bytes());
        }

        let producer = if from == 0 { producer } else { ProducerFields::Clear };
        let part = Header { base_offset: header.base_offset + i64::from(from), ..*header };
        finish(&part, header.attributes & (CODEC_MASK | APPEND_TIME), producer, thinned);
        Ok(end)
    }

    /// Compresses with the lowest effort at which the batch does not grow, or else with the codec's highest.
    ///
    /// It compresses one step at a time, and ends the batch at the next record once it has grown by more than a step.
    /// The growth is thus at most two steps and the rest of one record.
    fn put_records(
        &mut self,
        header: &Header,
        batch: &[u8],
        from: u32,
        keep: impl Fn(u32) -> bool,
        decoder: &mut Decoder,
        out: &mut Vec<u8>,
    ) -> io::Result<Totals> {
        decoder.clear_failure();
        let codec = header.attributes & CODEC_MASK;
        let records = &batch[HEADER_BYTES..];
        if codec == 0 {
            let mut filter = Filter::new(header, records, from, keep);
            filter.fill(out, usize::MAX)?;
            return Ok(filter.totals);
        }

        // A producer's batch takes at most half of what readers can take, and two steps take another quarter.
        let step_bytes = (self.bytes_max / 8).clamp(STEP_BYTES_MIN, BLOCK_BYTES);
        let grown_bytes_max = records.len().max(self.bytes_max.saturating_sub(HEADER_BYTES));
        let efforts = Effort::of(codec);
        let start = out.len();
        for effort in efforts {
            out.truncate(start);
            let bytes_max = if efforts.last() == Some(effort) { grown_bytes_max } else { records.len() };
            let mut filter = Filter::new(header, decoder.open(codec, records, usize::MAX), from, &keep);
            for index in 0u32.. {
                self.block.clear();
                filter.fill(&mut self.block, step_bytes - RECORD_START_BYTES)?;
                let block = Block { bytes: &self.block, is_first: index == 0, is_last: filter.is_at_end() };
                self.encoder.put(codec, *effort, block, out)?;

                let bytes = out.len() - start;
                if bytes > bytes_max {
                    break;
                }
                if block.is_last {
                    return Ok(filter.totals);
                }
                filter.is_full = bytes > records.len() + step_bytes;
            }
        }

        let text = format!("a record makes the batch exceed {} bytes when it is compressed again", self.bytes_max);
        Err(io::Error::new(io::ErrorKind::FileTooLarge, text))
    }
}

/// Sets the number of records, and the first and the largest timestamp.
fn set_records(batch: &mut [u8], count: i32, (base_ms, max_ms): (i64, i64)) {
    batch[27..35].copy_from_slice(&base_ms.to_be_bytes());
    batch[35..43].copy_from_slice(&max_ms.to_be_bytes());
    batch[57..HEADER_BYTES].copy_from_slice(&count.to_be_bytes());
}

pub(super) fn finish(header: &Header, attributes: i16, producer: ProducerFields, batch: &mut [u8]) {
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
    /// The offset delta at which it has stopped, or the span of the batch.
    end: u32,
}

/// Copies some of the records of a batch. Their time deltas become relative to the first of them, because the header's
/// base timestamp is that of the first record.
struct Filter<R, F> {
    input: R,
    /// The first offset delta to consider, which becomes 0.
    from: u32,
    keep: F,
    /// If set, the filter stops before the next record that it would pass.
    is_full: bool,
    base_ms: i64,
    records_left: i32,
    /// The part of the current record that remains to be copied.
    bytes_left: u64,
    totals: Totals,
}

impl<R: BufRead, F: Fn(u32) -> bool> Filter<R, F> {
    fn new(header: &Header, input: R, from: u32, keep: F) -> Self {
        Filter {
            input,
            from,
            keep,
            is_full: false,
            base_ms: header.times.base_ms,
            records_left: header.count,
            bytes_left: 0,
            totals: Totals { count: 0, first_time_delta: 0, max_ms: i64::MIN, end: header.span() as u32 },
        }
    }

    fn is_at_end(&self) -> bool {
        self.records_left == 0 && self.bytes_left == 0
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
        let attributes = read_byte(record)?;
        let time_delta = read_varlong(record)?;
        let delta = read_varint(record)?;
        let rest = record.limit();

        if delta < i64::from(self.from) || !(self.keep)(delta as u32) {
            return skip(&mut self.input, rest);
        }
        if self.is_full {
            self.totals.end = delta as u32;
            self.records_left = 0;
            return Ok(());
        }

        let delta = delta - i64::from(self.from);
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
