//! Wakes only as many waiting fetches of a share partition as are likely to get records.
//!
//! The node estimates how many records are available, from the coordinator's replies and from the appends since the
//! last one. The fetches wait in a queue, and each one that is woken subtracts its maximum from the estimate. If the
//! estimate is too high, a fetch sends a step that locks nothing and needs no write. If it is too low, for example
//! after a release on another node, the records wait until the next poll.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, Notify};
use tokio::time::{Instant, sleep_until};
use walrus_common::types::Offset;
use walrus_coordinators::groups::share::PartitionReply;
use walrus_partitions::partition::{Partition, Route};
use walrus_partitions::read::PartitionVersion;

/// How often the first waiting fetch asks the coordinator while nothing changes on this node.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The poll interval for a partition that another node leads. It is shorter, because this node may not see the appends.
const REMOTE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What this node knew before a step.
#[derive(Clone, Copy)]
pub(super) struct Observed {
    pub(super) route: Route,
    end: Offset,
    raises: u64,
}

struct Estimate {
    /// Number of records below `end` that no fetch has been woken for.
    records: u64,
    end: Offset,
    /// Counts the replies that have reported available records.
    raises: u64,
    next_poll: Instant,
}

impl Estimate {
    fn record(&mut self, before: Observed, reply: &PartitionReply, now: Instant) {
        // Replies can overtake each other. If another reply has reported available records since this step was sent,
        // this one may be older, so it must not lower the estimate. Otherwise released records would wait for the next
        // poll.
        let kept = if before.raises == self.raises { 0 } else { self.records };
        self.records = reply.available.max(kept);
        self.raises += u64::from(reply.available > 0);
        self.end = before.end;
        let interval = if matches!(before.route, Route::Node(_)) { REMOTE_POLL_INTERVAL } else { POLL_INTERVAL };
        self.next_poll = now + reply.next_timeout.map_or(interval, |timeout| timeout.min(interval));
    }

    /// Succeeds if the caller should send a step, because records are expected or a poll is due, and subtracts
    /// `max_records` from the estimate. Otherwise returns the time of the next poll.
    fn claim(&mut self, end: Offset, max_records: u64, now: Instant) -> Result<(), Instant> {
        self.records += end.since(self.end);
        self.end = end;
        if self.records == 0 && now < self.next_poll {
            return Err(self.next_poll);
        }
        self.records = self.records.saturating_sub(max_records);
        self.next_poll = now + POLL_INTERVAL;
        Ok(())
    }
}

/// The waiting fetches of one share partition on this node.
pub(super) struct Waiters {
    pub(super) partition: Arc<Partition>,
    estimate: Mutex<Estimate>,
    /// Held by the fetch at the head of the queue. Tokio's mutex is fair, so the others follow in order.
    first: AsyncMutex<()>,
    changed: Notify,
}

impl Waiters {
    pub(super) fn new(partition: Arc<Partition>) -> Self {
        let end = partition.offsets().high_watermark;
        let estimate = Mutex::new(Estimate { records: 0, end, raises: 0, next_poll: Instant::now() });
        Waiters { partition, estimate, first: AsyncMutex::default(), changed: Notify::new() }
    }

    /// Records the partition's state before a step. Call it before reading the step's bounds. Otherwise an append
    /// between the two would be counted as seen although the step did not cover it, and would wake no fetch.
    pub(super) fn observe(&self) -> Observed {
        let end = self.partition.offsets().high_watermark;
        Observed { route: self.partition.route(), end, raises: self.estimate.lock().raises }
    }

    pub(super) fn record(&self, before: Observed, reply: &PartitionReply) {
        self.estimate.lock().record(before, reply, Instant::now());
        self.changed.notify_one();
    }

    /// Waits until the caller should send another step, or the partition's route is no longer `route`.
    pub(super) async fn wait(&self, route: Route, max_records: u64) {
        tokio::select! {
            biased;
            _ = self.partition.wait_for_route(|current| current != route) => {}
            () = self.claim(max_records) => {}
        }
    }

    async fn claim(&self, max_records: u64) {
        let _first = self.first.lock().await;
        loop {
            let version = PartitionVersion::of(&self.partition);
            let end = self.partition.offsets().high_watermark;
            let Err(next_poll) = self.estimate.lock().claim(end, max_records, Instant::now()) else { return };
            tokio::select! {
                biased;
                () = version.outdated() => {}
                () = self.changed.notified() => {}
                () = sleep_until(next_poll) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::NodeId;

    use super::*;

    const BEFORE: Observed = Observed { route: Route::Here, end: Offset(10), raises: 0 };

    fn after(replies: &[(Observed, u64, Option<Duration>)], now: Instant) -> Estimate {
        let mut estimate = Estimate { records: 99, end: Offset(0), raises: 0, next_poll: now };
        for &(before, available, next_timeout) in replies {
            estimate.record(before, &PartitionReply { available, next_timeout, ..Default::default() }, now);
        }
        estimate
    }

    /// Returns how many of many fetches for two records each are woken.
    fn woken(estimate: &mut Estimate, end: u64, now: Instant) -> usize {
        (0..100).filter(|_| estimate.claim(Offset(end), 2, now).is_ok()).count()
    }

    #[test]
    fn fetches_are_woken_for_available_and_appended_records_and_one_polls() {
        let now = Instant::now();
        let mut estimate = after(&[(BEFORE, 3, None)], now);
        assert_eq!([10, 10, 15, 15].map(|end| woken(&mut estimate, end, now)), [2, 0, 3, 0]);
        assert_eq!(woken(&mut estimate, 15, now + POLL_INTERVAL), 1);
    }

    #[test]
    fn only_a_step_that_began_after_a_release_can_hide_it() {
        let now = Instant::now();
        for (raises, expected) in [(0, 1), (1, 0)] {
            let mut estimate = after(&[(BEFORE, 1, None), (Observed { raises, ..BEFORE }, 0, None)], now);
            assert_eq!(woken(&mut estimate, 10, now), expected);
        }
    }

    #[test]
    fn the_next_poll_is_sooner_for_a_timeout_or_another_leader() {
        let now = Instant::now();
        let remote = Observed { route: Route::Node(NodeId(2)), ..BEFORE };
        let delay = |(before, ms)| after(&[(before, 0, Some(Duration::from_millis(ms)))], now).next_poll - now;
        assert_eq!([(BEFORE, 9000), (BEFORE, 70), (remote, 70)].map(|it| delay(it).as_millis()), [500, 70, 50]);
    }
}
