//! Deletes the cursors that no client uses.
//!
//! *Invariant:* unless `--group-retention-ms` is set, a cursor expires only once it lies before the start of its log. A
//! new cursor starts there too, so its reader neither skips nor repeats a record.
//!
//! The time of last use is stored in the metadata, because the leader can change with every segment. Each commit
//! updates it. A group that polls without finding records commits nothing, so this task records its use a few times per
//! retention period.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use tokio::time::Instant;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::{Offset, PartitionId};
use walrus_common::wall_clock::WallClock;
use walrus_context::jobs::{BoxFuture, Job, JobError, JobResult, Outcome, Pace};
use walrus_metadata::state::{Command, CursorCommit, CursorInfo, CursorMove, PartitionInfo};

use super::get::MOVES_MAX;
use crate::Log;
use crate::partition::Partition;
use crate::partition::activity::Watcher;
use crate::schedule::Schedule;

/// Number of times per retention period that the last use of a polling group is recorded.
const USAGE_UPDATES: u64 = 4;

/// The job that expires the cursors of the partitions that this node leads.
pub struct CursorExpiryJob {
    log: Arc<Log>,
    clock: WallClock,
    schedule: Schedule,
    /// The groups that the previous round has found expired.
    unused: HashSet<(PartitionId, String)>,
}

impl CursorExpiryJob {
    pub fn new(log: Arc<Log>) -> Self {
        let schedule = Schedule::new(Watcher::CursorExpiry);
        CursorExpiryJob { clock: log.context().wall_clock(), log, schedule, unused: HashSet::new() }
    }
}

impl Job for CursorExpiryJob {
    fn pace(&self) -> Pace {
        Pace::every(self.log.context().check_interval(), 1)
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        let CursorExpiryJob { log, clock, schedule, unused } = self;
        Box::pin(async move {
            let retention_ms = log.context().config.group_unused_ms();
            clock.observe(now_ms(), Instant::now());
            let due = schedule.due(log, now_ms(), |partition, at_ms| has_work(log, partition, at_ms));
            // Expire nothing while the clock has recently jumped. Requiring two consecutive checks is not enough by itself,
            // because a wrong clock could last for both.
            let now_ms = clock.trusted(retention_ms).filter(|_| retention_ms > 0);
            let mut still_unused = HashSet::new();
            for partition in due {
                // Only the leader of the open segment moves cursors.
                if !partition.owns_cursors() {
                    continue;
                }
                partition.cursors().forget_unused(&log.context().metadata, partition.id);
                if let Some(now_ms) = now_ms {
                    expire(log, &partition, now_ms, unused, &mut still_unused).await?;
                }
            }
            *unused = still_unused;
            Ok(Outcome::Done)
        })
    }
}

/// Returns true if a check at that time may forget, refresh or delete a cursor.
fn has_work(log: &Log, partition: &Partition, at_ms: u64) -> bool {
    let cursors = partition.cursors();
    let retention_ms = log.context().config.group_unused_ms();
    log.context().metadata.view(|state| {
        state.partition_by_id(partition.id).is_some_and(|info| {
            let plan =
                || plan(&info.cursors, kept_from(log, info), |group| cursors.used_ms(group), at_ms, retention_ms);
            cursors.has_new(&info.cursors) || retention_ms > 0 && plan() != Plan::default()
        })
    })
}

/// Returns the offset from which the partition's cursors never expire.
fn kept_from(log: &Log, info: &PartitionInfo) -> Offset {
    if log.context().config.keeps_positions_in_log() { info.first_offset() } else { Offset(u64::MAX) }
}

/// The result of checking one partition's cursors.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    /// Cursors whose time of last use must be updated.
    used: Vec<CursorMove>,
    /// Cursors that have certainly been unused for longer than the retention.
    unused: Vec<CursorMove>,
}

