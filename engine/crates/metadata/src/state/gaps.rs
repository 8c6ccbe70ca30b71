//! Offset gaps, which record where a partition has lost data.
//!
//! ```text
//! offset:   0 ……… 500        600 ………………………… 600 + every offset that may have been assigned ……▶ tail
//!           [1: 500 left]     [2: 0 left]        [3: Open]
//!                    └ exact ┘└ possible ──────┘
//! ```
//! A gap may also lie within a segment, whose file has placeholders there, or whose object is damaged there.
//!
//! Offsets are never reused. A consumer whose position was once valid therefore skips no new record, and can tell from
//! the offsets that records are missing.

use std::ops::Range;

use walrus_common::counts::{Holes, Loss, outside_gaps, records_between};
use walrus_common::types::{Offset, PartitionId, SegmentUid};

use super::segment_spec::MIRRORED_OFFSETS;
use super::{Closing, Offloaded, Outcome, PartitionInfo, Phase, Replica, SegmentInfo, State, TopicConfig};

/// Upper bound on the records in one append: a frame is smaller than 4 GiB, and a record takes at least 4 bytes.
const APPEND_RECORDS_MAX: u64 = 1 << 30;
// A segment exceeds its limit either by one append or by an overrun, and the gap must cover both cases.
const _: () = assert!(walrus_store::OVERRUN_RECORDS_MAX <= APPEND_RECORDS_MAX);
/// Upper bound on the records in a segment, regardless of its settings. No disk holds this many.
const SEGMENT_RECORDS_MAX: u64 = 1 << 48;

impl TopicConfig {
    /// Returns the index at which the gap after a possible loss ends: an upper bound on the indices that the segment
    /// can have acknowledged.
    pub(super) fn gap_end(&self, segment: &SegmentInfo, closing: &Closing) -> u64 {
        match closing.index_limit {
            // A gap is never empty, because readers recognise a loss by the offsets that it skips.
            Some(limit) => limit.max(closing.count + 1),
            // The last append may be a hole of up to 2³¹ offsets.
            None if segment.mirrored => MIRRORED_OFFSETS + (1 << 31),
            // The last append may start just below `segment_entries` and overshoot it.
            None => self.segment_entries.min(SEGMENT_RECORDS_MAX) + APPEND_RECORDS_MAX,
        }
    }
}

impl State {
    pub(super) fn record_loss(&mut self, uid: SegmentUid, replicas: &[Replica], count: u64, left: u64) -> Outcome {
        let changed = self.commands;
        let Some(partition) = self.partitions.get_mut(&uid.partition_id) else { return Outcome::Stale };
        let meant = partition.segments.index_of_file(uid).filter(|index| {
            let segment = &partition.segments[*index];
            matches!(segment.phase, Phase::Sealed { count: is, .. } if is == count) && segment.replicas == replicas
        });
        let Some(index) = meant.filter(|_| left < count) else { return Outcome::Stale };
        partition.keep_manifest_before_loss(partition.segments[index].base_offset + left);
        partition.truncate_sealed(index, left);
        partition.changed = changed;
        Outcome::Applied(vec![true])
    }

    pub(super) fn record_gap(&mut self, uid: SegmentUid, replicas: &[Replica], records: &Range<u64>) -> Outcome {
        let changed = self.commands;
        let Some(partition) = self.partitions.get_mut(&uid.partition_id) else { return Outcome::Stale };
        let meant = partition.segments.by_file(uid).filter(|segment| {
            let is_inside = matches!(segment.phase, Phase::Sealed { count, .. } if records.end <= count);
            is_inside && !records.is_empty() && segment.replicas == replicas
        });
        let Some(base_offset) = meant.map(|segment| segment.base_offset) else { return Outcome::Stale };
        partition.keep_manifest_before_loss(base_offset + records.start);
        partition.add_exact_gap(base_offset + records.start..base_offset + records.end);
        partition.changed = changed;
        Outcome::Applied(vec![true])
    }

    pub(super) fn record_evicted_loss(&mut self, id: PartitionId, offsets: &Range<Offset>) -> Outcome {
        let changed = self.commands;
        let Some(partition) = self.partitions.get_mut(&id) else { return Outcome::Stale };
        let evicted = offsets.start.max(partition.first_offset())..offsets.end;
        if evicted.is_empty() || evicted.end > partition.segments[0].base_offset {
            return Outcome::Stale;
        }
        partition.add_exact_gap(evicted);
        partition.changed = changed;
        Outcome::Applied(vec![true])
    }

    pub(super) fn record_aborted_by_loss(&mut self, id: PartitionId, offsets: &Range<Offset>) -> Outcome {
        let partition = self.partitions.get_mut(&id).filter(|partition| partition.is_unreported_abort(offsets));
        let Some(partition) = partition else { return Outcome::Stale };
        partition.aborted_by_loss.retain(|known| known.next != offsets.end);
        let at = partition.aborted_by_loss.partition_point(|known| known.next < offsets.end);
        partition.aborted_by_loss.insert(at, Loss { from: offsets.start, next: offsets.end, exact: false });
        // An operator who has accepted the gap did not know that it reaches this far.
        partition.accepted_losses = partition.accepted_losses.min(partition.losses.saturating_sub(1));
        Outcome::Applied(vec![true])
    }

