//! Decides which partitions a periodic task must visit. Retention, compaction, offloading and cursor expiry each have a
//! schedule.
//!
//! A partition that this node leads is *awake*, and is checked in every round, until the task has no work for it. It
//! then sleeps until its metadata changes, it [is used](super::partition::activity), or its deadline comes.
//!
//! Tasks do not compute their own deadlines, because that would duplicate each of their rules. Instead, the schedule
//! asks the task whether it would have work at the time of the next hourly wake-up, and halves the distance to that
//! time until the answer is no. That time is the deadline.
//!
//! **Invariant:** the task has no work for a sleeping partition. The simulation checks that in every round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use walrus_common::types::PartitionId;
use walrus_metadata::state::PartitionsVersion;

use super::Log;
use super::partition::Partition;
use super::partition::activity::Watcher;

/// All partitions wake up at this interval, so a missed event delays a partition's work by at most this long. Deadlines
/// after the next such wake-up need not be stored.
const SWEEP_INTERVAL_MS: u64 = 3_600_000;

/// The partitions that one task has to visit. Times are in milliseconds since the Unix epoch.
pub struct Schedule {
    watcher: Watcher,
    seen: PartitionsVersion,
    /// The awake partitions, each with the metadata index that the reconciler must reach before the partition may
    /// sleep. Until then, the `Partition` may still have its old settings. The task could find no work under those, and
    /// no further event would wake the partition once the new ones are applied.
    awake: BTreeMap<PartitionId, u64>,
    deadlines: BTreeMap<PartitionId, u64>,
    by_deadline: BTreeSet<(u64, PartitionId)>,
    last_round_ms: u64,
    next_sweep_ms: u64,
}

impl Schedule {
    /// Creates the schedule of a task, which must be the only one that uses `watcher`.
    pub fn new(watcher: Watcher) -> Self {
        Schedule {
            watcher,
            seen: PartitionsVersion::default(),
            awake: BTreeMap::new(),
            deadlines: BTreeMap::new(),
            by_deadline: BTreeSet::new(),
            last_round_ms: 0,
            next_sweep_ms: 0,
        }
    }

    /// Wakes all partitions in the next round, because a condition that the schedule does not follow has changed.
    pub(crate) fn wake_all(&mut self) {
        self.seen = PartitionsVersion::default();
    }

    /// Starts a round, and returns the partitions for which the task may have work.
    ///
    /// `has_work` returns whether the task would act on an unchanged partition at the given time. If that is false for
    /// two times, it must be false between them.
    pub fn due(&mut self, log: &Log, now_ms: u64, has_work: impl Fn(&Partition, u64) -> bool) -> Vec<Arc<Partition>> {
        // Wake all partitions if the periodic wake-up is due, or if the clock was set back. The deadlines only show
        // that there is no work from the last round on, and say nothing about earlier times.
        if !(self.last_round_ms..self.next_sweep_ms).contains(&now_ms) {
            self.next_sweep_ms = now_ms + SWEEP_INTERVAL_MS;
            self.wake_all();
        }
        self.last_round_ms = now_ms;
        let active = log.partitions.activities().take(self.watcher);
        self.wake(log, &active, now_ms);
        let reconciled = *log.applied_here.borrow();
        let mut due = Vec::new();
        for (id, index) in std::mem::take(&mut self.awake) {
            let partition = log.partitions.by_id(id);
            let may_sleep = index <= reconciled && active.binary_search(&id).is_err();
            let quiet = partition.as_ref().filter(|partition| may_sleep && is_at_rest(partition));
            match quiet.and_then(|partition| self.idle_until(log, now_ms, |at_ms| has_work(partition, at_ms))) {
                Some(deadline_ms) if deadline_ms < self.next_sweep_ms => {
                    self.deadlines.insert(id, deadline_ms);
                    self.by_deadline.insert((deadline_ms, id));
                }
                Some(_) => {}
                None => {
                    self.awake.insert(id, index);
                    due.extend(partition);
                }
            }
        }
        // Only the simulation checks the invariant. With real threads, an append during the check could give a sleeping
        // partition work, and fail the assertion without a bug.
        if cfg!(feature = "sim") {
            for partition in log.partitions.all().iter().filter(|partition| !self.awake.contains_key(&partition.id)) {
                let is_missed = log.leader_offsets(partition).is_some() && has_work(partition, now_ms);
                assert!(!is_missed, "{:?} has work for the sleeping partition {}", self.watcher, partition.name);
            }
        }
        due
    }

    /// Wakes the partitions that are active, have changed or have reached their deadline, and forgets those that this
    /// node no longer leads.
    fn wake(&mut self, log: &Log, active: &[PartitionId], now_ms: u64) {
        let applied = log.context.metadata.applied();
        log.context.metadata.view(|state| {
            // The index is published under the lock of the state, so it belongs to this state.
            let index = *applied.borrow();
            let changed = state.partitions.changed_since(&mut self.seen, self.awake.keys());
            let expired = self.by_deadline.iter().take_while(|(deadline_ms, _)| *deadline_ms <= now_ms);
            let unchanged: Vec<_> = expired.map(|(_, id)| id).chain(active).map(|id| (*id, 0)).collect();
            for (id, index) in changed.into_iter().map(|id| (id, index)).chain(unchanged) {
                if let Some(deadline_ms) = self.deadlines.remove(&id) {
                    self.by_deadline.remove(&(deadline_ms, id));
                }
                if state.partition_by_id(id).is_some_and(|info| info.last().leader == log.context.config.node_id) {
                    let awaited = self.awake.entry(id).or_default();
                    *awaited = index.max(*awaited);
                } else {
                    self.awake.remove(&id);
                }
            }
        });
    }

    /// Returns a time up to which there is no work, or `None` if there is some now or within about a round.
    fn idle_until(&self, log: &Log, now_ms: u64, has_work: impl Fn(u64) -> bool) -> Option<u64> {
        if has_work(now_ms) {
            return None;
        }
        let halve = |span_ms: &u64| Some(span_ms / 2).filter(|half| *half > log.context.config.monitor_check_ms);
        let spans = std::iter::successors(Some(self.next_sweep_ms - now_ms), halve);
        spans.map(|span_ms| now_ms + span_ms).find(|at_ms| !has_work(*at_ms))
    }
}

/// Returns true if this node leads the partition, and has stored and committed all its records. Until then, its size
/// and its high watermark can change without a further append.
fn is_at_rest(partition: &Partition) -> bool {
    partition.led_segment().is_some_and(|open| open.next_index() <= open.readable_end())
}
