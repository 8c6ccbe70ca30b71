//! Counts the records in a range of offsets. Two things make that count smaller than the difference of the offsets:
//!
//! - a [`Loss`] is a gap in the chain of segments, which readers skip;
//! - [`Holes`] are stored offsets without a record: transaction markers, what compaction has removed, and what a mirror
//!   or a restore has left out.
//!
//! *Invariant:* a count is never too low. It is exact unless one of its ends lies inside a range that has both holes
//! and records.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::types::Offset;

/// A range of offsets whose records were, or may have been, lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Loss {
    /// First offset that is, or may be, missing.
    pub from: Offset,
    /// First offset after the gap.
    pub next: Offset,
    /// True if every offset in the range had a record. If false, an unknown prefix of the range had records.
    pub exact: bool,
}

impl Loss {
    /// A gap that is not exact has at least this length if no replica could bound it, because its file or its disk was
    /// lost: it then covers all that a segment may hold. One after a power cut exceeds the lost records by two seconds of writes.
    const UNBOUNDED_OFFSETS_MIN: u64 = 1 << 29;

    /// Returns true if readers stop at this gap until an operator accepts it: unless a mere power cut may have left it.
    pub fn stops_readers(&self) -> bool {
        self.exact || self.next - self.from >= Self::UNBOUNDED_OFFSETS_MIN
    }
}

/// Returns the number of records in `offsets`, which is 0 if the range is reversed.
pub fn records_between(offsets: Range<Offset>, lost: &[Loss], holes: &Holes) -> u64 {
    let Range { start, end } = offsets;
    let missing: u64 = lost.iter().map(|loss| loss.next.min(end).since(loss.from.max(start))).sum();
    let empty: u64 = holes.0.iter().filter_map(|range| range.clip(start.0..end.0)).map(Sparse::holes).sum();
    end.since(start).saturating_sub(missing + empty)
}

/// Returns `offset`, or the end of the gaps that it is in. `lost` is in the order of its offsets.
pub fn skip_gaps(offset: Offset, lost: &[Loss]) -> Offset {
    lost.iter().fold(offset, |offset, gap| if (gap.from..gap.next).contains(&offset) { gap.next } else { offset })
}

/// Returns the parts of `offsets` that are in no gap, in order. `lost` is in the order of its offsets.
pub fn outside_gaps(offsets: Range<Offset>, lost: &[Loss]) -> Vec<Range<Offset>> {
    let mut parts = Vec::new();
    let mut next = offsets.start;
    for gap in lost {
        parts.push(next..gap.from.min(offsets.end));
        next = next.max(gap.next);
    }
    parts.push(next..offsets.end);
    parts.retain(|part| !part.is_empty());
    parts
}

/// A range in which not every offset has a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u64; 3]", into = "[u64; 3]")]
struct Sparse {
    from: u64,
    next: u64,
    /// At least the number of records in the range.
    records: u64,
}

impl From<[u64; 3]> for Sparse {
    fn from([from, next, records]: [u64; 3]) -> Self {
        Sparse { from, next, records }
    }
}

impl From<Sparse> for [u64; 3] {
    fn from(range: Sparse) -> Self {
        [range.from, range.next, range.records]
    }
}

impl Sparse {
    fn holes(self) -> u64 {
        self.next.saturating_sub(self.from).saturating_sub(self.records)
    }

    /// Returns the part within `offsets`, unless it may have no hole. All records may be in that part.
    fn clip(self, offsets: Range<u64>) -> Option<Sparse> {
        Some(Sparse { from: self.from.max(offsets.start), next: self.next.min(offsets.end), ..self })
            .filter(|part| part.holes() > 0)
    }

    /// Returns the range that reaches from this one to the end of a `later` one.
    fn merge(self, later: Sparse) -> Sparse {
        Sparse { from: self.from, next: later.next, records: self.records + (later.from - self.next) + later.records }
    }

    /// Returns the most by which a count that ends inside the range can be too high.
    fn uncertainty(self) -> u64 {
        self.records.min(self.holes())
    }
}

/// The offsets of a partition or a segment that have no record, as at most [`Holes::RANGES_MAX`] sorted ranges.
///
/// A partition can have any number of holes, so neighbouring ranges are merged. That keeps the total, and forgets only
/// where in the merged range the holes are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Holes(Vec<Sparse>);

impl Holes {
    /// Bounds the memory and the metadata of a partition, at 24 bytes each.
    pub const RANGES_MAX: usize = 16;
    pub const NONE: Holes = Holes(Vec::new());

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records that only `records` of the `offsets` have one. Ignores a range that does not follow all earlier ones.
    #[inline]
    pub fn push(&mut self, offsets: Range<u64>, records: u64) {
        let range = Sparse { from: offsets.start, next: offsets.end, records };
        if range.holes() > 0 {
            self.push_range(range, Self::RANGES_MAX);
        }
    }

