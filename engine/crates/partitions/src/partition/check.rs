//! The invariants of a chain, which debug builds and the simulation check after each change.
//!
//! A chain can have 100,000 segments, so a check covers its ends and the segments that the caller names.
//!
//! Two plausible rules are deliberately not checked, because they do not hold. First, a partition in
//! `AppendState::Open` can lack a replica of its last segment: on a deposed leader, the reconciler adds the successor's
//! segment to the chain before it stops appends. Second, on a follower, the log start offset can be past the high
//! watermark that the follower knows.

use walrus_common::types::{Epoch, Offset, PartitionId};

use super::{AppendState, Chain};

/// What a chain was before a change.
pub(super) struct Before {
    progress: Progress,
    was_open: bool,
}

/// The values that never decrease.
#[derive(Debug)]
struct Progress {
    last: (u64, Epoch),
    base_offset: Offset,
    swaps: u64,
    losses: u64,
    is_transactional: bool,
}

impl Chain {
    pub(super) fn before_change(&self) -> Before {
        Before { progress: self.progress(), was_open: matches!(self.writing, AppendState::Open) }
    }

    fn progress(&self) -> Progress {
        let last = self.last();
        Progress {
            last: (last.number, last.epoch),
            base_offset: last.base_offset,
            swaps: self.swaps,
            losses: self.losses,
            is_transactional: self.transactions.is_some(),
        }
    }

    /// Panics unless the chain is valid, and can follow `before`.
    pub(super) fn check(&self, id: PartitionId, before: &Before) {
        self.check_segment(id, self.segments[0].number);
        self.check_segment(id, self.last().number);
        assert!(self.last().sealed_count.is_none(), "partition {id}: the last segment is sealed");

        let old = &before.progress;
        let new = self.progress();
        let is_later = new.last >= old.last
            && new.base_offset >= old.base_offset
            && new.swaps >= old.swaps
            && new.losses >= old.losses
            && new.is_transactional >= old.is_transactional;
        assert!(is_later, "partition {id}: the chain went back from {old:?} to {new:?}");

        match self.writing {
            AppendState::Open if !before.was_open => {
                assert!(self.last().segment.is_some(), "partition {id}: opened for appends without a replica");
            }
            AppendState::Elsewhere(_) | AppendState::Deleted => {
                assert!(!self.cursors_here, "partition {id}: a node that does not lead it owns its cursors");
            }
            _ => {}
        }
    }

    /// Panics unless the segment `number` is in the chain, fits between its neighbours, and has its own replica or
    /// none.
    pub fn check_segment(&self, id: PartitionId, number: u64) {
        let index = self.segments.binary_search_by_key(&number, |entry| entry.number).expect("the chain is ordered");
        let entry = &self.segments[index];
        if let Some(replica) = &entry.segment {
            assert_eq!(replica.spec().uid, entry.uid(id), "a segment has the replica of another file");
        }
        for later in index.max(1)..self.segments.len().min(index + 2) {
            let earlier = &self.segments[later - 1];
            let later = &self.segments[later];
            let pair = (id, earlier.number, later.number);
            assert!(earlier.number < later.number, "segments are out of order: {pair:?}");
            assert!(earlier.sealed_count.is_some(), "an unsealed segment has a successor: {pair:?}");
            assert!(earlier.end_offset() <= later.base_offset, "segments overlap: {pair:?}");
        }
    }
}