/// Decides which cursors to refresh and which have expired. `used_ms` returns a group's last use as seen by this node,
/// or 0 if there was none.
fn plan(
    cursors: &BTreeMap<String, CursorInfo>,
    kept_from: Offset,
    used_ms: impl Fn(&str) -> u64,
    now_ms: u64,
    retention_ms: u64,
) -> Plan {
    let mut plan = Plan::default();
    let step_ms = retention_ms / USAGE_UPDATES;
    for (group, stored) in cursors {
        // The stored time may be missing, or come from a clock that was ahead.
        let is_known = stored.used_ms > 0 && stored.used_ms <= now_ms + step_ms;
        let used_ms = if is_known { used_ms(group).min(now_ms).max(stored.used_ms) } else { now_ms };
        let moved = |used_ms| CursorMove { group: group.clone(), cursor: CursorInfo { used_ms, ..*stored } };
        if !is_known || used_ms - stored.used_ms > step_ms {
            plan.used.push(moved(used_ms));
        } else if stored.offset < kept_from && now_ms.saturating_sub(used_ms) > retention_ms + step_ms {
            // The margin of `step_ms` covers a later use that a previous leader saw but did not record.
            plan.unused.push(moved(stored.used_ms));
        }
    }
    plan
}

/// Records recent uses, and deletes the groups that were found expired in two consecutive checks. Requiring two checks
/// keeps a brief clock error from deleting a cursor.
async fn expire(
    log: &Log,
    partition: &Partition,
    now_ms: u64,
    before: &HashSet<(PartitionId, String)>,
    still_unused: &mut HashSet<(PartitionId, String)>,
) -> Result<(), JobError> {
    let cursors = partition.cursors();
    let segment = partition.last_at();
    let plan = log.context().metadata.view(|state| {
        let info = state.partition_by_id(partition.id)?;
        Some(plan(
            &info.cursors,
            kept_from(log, info),
            |group| cursors.used_ms(group),
            now_ms,
            log.context().config.group_unused_ms(),
        ))
    });
    let Some(Plan { used, unused }) = plan else { return Ok(()) };

    let (expired, fresh): (Vec<CursorMove>, Vec<CursorMove>) =
        unused.into_iter().partition(|unused| before.contains(&(partition.id, unused.group.clone())));
    still_unused.extend(fresh.into_iter().map(|fresh| (partition.id, fresh.group)));

    let updates = used.chunks(MOVES_MAX).map(|used| {
        let commits = vec![CursorCommit { segment, moves: used.to_vec() }];
        Command::CommitCursors { commits }
    });
    let deletions = expired.chunks(MOVES_MAX).map(|groups| Command::DeleteGroups { segment, groups: groups.to_vec() });
    for command in updates.chain(deletions) {
        log.context().metadata.propose(command).await?;
    }

    if !expired.is_empty() {
        tracing::info!(partition = %partition.name, groups = expired.len(), "deleted expired cursors");
        cursors.forget_unused(&log.context().metadata, partition.id);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_000_000;

    fn plan_for(stored_ms: u64, known_here_ms: u64) -> (usize, usize) {
        let cursor = CursorInfo { offset: Offset(5), generation: 1, used_ms: stored_ms };
        let Plan { used, unused } = plan(&[("g".to_owned(), cursor)].into(), Offset(6), |_| known_here_ms, NOW, 1000);
        assert!(used.iter().all(|used| used.cursor.used_ms <= NOW && used.cursor.offset == Offset(5)));
        assert!(unused.iter().all(|unused| unused.cursor == cursor), "a deletion must name the stored cursor");
        (used.len(), unused.len())
    }

    #[test]
    fn a_group_expires_once_its_last_use_is_older_than_the_retention() {
        assert_eq!(plan_for(NOW - 1250, 0), (0, 0), "a later use may not have been recorded");
        assert_eq!(plan_for(NOW - 1251, 0), (0, 1));
        assert_eq!(plan_for(NOW - 1251, NOW - 1250), (0, 0), "used a moment later");
    }

    #[test]
    fn a_cursor_whose_record_is_kept_never_expires() {
        let cursors = [("g".to_owned(), CursorInfo { offset: Offset(5), generation: 1, used_ms: 1 })].into();
        let expired = |kept_from| plan(&cursors, Offset(kept_from), |_| 0, NOW, 1000).unused.len();
        assert_eq!([0, 5, 6].map(expired), [0, 0, 1]);
    }

    #[test]
    fn usage_is_recorded_a_few_times_per_retention_period() {
        assert_eq!(plan_for(NOW - 250, NOW), (0, 0));
        assert_eq!(plan_for(NOW - 251, NOW), (1, 0));
        assert_eq!(plan_for(0, 0), (1, 0), "no time is stored");
        assert_eq!(plan_for(NOW + 300, 0), (1, 0), "the stored time is in the future");
        assert_eq!(plan_for(NOW + 200, 0), (0, 0), "small clock skew is tolerated");
    }
}
