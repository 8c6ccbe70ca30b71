//! Tracks which of a producer's records are acknowledged, using a watermark and a bitmap above it.

use std::collections::VecDeque;

/// Sorted, half-open, non-adjacent ranges of sequence numbers.
pub type Ranges = Vec<(u64, u64)>;

/// Collects acknowledgements that arrive mostly in order. Memory use is proportional to the records in flight.
#[derive(Debug, Default)]
pub struct AckTracker {
    /// All sequence numbers below this are complete: either acknowledged or rejected.
    watermark: u64,
    /// One completion bit per sequence number, starting at `watermark` rounded down to a multiple of 64.
    bits: VecDeque<u64>,
    /// Sequence numbers that the system rejected.
    rejected: Ranges,
}

impl AckTracker {
    /// Marks `first..first + count` as acknowledged if `ok`, or else as rejected. Each number may be completed only
    /// once.
    pub fn complete(&mut self, first: u64, count: u64, ok: bool) {
        if !ok {
            self.rejected.push((first, first + count));
        }
        if first == self.watermark && self.bits.is_empty() {
            self.watermark += count;
            return;
        }
        for sequence_number in first..first + count {
            self.set(sequence_number);
        }
        self.advance();
    }

    fn set(&mut self, sequence_number: u64) {
        let word = (sequence_number / 64 - self.watermark / 64) as usize;
        if self.bits.is_empty() {
            // The fast path moved the watermark into the middle of this word.
            self.bits.push_back((1u64 << (self.watermark % 64)) - 1);
        }
        if word >= self.bits.len() {
            self.bits.resize(word + 1, 0);
        }
        self.bits[word] |= 1 << (sequence_number % 64);
    }

    fn advance(&mut self) {
        while self.bits.front() == Some(&u64::MAX) {
            self.bits.pop_front();
            self.watermark = (self.watermark / 64 + 1) * 64;
        }
        if let Some(word) = self.bits.front() {
            self.watermark = self.watermark / 64 * 64 + u64::from(word.trailing_ones());
            let open = self.bits.len() > 1 || word >> (self.watermark % 64) != 0;
            if !open {
                self.bits.clear();
            }
        }
    }

    /// Returns the first sequence number that is not complete.
    pub fn watermark(&self) -> u64 {
        self.watermark
    }

    /// Returns the first sequence number that is not acknowledged.
    pub fn prefix(&self) -> u64 {
        self.rejected.iter().map(|(start, _)| *start).fold(self.watermark, u64::min)
    }

    /// Returns the number of rejected records.
    pub fn rejected(&self) -> u64 {
        self.rejected.iter().map(|(start, end)| end - start).sum()
    }

    /// Returns the acknowledged sequence numbers.
    pub fn acked(&self) -> Ranges {
        let mut completed = Ranges::new();
        push(&mut completed, 0, self.watermark);
        let base = self.watermark / 64 * 64;
        for sequence_number in self.watermark..base + self.bits.len() as u64 * 64 {
            let offset = sequence_number - base;
            if self.bits[(offset / 64) as usize] >> (offset % 64) & 1 == 1 {
                push(&mut completed, sequence_number, sequence_number + 1);
            }
        }
        let mut rejected = self.rejected.clone();
        rejected.sort_unstable();
        subtract(&completed, &rejected)
    }
}

/// Appends `start..end`, merging it with the last range if they are adjacent.
pub(super) fn push(ranges: &mut Ranges, start: u64, end: u64) {
    match ranges.last_mut() {
        Some(last) if last.1 == start => last.1 = end,
        _ if start < end => ranges.push((start, end)),
        _ => {}
    }
}

/// Returns `ranges` minus `holes`. Both must be sorted.
fn subtract(ranges: &[(u64, u64)], holes: &[(u64, u64)]) -> Ranges {
    let mut left = Ranges::new();
    for &(mut start, end) in ranges {
        for &(hole_start, hole_end) in holes {
            if hole_end <= start || hole_start >= end {
                continue;
            }
            push(&mut left, start, hole_start.max(start));
            start = hole_end.min(end);
        }
        push(&mut left, start, end);
    }
    left
}

/// Returns true if one of the sorted ranges contains `sequence_number`.
pub fn contains(ranges: &[(u64, u64)], sequence_number: u64) -> bool {
    let after = ranges.partition_point(|&(start, _)| start <= sequence_number);
    after > 0 && sequence_number < ranges[after - 1].1
}

/// Returns the total length of the ranges.
pub fn count(ranges: &[(u64, u64)]) -> u64 {
    ranges.iter().map(|(start, end)| end - start).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_order_acks_only_move_the_watermark() {
        let mut acks = AckTracker::default();
        acks.complete(0, 100, true);
        acks.complete(100, 1, true);
        assert_eq!(acks.acked(), [(0, 101)]);
        assert!(acks.bits.is_empty());
    }

    #[test]
    fn out_of_order_acks_merge_into_one_range() {
        // Each residue mod 7 arrives as a separate wave, as if from seven partitions.
        let mut acks = AckTracker::default();
        acks.complete(0, 30, true);
        for wave in (0..7).rev() {
            for sequence_number in (30..1000).filter(|sequence_number| sequence_number % 7 == wave) {
                assert!(!contains(&acks.acked(), sequence_number));
                acks.complete(sequence_number, 1, true);
            }
        }
        assert_eq!(acks.watermark(), 1000);
        assert_eq!(acks.acked(), [(0, 1000)]);
        assert!(acks.bits.is_empty());
        acks.complete(1000, 5, true);
        assert_eq!(acks.watermark(), 1005);
    }

    #[test]
    fn rejected_and_missing_records_are_not_acked() {
        let mut acks = AckTracker::default();
        acks.complete(0, 10, true);
        acks.complete(10, 5, false);
        acks.complete(15, 5, true);
        acks.complete(70, 2, true);
        assert_eq!(acks.acked(), [(0, 10), (15, 20), (70, 72)]);
        assert_eq!((acks.rejected(), acks.prefix()), (5, 10));
        assert_eq!(count(&acks.acked()), 17);
        assert!(contains(&acks.acked(), 71) && !contains(&acks.acked(), 12));
    }
}
