//! Turns the batches of another log into copies, which a mirror stores at their original offsets.
//!
//! *Invariant:* the copies of a range span each of its offsets once, in order, and its records keep their offsets,
//! timestamps, keys, values and headers. A copy has no producer, and its base timestamp is that of a record.

use std::hash::DefaultHasher;
use std::io;
use std::ops::Range;

use super::compact::{ProducerFields, Thinner, finish, for_each_key};
use super::{
    APPEND_TIME, BadBatch, CODEC_MASK, COUNT_MAX, DELETE_HORIZON, Decoder, DecoderLimits, HEADER_BYTES, Header,
    RecordBatch, Times, empty_batch, has_checksum, i16_at, i64_at,
};
use crate::types::Offset;

/// The highest end of a copy. A hole takes 61 bytes per 2³¹ offsets, which makes 32 MB up to here.
const END_MAX: i64 = 1 << 50;

/// Why a range cannot be copied.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("offset {0} is too high; a copy can end at {END_MAX} at most")]
    TooHigh(i64),
    #[error("the records at offset {0} have a format from before Kafka 0.11; delete them from the source")]
    OldFormat(i64),
    #[error("the batch at offset {0} cannot be decoded ({1}); delete it from the source")]
    Unreadable(i64, io::Error),
}

/// Makes copies. It keeps its buffers from one batch to the next.
pub struct Copier {
    decoder: Decoder,
    thinner: Thinner,
}

impl Default for Copier {
    fn default() -> Self {
        Copier { decoder: Decoder::new(DecoderLimits::MAX), thinner: Thinner::default() }
    }
}

impl Copier {
    /// Appends copies that span exactly `offsets` to `out`. Markers, and offsets that `batches` lack, become holes. The
    /// caller must have removed the batches of aborted transactions.
    ///
    /// Fails if a batch is truncated, corrupt or in an old format. `out` may then have some of the copies.
    pub fn put(&mut self, mut batches: &[u8], offsets: Range<i64>, out: &mut Vec<u8>) -> Result<(), CopyError> {
        if offsets.end > END_MAX {
            return Err(CopyError::TooHigh(offsets.end));
        }
        let mut next = offsets.start;
        while !batches.is_empty() && next < offsets.end {
            if batches.get(16).is_some_and(|magic| *magic < 2) {
                return Err(CopyError::OldFormat(next));
            }
            // The copy gets a new checksum, which would hide any corruption.
            let header = Header::read(batches).filter(|header| has_checksum(&batches[..header.total_bytes]));
            let header = header.ok_or_else(|| CopyError::Unreadable(next, io::Error::other(BadBatch::Corrupt)))?;
            let batch;
            (batch, batches) = batches.split_at(header.total_bytes);
            let end = header.base_offset.saturating_add(header.span() as i64);
            let wanted = header.base_offset.max(next)..end.min(offsets.end);
            if header.visible_count() > 0 && !wanted.is_empty() {
                self.put(&[], next..wanted.start, out)?;
                next = self
                    .put_part(header, batch, wanted, out)
                    .map_err(|error| CopyError::Unreadable(header.base_offset, error))?;
            }
        }
        while next < offsets.end {
            let span = (offsets.end - next).min(i32::MAX.into());
            out.extend_from_slice(&empty_batch(Offset(next as u64), span as u64));
            next += span;
        }
        Ok(())
    }

    /// Copies the records of one batch that are in `wanted`. Returns the offset at which `out` ends afterwards.
    fn put_part(&mut self, mut header: Header, batch: &[u8], wanted: Range<i64>, out: &mut Vec<u8>) -> io::Result<i64> {
        // Searches and retention take a base timestamp above the maximum for the newest record's. With `LogAppendTime`,
        // Kafka leaves the producer's time there, which no consumer sees.
        if header.attributes & APPEND_TIME != 0 {
            header.times.base_ms = header.times.max_ms;
            header.attributes &= !DELETE_HORIZON;
        }
        let deltas = (wanted.start - header.base_offset) as u32..(wanted.end - header.base_offset) as u32;
        // The records' timestamps are relative to a delete horizon, so removing that means encoding them again.
        if deltas.len() as u64 == header.span() && header.attributes & DELETE_HORIZON == 0 {
            let start = out.len();
            out.extend_from_slice(batch);
            let copy = &mut out[start..];
            copy[27..35].copy_from_slice(&header.times.base_ms.to_be_bytes());
            finish(&header, header.attributes & (CODEC_MASK | APPEND_TIME), ProducerFields::Clear, copy);
            return Ok(wanted.end);
        }
        let keep = |delta| deltas.contains(&delta);
        let mut has_records = false;
        for_each_key(&header, batch, &mut self.decoder, &DefaultHasher::new(), |record| {
            has_records |= keep(record.delta);
        })?;
        header.last_delta = (deltas.end - 1) as i32;
        let mut from = deltas.start;
        while has_records && from < deltas.end {
            from = self.thinner.put_thinned(
                (&header, batch),
                from,
                ProducerFields::Clear,
                keep,
                &mut self.decoder,
                out,
            )?;
        }
        Ok(header.base_offset + i64::from(from))
    }
}

