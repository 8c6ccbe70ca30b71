//! What a share group knows about one partition, and how the log stores it.
//!
//! ```text
//!  offsets   0 1 2 │ 3 4 │ 5 │ 6 7 8 │ 9 │ 10 11 12 …
//!            finished Locked   finished Dead  never handed out
//!                  ▲     Available       ▲
//!             start offset              next
//! ```
//!
//! *Invariant:* every offset below `next` is in one run or finished. Finished offsets take no memory, so a record that
//! stays locked does not hold up those behind it.

use std::ops::{AddAssign, Range};

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use tokio::time::Instant;
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::types::Offset;

use super::failing::{LASTING_FAILURES, Verdicts};
use super::last_delivery::Holdings;
use super::step::Token;

/// Memory charged for an unfinished record. It covers a whole `Run`, because an acknowledgement can split a run into
/// single records and must not fail for lack of memory.
pub(super) const RECORD_BYTES: usize = 80;
/// Memory charged for a share partition, not counting its records.
const PARTITION_BYTES: usize = 320;
/// Unfinished records that are charged in advance, so that a partition makes progress even if the budget is used up.
pub(super) const RESERVED_RECORDS: u64 = 10;

const _: () = assert!(size_of::<Run>() <= RECORD_BYTES);

/// The hash of a member id. Locks store this instead of the id, which can be long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct MemberHash(u64);

impl MemberHash {
    /// Hashes a member id. No secret key is needed: a client could impersonate a member by forging a collision, but any
    /// client that may use the group can already send that member's id.
    pub(super) fn of(id: &str) -> Self {
        MemberHash(SipHasher13::new().hash(id.as_bytes()))
    }
}

/// Why a record goes to the dead-letter topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    Rejected,
    /// Its last delivery has failed.
    Exhausted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RecordState {
    Available,
    Locked(MemberHash, Token),
    /// Waits for its dead letter.
    Dead(Cause),
}

/// Consecutive unfinished records with the same state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Run {
    pub(super) first: Offset,
    pub(super) end: Offset,
    pub(super) deliveries: u16,
    pub(super) state: RecordState,
    /// When the lock or the backoff began. A new coordinator starts both again, because it has another clock. For a
    /// lock that is not committed yet, it is in the future; see [`SharePartition::start_locks`].
    #[serde(skip, default = "Instant::now")]
    pub(super) since: Instant,
    /// For an available record, `since` is the time at which its delivery failed. That is not so after a return or a
    /// replay. A failing record then has no pause, which would never end if the coordinator kept moving.
    #[serde(skip)]
    pub(super) has_just_failed: bool,
}

impl Run {
    pub(super) fn offsets(&self) -> Range<Offset> {
        self.first..self.end
    }

    pub(super) fn count(&self) -> u64 {
        self.end - self.first
    }

    /// Returns true if the records have had [`LASTING_FAILURES`], and are still being delivered.
    pub(super) fn keeps_failing(&self) -> bool {
        match self.state {
            RecordState::Available => self.deliveries >= LASTING_FAILURES,
            RecordState::Locked(..) => self.deliveries > LASTING_FAILURES,
            RecordState::Dead(_) => false,
        }
    }
}

/// The number of records with each outcome since this node became the coordinator.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Outcomes {
    pub accepted: u64,
    /// Released by an acknowledgement, or by the end of a share session.
    pub released: u64,
    pub rejected: u64,
    pub expired: u64,
    /// Released or expired for the last time.
    pub exhausted: u64,
    /// Counts attempts, not records.
    pub failed_dead_letters: u64,
}

impl AddAssign for Outcomes {
    fn add_assign(&mut self, other: Self) {
        self.accepted += other.accepted;
        self.released += other.released;
        self.rejected += other.rejected;
        self.expired += other.expired;
        self.exhausted += other.exhausted;
        self.failed_dead_letters += other.failed_dead_letters;
    }
}

/// A stored change: a snapshot, or a patch to the state before it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::groups) struct Change {
    /// The start offset after the change. A replay that has missed an earlier change falls back to it.
    start: Offset,
    next: Offset,
    /// The first offsets of the runs to remove, or `None` in a snapshot.
    removed: Option<Vec<Offset>>,
    added: Vec<Run>,
    #[serde(skip)]
    outcomes: Outcomes,
    #[serde(skip)]
    pub(super) verdicts: Verdicts,
}

impl Change {
    /// Returns the snapshot of a partition in which nothing from `offset` on has been handed out.
    pub(super) fn start_at(offset: Offset) -> Self {
        Change::snapshot(offset, Vec::new())
    }

    fn snapshot(next: Offset, runs: Vec<Run>) -> Self {
        let start = start_offset(&runs, next);
        Change { start, next, removed: None, added: runs, outcomes: Outcomes::default(), verdicts: Verdicts::default() }
    }
}

fn start_offset(runs: &[Run], next: Offset) -> Offset {
    runs.first().map_or(next, |run| run.first)
}

/// Iterates over the runs that `other` does not have.
fn difference<'a>(runs: &'a [Run], other: &'a [Run]) -> impl Iterator<Item = &'a Run> {
    let mut other = other.iter().peekable();
    runs.iter().filter(move |run| {
        while other.next_if(|it| it.first < run.first).is_some() {}
        other.peek() != Some(run)
    })
}

