//! Decides which transactional batches of a partition are committed, from the transaction indexes of its segments.
//!
//! The rule is the broker's: a batch is committed if the next marker of its producer is a commit, and no gap lies between
//! them. A transaction whose marker was not offloaded is left out, because it may have been aborted.

use std::collections::{BTreeMap, BTreeSet};

use walrus_bucket::SegmentObject;
use walrus_common::records::kafka::{Decision, Header};
use walrus_common::types::Offset;
use walrus_store::TransactionIndex;

/// The transactions in one segment that are not committed: the end of each by its producer id and its first offset.
#[derive(Default)]
pub(super) struct Uncommitted(BTreeMap<(i64, Offset), Offset>);

impl Uncommitted {
    /// Returns true if a consumer gets the records of a batch in this segment.
    pub(super) fn allows(&self, header: &Header) -> bool {
        let id = header.producer().id;
        let offset = Offset(header.base_offset as u64);
        let is_listed = || {
            let latest = self.0.range(..=(id, offset)).next_back();
            latest.is_some_and(|((producer_id, _), end)| *producer_id == id && offset < *end)
        };
        !(header.is_control() || header.is_transactional() && is_listed())
    }
}

/// Follows transactions into later segments. It must be given the segments in ascending order.
#[derive(Default)]
pub(super) struct Outcomes {
    /// By producer id: the base offset of the segment in which its transaction ends, and how. Without this, a long
    /// transaction would be followed to its end again from each of its segments.
    ends: BTreeMap<i64, (Offset, Decision)>,
    /// The producers whose transaction is still open after the last segment.
    pub(super) unfinished: BTreeSet<i64>,
}

impl Outcomes {
    /// Returns what is not committed of `segment`, which has this `index`. `load` returns the index of a `later` one.
    pub(super) fn of_segment<E>(
        &mut self,
        segment: &SegmentObject,
        index: &TransactionIndex,
        later: &[SegmentObject],
        mut load: impl FnMut(&SegmentObject) -> Result<TransactionIndex, E>,
    ) -> Result<Uncommitted, E> {
        let base = segment.base_offset;
        self.ends.retain(|_, (ends_in, _)| *ends_in > base);
        let mut open: Vec<i64> = index.open_at(segment.count).map(|(producer, _)| producer.id).collect();
        open.retain(|id| !self.ends.contains_key(id));
        let mut previous_end = segment.offsets().end;
        for next in later {
            if open.is_empty() {
                break;
            }
            let follows_gap = next.base_offset > previous_end;
            let next_index = if follows_gap { TransactionIndex::default() } else { load(next)? };
            open.retain(|id| {
                let marker = next_index.first_end(*id, next.count).map(|(_, decision)| decision);
                let decision = marker.or(follows_gap.then_some(Decision::Abort));
                self.ends.extend(decision.map(|decision| (*id, (next.base_offset, decision))));
                decision.is_none()
            });
            previous_end = next.offsets().end;
        }
        self.ends.extend(open.iter().map(|id| (*id, (Offset(u64::MAX), Decision::Abort))));
        self.unfinished.extend(open);

        let mut uncommitted = Uncommitted::default();
        for ended in index.ended_from(0).iter().filter(|ended| ended.decision == Decision::Abort) {
            uncommitted.0.insert((ended.producer.id, base + ended.first), base + ended.end);
        }
        for (producer, first) in index.open_at(segment.count) {
            if self.ends[&producer.id].1 == Decision::Abort {
                uncommitted.0.insert((producer.id, base + first), segment.offsets().end);
            }
        }
        Ok(uncommitted)
    }
}
