//! Keeps records that fail again and again from holding up the others, in a group without a delivery limit.
//!
//! A record is *failing* after [`FAILURES_MIN`] failed deliveries. The coordinator cannot tell why: the record may be
//! poison, it may have shared a response with one that crashes workers, or the workers' database may be down.
//!
//! *Invariants:*
//! - Only an acknowledgement, or the record's deletion, finishes a failing record.
//! - While it waits, it does not count towards `share.partition.max.record.locks`.
//! - A step that locks failing records locks no others, and a member holds those of at most one step.
//! - After a failure, the next step gets only one of them. If several have failed together, a step that starts with one
//!   of those gets at most half as many. Every record is therefore tried alone in the end.

use std::time::Duration;

use tokio::time::Instant;
use walrus_common::types::{Offset, PartitionId};

use super::ShareGroup;
use super::partition::{RECORD_BYTES, Run};

/// The failed deliveries after which a record is failing. Its next one would be the last under Kafka's default limit.
pub(super) const FAILURES_MIN: u16 = 4;
/// The failed deliveries from which a record has a pause, and is reported. Most of those that were only beside a poison
/// record do not get that far.
pub(super) const LASTING_FAILURES: u16 = FAILURES_MIN + 1;
/// The delivery count stays at this value, because Kafka's protocol has no higher one.
pub(super) const DELIVERIES_MAX: u16 = i16::MAX.cast_unsigned();
/// Maximum number of unfinished records in a partition, including the failing ones. A step takes time for each.
pub(super) const RECORDS_MAX: u64 = 50_000;

const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest pause, and so the longest time for which records wait after an outage has ended.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long the other records go first after a failing one has failed again.
const YIELD_DURATION: Duration = Duration::from_secs(1);

/// Returns how long a record waits at least after this many failed deliveries.
pub(super) fn pause_after(failures: u16) -> Duration {
    let Some(doublings) = failures.checked_sub(LASTING_FAILURES) else { return Duration::ZERO };
    PAUSE_MIN.saturating_mul(2_u32.saturating_pow(doublings.into())).min(PAUSE_MAX)
}

/// How the deliveries of failing records have ended in one change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Verdicts {
    /// The number that were accepted or rejected.
    pub(super) finished: u64,
    pub(super) has_failed: bool,
}

#[derive(Debug, Clone, Copy, Default)]
enum Yielding {
    #[default]
    No,
    /// The time starts with the next delivery of other records, so that a worker's restart does not use it up.
    Pending,
    Until(Instant),
}

/// Decides which failing records go next, and how many. It is not stored, so a new coordinator starts with one.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The number that have been finished since the last failure.
    finished: u64,
    yielding: Yielding,
    /// The longest wait goes first, and otherwise the lowest delivery count. The orders take turns: the first starves
    /// no record, and the second spares a healthy record the wait for thousands of poison ones.
    prefers_oldest: bool,
    /// One has failed since the order last changed.
    changes_order: bool,
}

impl Pacing {
    pub(super) fn record(&mut self, verdicts: Verdicts) {
        self.finished += verdicts.finished;
        if verdicts.has_failed {
            *self = Pacing { finished: 0, yielding: Yielding::Pending, changes_order: true, ..*self };
        }
    }

    /// Returns how many a step may lock. That doubles with each delivery that succeeds, so the backlog of an outage
    /// soon moves at full speed.
    pub(super) fn records_max(&self) -> u64 {
        self.finished + 1
    }

    /// Returns true if they must wait while other records are available.
    pub(super) fn yields(&self, now: Instant) -> bool {
        match self.yielding {
            Yielding::No => false,
            Yielding::Pending => true,
            Yielding::Until(end) => now < end,
        }
    }

    pub(super) fn on_other_records(&mut self, now: Instant) {
        if matches!(self.yielding, Yielding::Pending) {
            self.yielding = Yielding::Until(now + YIELD_DURATION);
        }
    }

    /// Returns the partition and the run that go next. The choice is the same after its lock was returned, because a
    /// node can use a slow read only if it gets the same records again.
    pub(super) fn choose(&mut self, due: impl Iterator<Item = (PartitionId, Run)>) -> Option<(PartitionId, Run)> {
        let prefers_oldest = self.prefers_oldest != self.changes_order;
        let chosen = due.min_by_key(|(id, run)| {
            let deliveries = if prefers_oldest { 0 } else { run.deliveries };
            (deliveries, run.has_just_failed.then_some(run.since), *id, run.first)
        })?;

        self.prefers_oldest = prefers_oldest;
        self.changes_order = false;
        Some(chosen)
    }
}

/// The records of one share partition that have had [`LASTING_FAILURES`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastingFailures {
    pub group: String,
    pub partition_id: PartitionId,
    pub first: Offset,
    pub count: u64,
    /// The partition can take no further unfinished record, so it delivers no new ones.
    pub is_full: bool,
}

impl ShareGroup {
    /// Returns `None` if the partition has none, or if the group's delivery limit is about to end them.
    pub(super) fn lasting_failures(&self, name: &str, id: PartitionId) -> Option<LastingFailures> {
        if self.settings.deliveries_max.is_some() {
            return None;
        }

        let partition = self.partitions.get(&id)?;
        let runs = || partition.runs().iter().filter(|run| run.keeps_failing());
        let has_memory = self.memory.as_ref().is_some_and(|memory| self.spare_bytes(memory.budget()) >= RECORD_BYTES);
        Some(LastingFailures {
            group: name.to_owned(),
            partition_id: id,
            first: runs().next()?.first,
            count: runs().map(Run::count).sum(),
            is_full: partition.unfinished() >= RECORDS_MAX || !has_memory,
        })
    }
}