impl<'a> RecordBatch<'a> {
    /// Like [`RecordBatch::parse`], for a batch that a [`Copier`] has made. It may lack some or all of its records.
    pub fn parse_copy(bytes: &'a [u8]) -> Result<Self, BadBatch> {
        Self::parse_if(bytes, |header| {
            let has_valid_records = if header.is_empty() {
                (0..i32::MAX).contains(&header.last_delta)
                    && (header.total_bytes, header.attributes) == (HEADER_BYTES, 0)
                    && header.times == Times { base_ms: -1, max_ms: -1 }
            } else {
                (0..COUNT_MAX).contains(&header.last_delta) && (1..=header.last_delta + 1).contains(&header.count)
            };
            has_valid_records
                && (0..=END_MAX - header.span() as i64).contains(&header.base_offset)
                && header.producer.id < 0
                && header.attributes & !(CODEC_MASK | APPEND_TIME) == 0
                && (header.attributes & APPEND_TIME == 0 || header.times.base_ms == header.times.max_ms)
        })
    }

    /// Returns the offset at which a copy must be stored.
    pub fn base_offset(&self) -> Offset {
        Offset(i64_at(self.bytes, 0) as u64)
    }

    /// Returns true if the maximum timestamp in the header replaces those of the records.
    pub fn has_append_time(&self) -> bool {
        i16_at(self.bytes, 21) & APPEND_TIME != 0
    }
}

#[cfg(test)]
mod tests {
    use super::super::write::{begin_batch, end_batch, put_varint};
    use super::super::{CONTROL, TRANSACTIONAL, batches, views};
    use super::*;

    /// Encodes a batch of producer 0 that spans 5 offsets. Its base timestamp is 50, its maximum is 14, and a record's
    /// own timestamp is 10 more than its offset delta.
    fn foreign(offset: u64, attributes: i16, deltas: &[i64]) -> Vec<u8> {
        let mut batch = Vec::new();
        begin_batch(&mut batch, attributes, 5, 50);
        batch[42] = 14;
        batch[43..57].fill(0);
        batch[60] = deltas.len() as u8;
        for &delta in deltas {
            [6, 0, delta - 40, delta, 0, -1, 0].into_iter().for_each(|field| put_varint(&mut batch, field));
        }
        end_batch(&mut batch, Offset(offset));
        batch
    }

    #[test]
    fn the_copies_of_any_range_span_it_and_keep_offsets_and_timestamps() {
        let log = [
            foreign(2, DELETE_HORIZON | TRANSACTIONAL, &[1, 4]),
            foreign(7, CONTROL | TRANSACTIONAL, &[0]),
            foreign(12, 0, &[]),
            foreign(19, APPEND_TIME | DELETE_HORIZON | TRANSACTIONAL, &[0, 2]),
        ]
        .concat();
        let mut copier = Copier::default();
        for range in (0..27).flat_map(|start| (start..27).chain([1 << 33]).map(move |end| start..end)) {
            let mut copies = Vec::new();
            copier.put(&log, range.clone(), &mut copies).unwrap();
            let mut next = range.start;
            let mut found = Vec::new();
            for (header, batch) in batches(&copies) {
                assert_eq!(RecordBatch::parse_copy(batch).unwrap().base_offset(), Offset(next as u64));
                assert!(header.times.about_ms() <= 14);
                next += header.span() as i64;
                let mut buffer = Vec::new();
                let records = views(header, batch, &mut copier.decoder, &mut buffer).unwrap();
                found.extend(records.map(Result::unwrap).map(|(offset, record)| (offset, record.time_ms)));
            }
            let mut expected = vec![(3, 11), (6, 14), (19, 14), (21, 14)];
            expected.retain(|(offset, _)| range.contains(offset));
            assert_eq!((next, found), (range.end, expected), "{range:?}");
        }
    }

    #[test]
    fn a_damaged_batch_becomes_neither_a_hole_nor_a_valid_copy() {
        let good = foreign(0, 0, &[0]);
        let flipped = |at: usize| [&good[..at], &[good[at] ^ 3], &good[at + 1..]].concat();
        let copy = |bytes: &[u8]| Copier::default().put(bytes, 0..5, &mut Vec::new());
        assert!(matches!(copy(&flipped(16)), Err(CopyError::OldFormat(0))));
        assert!(copy(&good).is_ok() && copy(&flipped(40)).is_err() && copy(&good[..65]).is_err());
    }

    #[test]
    fn a_copy_needs_ascending_offsets_real_timestamps_and_no_producer() {
        let is_valid = |attributes, deltas: &[i64]| {
            let mut batch = foreign(0, attributes, deltas);
            assert!(RecordBatch::parse_copy(&batch).is_err(), "it has a producer");
            finish(&Header::read(&batch).unwrap(), attributes, ProducerFields::Clear, &mut batch);
            RecordBatch::parse_copy(&batch).is_ok()
        };
        assert!(is_valid(0, &[1, 4]));
        assert!([&[1, 1][..], &[2, 1], &[-1], &[5], &[]].iter().all(|deltas| !is_valid(0, deltas)));
        assert!([DELETE_HORIZON, APPEND_TIME, CONTROL, TRANSACTIONAL].iter().all(|flag| !is_valid(*flag, &[1])));
    }
}
