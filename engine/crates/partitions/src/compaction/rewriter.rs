//! The second phase of a pass: decides which records remain, and encodes the batches of the outputs.
//!
//! *Invariant:* the batches of an output span every offset of its inputs, in order. None is transactional.

use std::io;
use std::ops::Range;

use walrus_common::injected_bugs::{self, Bug};
use walrus_common::records::kafka::compact::{ProducerFields, Thinner, for_each_key, put_emptied, put_whole};
use walrus_common::records::kafka::{Header, empty_batch};
use walrus_common::types::Offset;
use walrus_context::memory::decompression::DecoderPermit;

use super::key_map::Digest;
use super::mapper::{AbortedSet, Mapped, offsets_of};

/// Maximum number of offsets that one batch spans.
const SPAN_MAX: u64 = i32::MAX as u64;

/// Rewrites batches in the order of their offsets.
pub(super) struct Rewriter {
    mapped: Mapped,
    /// The tombstones below this offset have expired.
    expired_end: Offset,
    /// The offset of the first batch that could not be decoded, and is therefore kept whole. The tombstones after it
    /// never expire. A client may be able to decode the batch, and would see deleted keys return if their tombstones
    /// were gone.
    pub(super) first_undecodable: Option<Offset>,
    /// The sorted offsets of the batches that the producer state lists.
    listed: Vec<Offset>,
    /// The offset after the last batch that was encoded.
    next: Offset,
    /// The encoded batches. The caller removes them when it has stored them.
    pub(super) out: Vec<u8>,
    /// The remaining records of the current batch.
    kept: DeltaSet,
    thinner: Thinner,
}

impl Rewriter {
    /// Creates a rewriter for the inputs up to `end`.
    pub(super) fn new(mapped: Mapped, expired_end: Offset, listed: Vec<Offset>, end: Offset, thinner: Thinner) -> Self {
        assert!(expired_end <= mapped.range.start, "only a tombstone that an earlier pass has mapped can expire");
        // Keep a tombstone at the last offset until a later pass reaches further. Without it, the compacted records
        // would end in a hole, which `Fetch` ends with a transaction marker. The kafka-go client mistakes that marker
        // for a record, even in a topic that has never had a transaction.
        let expired_end = expired_end.min(Offset(end.0.saturating_sub(1)));
        let (first_undecodable, next, out, kept) = Default::default();
        Rewriter { mapped, expired_end, first_undecodable, listed, next, out, kept, thinner }
    }

    /// Starts an output at `base_offset`.
    pub(super) fn begin(&mut self, base_offset: Offset) {
        assert!(self.out.is_empty(), "the previous output is complete");
        self.next = base_offset;
    }

    /// Returns the first offset from `offset` on whose batch may contribute a record or a producer's header to the
    /// output. All records before it are superseded or aborted, so the caller need not read them.
    pub(super) fn first_needed(&self, offset: Offset) -> Offset {
        let Mapped { range, newest, irregular, .. } = &self.mapped;
        if !range.contains(&offset) {
            return offset;
        }
        let listed = self.listed.get(self.listed.partition_point(|listed| *listed < offset)).copied();
        let irregular = irregular.as_ref().filter(|irregular| offset < irregular.end);
        let needed =
            [newest.starting_at(offset).next(), listed, irregular.map(|irregular| irregular.start.max(offset))];
        needed.into_iter().flatten().fold(range.end, Offset::min)
    }

    /// Encodes what remains of the next batch. Returns false if it has split the batch and encoded only one part; the
    /// caller then adds the batch again. It may also do so after a failure if the permit needs an upgrade.
    pub(super) fn add(
        &mut self,
        (header, batch): (&Header, &[u8]),
        aborted: &AbortedSet,
        permit: &mut DecoderPermit,
    ) -> io::Result<bool> {
        let offsets = offsets_of(header);
        let is_listed = header.sequence.is_some() && self.listed.binary_search(&offsets.start).is_ok();
        let producer = if is_listed { ProducerFields::Keep } else { ProducerFields::Clear };
        let kept = if aborted.has_committed_records(header) { self.select(header, batch, permit)? } else { 0 };
        if kept == 0 && (!is_listed || injected_bugs::is_on(Bug::ProducerHeaderRemoved)) {
            return Ok(true);
        }
        self.fill_to(offsets.start.max(self.next));
        self.next = if kept == 0 {
            put_emptied(header, batch, &mut self.out);
            offsets.end
        } else if kept == header.visible_count() {
            put_whole(header, batch, producer, &mut self.out);
            offsets.end
        } else {
            let from = (self.next - offsets.start) as u32;
            let keep = |delta| self.kept.contains(delta);
            let end =
                self.thinner.put_thinned((header, batch), from, producer, keep, permit.decoder(), &mut self.out)?;
            offsets.start + u64::from(end)
        };
        Ok(self.next == offsets.end)
    }

    /// Covers the offsets from the last batch up to `end` with empty batches.
    pub(super) fn fill_to(&mut self, end: Offset) {
        assert!(self.next <= end, "batches are added in order");
        while self.next < end {
            let span = (end - self.next).min(SPAN_MAX);
            self.out.extend_from_slice(&empty_batch(self.next, span));
            self.next += span;
        }
    }

    /// Finds the records of a committed batch that remain, and returns their number. A batch that cannot be decoded
    /// remains whole.
    fn select(&mut self, header: &Header, batch: &[u8], permit: &mut DecoderPermit) -> io::Result<u64> {
        let Rewriter { mapped, expired_end, first_undecodable, kept, .. } = self;
        let Range { start, end } = offsets_of(header);
        kept.clear();
        let is_regular = mapped.irregular.as_ref().is_none_or(|other| end <= other.start || other.end <= start);
        if is_regular && mapped.range.start <= start && end <= mapped.range.end {
            let newest = mapped.newest.starting_at(start).take_while(|offset| *offset < end);
            newest.for_each(|offset| kept.insert((offset - start) as u32));
            return Ok(kept.len);
        }
        let decoded = for_each_key(header, batch, permit.decoder(), &mapped.hasher, |record| {
            let offset = start + u64::from(record.delta);
            let has_expired = record.is_tombstone && offset < *expired_end && first_undecodable.is_none();
            if record.key.is_none_or(|key| !has_expired && !mapped.keys.supersedes(Digest::of(&key), offset)) {
                kept.insert(record.delta);
            }
        });
        match decoded {
            Ok(()) => Ok(kept.len),
            Err(error) if permit.needs_upgrade() => Err(error),
            Err(_) => {
                first_undecodable.get_or_insert(start);
                Ok(header.visible_count())
            }
        }
    }
}

/// A set of the offset deltas in one batch, with one bit for each.
#[derive(Default)]
struct DeltaSet {
    words: Vec<u64>,
    len: u64,
}

impl DeltaSet {
    fn clear(&mut self) {
        self.words.clear();
        self.len = 0;
    }

    /// Adds a delta above all earlier ones.
    fn insert(&mut self, delta: u32) {
        let word = delta as usize / 64;
        self.words.resize(word + 1, 0);
        self.words[word] |= 1 << (delta % 64);
        self.len += 1;
    }

    fn contains(&self, delta: u32) -> bool {
        self.words.get(delta as usize / 64).is_some_and(|word| word >> (delta % 64) & 1 == 1)
    }
}