#[derive(Debug, Default)]
pub(super) struct SharePartition {
    /// The first offset that was never handed out.
    next: Offset,
    /// Ascending, and without overlaps.
    runs: Vec<Run>,
    /// Number of offsets in `runs`.
    unfinished: u64,
    /// True if the state was built from a snapshot and every patch since. If false, a replay may have missed a change,
    /// so the next change must be stored as a snapshot.
    is_complete: bool,
    outcomes: Outcomes,
}

impl SharePartition {
    pub(super) fn next(&self) -> Offset {
        self.next
    }

    pub(super) fn runs(&self) -> &[Run] {
        &self.runs
    }

    pub(super) fn unfinished(&self) -> u64 {
        self.unfinished
    }

    pub(super) fn outcomes(&self) -> Outcomes {
        self.outcomes
    }

    /// Returns the offset below which all records are finished.
    pub(super) fn start_offset(&self) -> Offset {
        start_offset(&self.runs, self.next)
    }

    pub(super) fn has_dead_records(&self) -> bool {
        self.runs.iter().any(|run| matches!(run.state, RecordState::Dead(_)))
    }

    pub(super) fn has_lasting_failures(&self) -> bool {
        self.runs.iter().any(Run::keeps_failing)
    }

    /// Returns the memory that is charged.
    pub(super) fn bytes(&self) -> usize {
        PARTITION_BYTES + RECORD_BYTES * self.unfinished.max(RESERVED_RECORDS) as usize
    }

    pub(super) fn count_failed_dead_letter(&mut self) {
        self.outcomes.failed_dead_letters += 1;
    }

    pub(super) fn snapshot(&self) -> Change {
        if injected_bugs::is_on(Bug::CheckpointOmitsUnfinished) {
            return Change::start_at(self.next);
        }
        Change::snapshot(self.next, self.runs.clone())
    }

    /// Returns the change that leads to this `next` and these runs, or `None` if the partition has them.
    pub(super) fn change_to(
        &self,
        next: Offset,
        runs: Vec<Run>,
        outcomes: Outcomes,
        verdicts: Verdicts,
    ) -> Option<Change> {
        if next == self.next && runs == self.runs {
            return None;
        }
        if !self.is_complete {
            return Some(Change { outcomes, verdicts, ..Change::snapshot(next, runs) });
        }
        let removed = Some(difference(&self.runs, &runs).map(|run| run.first).collect());
        let added = difference(&runs, &self.runs).copied().collect();
        Some(Change { start: start_offset(&runs, next), next, removed, added, outcomes, verdicts })
    }

    /// Applies a change, and updates the group's `holdings`.
    pub(super) fn apply(&mut self, change: Change, holdings: &mut Holdings) {
        self.outcomes += change.outcomes;
        match change.removed {
            None => {
                self.clear(holdings);
                self.is_complete = true;
            }
            Some(_) if !self.is_complete => {
                // An earlier change was missed, and may have added runs. Applying this patch without them would make
                // their records count as finished. Fall back to the start offset instead, which redelivers records but
                // loses none.
                self.clear(holdings);
                self.next = change.start;
                return;
            }
            Some(removed) => {
                for first in removed.into_iter().rev() {
                    if let Ok(index) = self.runs.binary_search_by_key(&first, |run| run.first) {
                        let run = self.runs.remove(index);
                        self.unfinished -= run.count();
                        holdings.remove(&run);
                    }
                }
            }
        }
        self.next = change.next;
        // A vector that doubles could take twice the memory that is charged.
        self.runs.reserve_exact(change.added.len());
        for run in change.added {
            self.unfinished += run.count();
            holdings.add(&run);
            self.runs.insert(self.runs.partition_point(|it| it.first < run.first), run);
        }
        self.runs.shrink_to(self.unfinished.max(RESERVED_RECORDS) as usize);
    }

    /// Removes all runs.
    pub(super) fn clear(&mut self, holdings: &mut Holdings) {
        std::mem::take(&mut self.runs).iter().for_each(|run| holdings.remove(run));
        self.unfinished = 0;
    }

    /// Records that a replay may have missed a change. The state is then old but consistent, so it is kept. It is
    /// discarded only if a patch follows, which may build on the missed change.
    pub(super) fn miss_change(&mut self) {
        self.is_complete = false;
    }

    /// Starts the timers of the locks that a step has taken, now that the step is committed. If the timers ran during a
    /// slow commit, the locks could expire and count as deliveries before the node can either send or return their
    /// records.
    pub(super) fn start_locks(&mut self, token: Token, now: Instant) {
        let is_of_step = |run: &&mut Run| matches!(run.state, RecordState::Locked(_, taken) if taken == token);
        self.runs.iter_mut().filter(is_of_step).for_each(|run| run.since = now);
    }

    /// Panics if the state is inconsistent.
    pub(super) fn check(&self) {
        assert!(self.runs.iter().all(|run| run.first < run.end && run.end <= self.next), "{self:?}");
        assert!(self.runs.is_sorted_by(|one, next| one.end <= next.first), "{self:?}");
        assert!(self.runs.iter().all(|run| run.state == RecordState::Available || run.deliveries > 0), "{self:?}");
        assert_eq!(self.unfinished, self.runs.iter().map(Run::count).sum::<u64>());
    }
}
