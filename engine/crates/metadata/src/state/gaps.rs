//! What a topic has lost, and why its offsets go on behind a gap.
//!
//! ```text
//! offset:   0 ……… 500        600 ………………………… 600 + every offset that may have been assigned ……▶ tail
//!           [1: 500 left]     [2: 0 left]        [3: Open]
//!                    └ exact ┘└ possible ──────┘
//! ```
//! An offset is never given to a second record. So whoever keeps a position that was once valid is at or
//! before all new records, and sees from the offsets that some are missing.

use serde::{Deserialize, Serialize};
use walrus_common::types::Offset;

use super::{PartitionInfo, Phase, TopicConfig};

/// Records of one append at most: a frame has less than 4 GiB, and each record takes 4 bytes of it.
const APPEND_RECORDS_MAX: u64 = 1 << 30;
/// Records of a segment at most, whatever its settings say: more than any disk holds.
const SEGMENT_RECORDS_MAX: u64 = 1 << 48;

/// Offsets whose records are gone, or may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// First offset that is, or may be, missing.
    pub from: Offset,
    /// First offset after the gap.
    pub next: Offset,
    /// There was a record at each of these offsets. Else there may have been some, from the first one on.
    pub exact: bool,
}

impl TopicConfig {
    /// No segment ever gave an index as high as this to a record: the last append may begin just below
    /// the limit.
    fn indices_max(&self) -> u64 {
        self.segment_entries.min(SEGMENT_RECORDS_MAX) + APPEND_RECORDS_MAX
    }
}

impl PartitionInfo {
    /// First offset that retention has left. Records that were lost do not move it.
    pub fn first_offset(&self) -> Offset {
        let first = self.segments[0].base_offset;
        self.lost.first().map_or(first, |loss| loss.from.min(first)).max(self.log_start_offset)
    }

    /// Records from `position` up to `tail`. Offsets in a gap are none.
    pub fn records_between(&self, position: Offset, tail: Offset) -> u64 {
        let missing = self.lost.iter().map(|loss| loss.next.min(tail).since(loss.from.max(position)));
        tail.since(position).saturating_sub(missing.sum())
    }

    /// Where the records go on after a segment that began at `base_offset` and ended after `count`. If
    /// acknowledged ones may be missing, that is noted.
    pub(crate) fn end_segment(&mut self, base_offset: Offset, count: u64, possible_loss: bool) -> Offset {
        let from = base_offset + count;
        if !possible_loss {
            return from;
        }
        let next = from.max(Offset(base_offset.0.saturating_add(self.config.indices_max())));
        self.note_loss(Loss { from, next, exact: false });
        next
    }

    /// Of a sealed segment only `left` records are left, from the first one on.
    pub(crate) fn cut_sealed(&mut self, index: usize, left: u64) {
        let segment = &mut self.segments[index];
        let Phase::Sealed { count, bytes, .. } = &mut segment.phase else { return };
        let (from, next) = (segment.base_offset + left, segment.base_offset + *count);
        *bytes = (u128::from(*bytes) * u128::from(left) / u128::from((*count).max(1))) as u64;
        *count = left;
        if left == 0 {
            self.segments.remove(index);
        }
        self.note_loss(Loss { from, next, exact: true });
    }

    fn note_loss(&mut self, loss: Loss) {
        self.losses += 1;
        let at = self.lost.partition_point(|other| other.from < loss.from);
        // A machine that crashes again and again before anybody writes adds to one gap.
        let adjacent = |before: &&mut Loss| before.next == loss.from && before.exact == loss.exact;
        if let Some(before) = self.lost[..at].last_mut().filter(adjacent) {
            before.next = loss.next;
        } else {
            self.lost.insert(at, loss);
        }
    }

    /// What was lost interests nobody once retention has passed it. A gap that ends where the first segment begins stays:
    /// whoever had read everything stands before it, and what comes next is there.
    pub(crate) fn forget_losses(&mut self) {
        let mut first = self.segments[0].base_offset;
        let passed = self.lost.iter().rposition(|loss| {
            let is_passed = loss.next < first;
            first = first.min(loss.from);
            is_passed
        });
        self.lost.drain(..passed.map_or(0, |index| index + 1));
    }
}
