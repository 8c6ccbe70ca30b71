//! Tells a segment that is stalled from one that only waits for a full link or a busy disk (decision 058).
//!
//! Records that wait are *making progress* while the replicas that could commit them get work done, for any segment. A
//! follower's stream serves all segments in turn, so each one's wait ends as long as the stream moves.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::collections::SortCold;
use walrus_common::types::NodeId;
use walrus_store::Segment;

use super::follower_progress::FollowerState;
use super::{LedSegment, Progress};
use crate::replication::queue::ReplicaQueue;

/// A follower's work on other segments counts only for this long after it was sent all records of this one. That is far
/// more than the buffers on the way take. Without a limit, one hanging file would go unnoticed on a busy disk.
const SENT_TIMEOUT: Duration = Duration::from_secs(30);

/// A high watermark above which records wait.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wait {
    committed: u64,
    since: Instant,
    /// When some of the records were last found waiting to be sent.
    queued_at: Instant,
}

impl LedSegment {
    /// Returns how long uncommitted records have waited without the high watermark advancing, or `None` if there are
    /// none. The time counts from the first call that saw the current high watermark.
    ///
    /// Records that are appended but not yet submitted count as waiting too. A stalled local disk can block further
    /// submissions, so the stall would otherwise go unnoticed.
    pub(crate) fn waiting(&self, segment: &Segment) -> Option<Duration> {
        let assigned = segment.next_index();
        let committed = segment.committed();
        let mut progress = self.progress.lock();
        if assigned <= committed {
            progress.wait = None;
            return None;
        }

        let now = Instant::now();
        progress.wait.take_if(|wait| wait.committed != committed);
        Some(now - progress.wait.get_or_insert(Wait { committed, since: now, queued_at: now }).since)
    }

    /// Returns the part of [`LedSegment::waiting`] in which no quorum has made progress. `disk_at` is when the local disk
    /// last made any. That of the `failed` nodes does not count.
    pub(crate) fn stalled(&self, segment: &Segment, disk_at: Instant, failed: &BTreeSet<NodeId>) -> Option<Duration> {
        self.waiting(segment)?;
        let progress = &mut *self.progress.lock();
        let wait = progress.wait.as_mut()?;
        let now = Instant::now();
        let followers = progress.followers.iter().zip(&self.queues);

        let is_working = |queue: &ReplicaQueue| queue.progressed_at().is_some_and(|at| at + SENT_TIMEOUT > now);
        let is_queued = followers.clone().any(|(follower, queue)| {
            // A dead follower is catching up for good.
            let is_behind = follower.state() == FollowerState::CatchingUp && is_working(queue);
            is_behind || queue.has_unsent(self.at.uid)
        });
        if is_queued {
            wait.queued_at = now;
        }
        if now - wait.queued_at >= SENT_TIMEOUT {
            return Some(now - wait.since);
        }
        if progress.submitted <= wait.committed {
            return Some(now - wait.since.max(disk_at));
        }

        let mut times = vec![if progress.stored_here > wait.committed { now } else { disk_at }];
        for (follower, queue) in followers {
            if follower.stored() > wait.committed {
                times.push(now);
            } else if follower.state() != FollowerState::Unavailable && !failed.contains(&queue.node_id()) {
                times.extend(queue.progressed_at());
            }
        }

        times.sort_cold();
        let quorum_at = times.iter().rev().nth(self.needed - 1).copied();
        Some(now.saturating_duration_since(quorum_at.unwrap_or(wait.since).max(wait.since)))
    }

    /// Waits until [`Segment::is_backlogged`] may have become false.
    pub(crate) async fn wait_for_followers(&self, segment: &Segment) {
        // Register before the check. Otherwise the backlog could end in between, and the notification would be lost.
        let ended = self.backlog_ended.notified();
        if segment.is_backlogged() {
            ended.await;
        }
    }

    /// Decides whether appends must wait. Call it after any change of a follower's state or of the high watermark.
    ///
    /// They wait while the queues are so full that a quorum needs a follower that is catching up. Further records could
    /// not be committed any sooner, and would only lengthen the backlog that a rollover or a recovery has to copy. The
    /// segment must also have uncommitted records, because only those make the watchdog end a wait for a dead follower.
    pub(super) fn update_backlog(&self, progress: &Progress) {
        let count = |state| progress.followers.iter().filter(|follower| follower.state() == state).count();
        let is_backlogged = 1 + count(FollowerState::Live) < self.needed
            && count(FollowerState::CatchingUp) > 0
            && progress.committed < progress.submitted;

        // The caller holds the lock of `progress`, so no other thread changes the flag in between.
        if self.is_backlogged.load(Ordering::Acquire) != is_backlogged {
            self.is_backlogged.store(is_backlogged, Ordering::Release);
            self.backlog_ended.notify_waiters();
        }
    }
}