    fn push_range(&mut self, range: Sparse, ranges_max: usize) {
        match self.0.last_mut() {
            Some(last) if range.from < last.next => return,
            Some(last) if range.from == last.next && last.records + range.records == 0 => last.next = range.next,
            _ => self.0.push(range),
        }
        // The newest range is merged last. A consumer that has read everything is often just before a marker, and its
        // lag must be 0.
        while self.0.len() > ranges_max {
            let pairs = (self.0.len() - 2).max(1);
            let cost = |at: &usize| self.0[*at].merge(self.0[at + 1]).uncertainty();
            let at = (0..pairs).min_by_key(cost).expect("there is a pair");
            self.0[at] = self.0[at].merge(self.0[at + 1]);
            self.0.remove(at + 1);
        }
    }

    /// Iterates over the ranges, each with its number of records.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = (Range<u64>, u64)> {
        self.0.iter().map(|range| (range.from..range.next, range.records))
    }

    /// Appends the holes of a later segment, whose first offset is `base_offset`.
    pub fn append(&mut self, segment: &Holes, base_offset: Offset) {
        for (indices, records) in segment.ranges() {
            self.push(base_offset.0 + indices.start..base_offset.0 + indices.end, records);
        }
    }

    /// Forgets the holes outside of `offsets`.
    pub fn keep(&mut self, offsets: Range<u64>) {
        self.0.retain_mut(|range| range.clip(offsets.clone()).map(|part| *range = part).is_some());
    }

    /// Replaces the holes in `offsets` with those of a segment that spans them.
    pub fn replace(&mut self, offsets: Range<Offset>, segment: &Holes) {
        let mut later = self.clone();
        later.keep(offsets.end.0..u64::MAX);
        self.keep(0..offsets.start.0);
        // No range may be merged across the end. Compaction replaces the next segments soon, and would have to split
        // that range without knowing on which side its records are.
        let ranges_max = Self::RANGES_MAX.saturating_sub(later.0.len()).max(1);
        let base = offsets.start.0;
        for range in &segment.0 {
            self.push_range(Sparse { from: base + range.from, next: base + range.next, ..*range }, ranges_max);
        }
        later.0.into_iter().for_each(|range| self.push_range(range, Self::RANGES_MAX + 1));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the holes of a log in which `has_record` describes each offset.
    fn holes_of(has_record: &[bool]) -> Holes {
        let mut holes = Holes::default();
        (0..).zip(has_record).for_each(|(offset, has)| holes.push(offset..offset + 1, u64::from(*has)));
        holes
    }

    fn count(holes: &Holes, offsets: Range<usize>) -> usize {
        records_between(Offset(offsets.start as u64)..Offset(offsets.end as u64), &[], holes) as usize
    }

    fn actual(has_record: &[bool]) -> usize {
        has_record.iter().filter(|has| **has).count()
    }

    #[test]
    fn neither_a_gap_nor_a_hole_counts() {
        let lost = [Loss { from: Offset(20), next: Offset(1000), exact: false }];
        let mut holes = Holes::default();
        holes.push(1002..2000, 0);
        holes.push(2000..3000, 0);
        let behind = |offset| records_between(Offset(offset)..Offset(3005), &lost, &holes);
        assert_eq!([10, 500, 1001, 1002, 2999, 3004, 4000].map(behind), [17, 7, 6, 5, 5, 1, 0]);
        assert_eq!(holes.ranges().len(), 1, "adjacent holes are one range");
    }

    #[test]
    fn a_large_hole_stays_exact_among_many_small_ones() {
        let mut holes = Holes::default();
        (1..100).for_each(|number| holes.push(10 * number..10 * number + 1, 0));
        holes.push(2000..1_000_000, 0);
        (1..100).for_each(|number| holes.push(1_001_000 + 10 * number..1_001_001 + 10 * number, 0));
        assert_eq!(count(&holes, 2000..1_000_000), 0);
    }

    proptest! {
        #[test]
        fn a_count_is_never_too_low_and_the_total_and_the_tail_are_exact(
            log in prop::collection::vec(any::<bool>(), 1..300),
            (from, to) in (0..300usize, 0..300usize),
        ) {
            let holes = holes_of(&log);
            prop_assert!(holes.ranges().len() <= Holes::RANGES_MAX);
            prop_assert_eq!(count(&holes, 0..log.len()), actual(&log));
            let after_last_record = log.iter().rposition(|has| *has).map_or(0, |last| last + 1);
            prop_assert_eq!(count(&holes, after_last_record..log.len()), 0);
            let to = to.min(log.len());
            let from = from.min(to);
            prop_assert!((actual(&log[from..to])..=to - from).contains(&count(&holes, from..to)));
        }

        #[test]
        fn the_total_is_exact_after_a_pass_has_replaced_every_segment(
            offsets in prop::collection::vec(any::<(bool, bool)>(), 1..400),
            segment_offsets in 1..60usize,
        ) {
            let before: Vec<bool> = offsets.iter().map(|(had, _)| *had).collect();
            let after: Vec<bool> = offsets.iter().map(|(had, stays)| *had && *stays).collect();
            let mut holes = holes_of(&before);
            for (number, segment) in after.chunks(segment_offsets).enumerate() {
                let base = Offset((number * segment_offsets) as u64);
                holes.replace(base..base + segment.len() as u64, &holes_of(segment));
                prop_assert!(holes.ranges().len() <= Holes::RANGES_MAX + 1);
                prop_assert!(count(&holes, 0..after.len()) >= actual(&after));
            }
            prop_assert_eq!(count(&holes, 0..after.len()), actual(&after));
        }
    }
}
