//! Follows transactions through the indexes of consecutive segments.
//!
//! One rule decides every outcome: **a transactional batch is committed if the next marker of its producer is a commit
//! and no gap lies between them.** It is aborted if that marker is an abort or a gap comes first. Otherwise it is open.

use std::collections::BTreeMap;
use std::ops::Range;

use walrus_common::records::kafka::Decision;
use walrus_common::types::Offset;
use walrus_store::TransactionIndex;

use crate::partition::transactions::OpenTransactions;
use crate::rpc::transactions::{Aborted, Outcomes};

/// Collects the transactions that have records in a range, from the segment in which the range starts onwards.
#[derive(Debug)]
pub(super) struct Walk {
    range: Range<Offset>,
    /// The transactions that have not ended in the segments so far.
    pub(super) open: OpenTransactions,
    /// The first offset of each aborted transaction, by its end and producer id.
    aborted: BTreeMap<(Offset, i64), Offset>,
}

impl Walk {
    pub(super) fn new(range: Range<Offset>) -> Self {
        Walk { range, open: BTreeMap::new(), aborted: BTreeMap::new() }
    }

    /// Adds the first `count` records of the next segment.
    pub(super) fn add_segment(&mut self, index: &TransactionIndex, base_offset: Offset, count: u64) {
        let Walk { range, open, aborted } = self;
        open.retain(|id, (_, first)| {
            let end = index.first_end(*id, count);
            if let Some((end, Decision::Abort)) = end {
                aborted.insert((base_offset + end, *id), *first);
            }
            end.is_none()
        });
        if base_offset >= range.end {
            return;
        }
        let until = range.end - base_offset;
        for ended in index.ended_from(range.start.since(base_offset)).iter().take_while(|ended| ended.end < count) {
            if ended.decision == Decision::Abort && ended.first < ended.end.min(until) {
                aborted.entry((base_offset + ended.end, ended.producer.id)).or_insert(base_offset + ended.first);
            }
        }
        for (producer, first) in index.open_at(count).filter(|(_, first)| *first < until) {
            open.entry(producer.id).or_insert((producer.epoch, base_offset + first));
        }
    }

    /// Adds a gap that starts at `offset`. The markers of the open transactions may have been in it.
    pub(super) fn add_gap(&mut self, offset: Offset) {
        let open = std::mem::take(&mut self.open);
        self.aborted.extend(open.into_iter().map(|(id, (_, first))| ((offset, id), first)));
    }

    /// Returns true if the segments from `offset` on cannot change the result.
    pub(super) fn is_done_at(&self, offset: Offset) -> bool {
        offset >= self.range.end && self.open.is_empty()
    }

    /// Returns the outcomes, given that the walk has seen the records below `end`.
    pub(super) fn finish(self, end: Offset) -> Outcomes {
        let stable_end = self.open.values().map(|(_, first)| *first).fold(self.range.end.min(end), Offset::min);
        let aborted = self.aborted.into_iter().filter(|(_, first)| *first < stable_end);
        let mut aborted: Vec<Aborted> =
            aborted.map(|((end, producer_id), first_offset)| Aborted { producer_id, first_offset, end }).collect();
        aborted.sort_by_key(|aborted| aborted.first_offset);
        Outcomes { stable_end: stable_end.max(self.range.start), aborted }
    }
}