    pub(super) fn accept_losses(&mut self, id: PartitionId, losses: u64) -> bool {
        let Some(partition) = self.partitions.get_mut(&id) else { return false };
        partition.accepted_losses = partition.accepted_losses.max(losses.min(partition.losses));
        if partition.accepted_losses == partition.losses {
            partition.before_loss = None;
        }
        true
    }
}

impl PartitionInfo {
    /// Returns the first offset that retention has not deleted. Data loss does not advance it.
    pub fn first_offset(&self) -> Offset {
        let first = self.stored_from();
        self.lost.first().map_or(first, |loss| loss.from.min(first)).max(self.log_start_offset)
    }

    /// Returns the number of offsets from `from` up to `to` that segments hold, whether they have a record or not.
    pub fn stored_offsets(&self, from: Offset, to: Offset) -> u64 {
        records_between(from..to, &self.lost, &Holes::NONE)
    }

    /// Returns true if the partition has a gap that is not deleted yet, and has had a loss since an operator last
    /// accepted its losses.
    pub fn has_open_loss(&self) -> bool {
        self.lost.iter().any(|loss| loss.next > self.log_start_offset) && self.losses > self.accepted_losses
    }

    /// Returns true if a transaction with these `offsets` ends at a gap, and `aborted_by_loss` does not cover it yet.
    pub fn is_unreported_abort(&self, offsets: &Range<Offset>) -> bool {
        self.lost.iter().any(|gap| (gap.from..gap.next).contains(&offsets.end))
            && !self.aborted_by_loss.iter().any(|known| known.from <= offsets.start && offsets.end <= known.next)
    }

    /// Returns the base offset of the successor of a segment that ends after `count` records. After a possible loss,
    /// `indices_max` bounds the offsets that the segment may have assigned. They are skipped and recorded as a gap.
    pub(crate) fn end_segment(&mut self, base_offset: Offset, count: u64, indices_max: Option<u64>) -> Offset {
        let from = base_offset + count;
        let Some(indices_max) = indices_max else { return from };
        let next = from.max(Offset(base_offset.0.saturating_add(indices_max)));
        self.add_gap(Loss { from, next, exact: false });
        next
    }

    /// Truncates the sealed segment at `index` to its first `left` records and records the gap.
    pub(crate) fn truncate_sealed(&mut self, index: usize, left: u64) {
        let segment = &self.segments[index];
        let Phase::Sealed { count, bytes, at_ms } = segment.phase else { return };
        let from = segment.base_offset + left;
        let next = segment.base_offset + count;
        let bytes = (u128::from(bytes) * u128::from(left) / u128::from(count.max(1))) as u64;
        self.segments.edit(index, |segment| segment.phase = Phase::Sealed { count: left, bytes, at_ms });
        if left == 0 {
            self.segments.remove(index..index + 1);
        }
        self.add_exact_gap(from..next);
    }

    /// Keeps the current manifest if it lists `offset` in a file that compaction has replaced since. Repair cannot use
    /// that object, but it may be the only copy of the records, and the next manifest would leave it to the sweeper.
    fn keep_manifest_before_loss(&mut self, offset: Offset) {
        let has_other_files =
            |offloaded: &Offloaded| offloaded.swaps != self.compaction.swaps && offset < offloaded.end;
        if self.before_loss.is_none() && self.offloaded.as_deref().is_some_and(has_other_files) {
            self.before_loss.clone_from(&self.offloaded);
        }
    }

    /// Records the loss of those of `offsets` that no gap covers yet.
    fn add_exact_gap(&mut self, offsets: Range<Offset>) {
        // Otherwise the holes in the gap would be subtracted from a count twice.
        self.holes.replace(offsets.clone(), &Holes::NONE);
        for part in outside_gaps(offsets, &self.lost) {
            self.add_gap(Loss { from: part.start, next: part.end, exact: true });
        }
    }

    fn add_gap(&mut self, loss: Loss) {
        self.losses += 1;
        let at = self.lost.partition_point(|other| other.from < loss.from);
        // Repeated crashes with no writes in between extend a single gap.
        let adjacent = |before: &&mut Loss| before.next == loss.from && before.exact == loss.exact;
        if let Some(before) = self.lost[..at].last_mut().filter(adjacent) {
            before.next = loss.next;
        } else {
            self.lost.insert(at, loss);
        }
    }

    /// Drops the gaps and holes that retention has passed. A gap that ends where the first segment begins is kept: a
    /// consumer that had read everything is positioned at its start, and must still be able to continue.
    pub(crate) fn drop_passed_gaps(&mut self) {
        let mut first = self.stored_from();
        self.holes.keep(first.0..u64::MAX);
        self.aborted_by_loss.retain(|aborted| aborted.next > first);
        let passed = self.lost.iter().rposition(|loss| {
            let is_passed = loss.next < first;
            first = first.min(loss.from);
            is_passed
        });
        self.lost.drain(..passed.map_or(0, |index| index + 1));
    }
}
