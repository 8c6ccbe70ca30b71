//! The leader's side of a replicated segment: tracks each follower's progress and advances the high watermark.
//!
//! ```text
//!              submitted                         progressed / on_acknowledged
//! store ──(a batch, not yet stored)────▶ LedSegment ◀──(follower acknowledgements)── senders
//!                                          │ committed_end(needed), while the lease is valid
//!                                          ▼
//!                                   Segment::commit ──▶ producer acknowledgements, consumers
//! ```
//! A *live* follower gets each batch as it is submitted. A follower that overflows its queue or reconnects catches up
//! from the segment file, and then becomes live again.

mod follower_progress;
mod lag;
mod stalls;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
#[cfg(feature = "sim")]
use walrus_common::sim::steps::Step;
use walrus_common::types::{NodeId, PartitionId, SegmentUid};
use walrus_metadata::state::{Replica, SegmentAt};
use walrus_raft::lease::Lease;
use walrus_store::{Demand, Observer, Segment, Submitted};

use self::follower_progress::{FollowerState, ReplicaProgress};
use super::messages::{Message, Open};
use super::queue::ReplicaQueue;
use super::quorum::committed_end;
use crate::partition::activity::{Activity, Watcher};

/// A follower that is at most this many bytes behind is expected to catch up shortly, and is not reported as lagging.
const SOON_BYTES: u64 = 32 << 20;
/// A follower counts as connected for this long after losing its connection, or while the first one is being made.
const RECONNECT_GRACE: Duration = Duration::from_secs(1);

/// The replication state of a segment that this node leads.
pub struct LedSegment {
    /// The segment and the epoch in which this node leads it.
    pub at: SegmentAt,
    /// The replica set, including this node.
    pub replicas: Vec<Replica>,
    /// Number of replicas that must store a record before it is committed.
    pub needed: usize,
    lease: Lease,
    activity: Activity,
    /// The followers' queues, in the order of `Progress::followers`.
    queues: Vec<Arc<ReplicaQueue>>,
    progress: Mutex<Progress>,
    /// See [`LedSegment::update_backlog`].
    is_backlogged: AtomicBool,
    backlog_ended: Notify,
}

/// The replicated segments that this node leads.
#[derive(Default)]
pub struct LedSegments {
    by_uid: Mutex<BTreeMap<SegmentUid, (Segment, Arc<LedSegment>)>>,
    queues: lag::Queues,
}

impl LedSegments {
    /// Adds a newly opened segment.
    pub fn insert(&self, segment: &Segment, leading: &Arc<LedSegment>) {
        self.by_uid.lock().insert(leading.at.uid, (segment.clone(), Arc::clone(leading)));
        self.queues.track(leading);
    }

    pub fn get(&self, uid: SegmentUid) -> Option<(Segment, Arc<LedSegment>)> {
        self.by_uid.lock().get(&uid).cloned()
    }

    /// Stops replicating a segment.
    pub fn remove(&self, uid: SegmentUid) {
        let removed = self.by_uid.lock().remove(&uid);
        if let Some((_, leading)) = removed {
            leading.untrack();
        }
    }

    /// Returns a partition's open segment, and the sealed ones whose followers are still catching up.
    pub(crate) fn of_partition(&self, partition_id: PartitionId) -> Vec<(Segment, Arc<LedSegment>)> {
        let uids = SegmentUid { partition_id, number: 0 }..=SegmentUid { partition_id, number: u64::MAX };
        self.by_uid.lock().range(uids).map(|(_, led)| led.clone()).collect()
    }

    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) fn all(&self) -> Vec<(Segment, Arc<LedSegment>)> {
        self.by_uid.lock().values().cloned().collect()
    }
}

#[derive(Debug)]
struct Progress {
    /// The leader's local end.
    stored_here: u64,
    /// Index after the last batch that was submitted.
    submitted: u64,
    followers: Vec<ReplicaProgress>,
    /// A commit is being held back because the lease had expired.
    held: bool,
    committed: u64,
    wait: Option<stalls::Wait>,
}

/// What to send next to a follower that is catching up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// Batches from the segment file, starting at this index.
    From(u64),
    /// Nothing, because the follower is live or unavailable.
    Nothing,
}

impl std::fmt::Debug for LedSegment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LedSegment").field("at", &self.at).field("progress", &self.progress).finish_non_exhaustive()
    }
}

impl LedSegment {
    /// Creates the state for a segment that is about to be opened. A record commits once `needed` replicas, counting
    /// the leader's, have stored it. `queues` holds one queue per follower.
    pub fn new(
        at: SegmentAt,
        replicas: Vec<Replica>,
        needed: usize,
        queues: Vec<Arc<ReplicaQueue>>,
        lease: Lease,
        activity: Activity,
    ) -> Self {
        let progress = Progress {
            stored_here: 0,
            submitted: 0,
            followers: queues.iter().map(|_| ReplicaProgress::new()).collect(),
            held: false,
            committed: 0,
            wait: None,
        };
        LedSegment {
            at,
            replicas,
            needed,
            lease,
            activity,
            queues,
            progress: Mutex::new(progress),
            is_backlogged: AtomicBool::new(false),
            backlog_ended: Notify::new(),
        }
    }

    /// Announces the segment to its followers. Must precede the first batch.
    pub fn announce(&self, segment: &Segment) {
        let mut progress = self.progress.lock();
        for (follower, queue) in progress.followers.iter_mut().zip(&self.queues) {
            // A new segment is empty on every node, so there is no need to ask for positions.
            if queue.push_message(&self.open_message(segment, Some(0))) {
                follower.start_live();
            }
        }
    }

    /// Asks a follower for its position, after a reconnect or a transient failure.
    pub(crate) fn reconnected(&self, segment: &Segment, node_id: NodeId) {
        let mut progress = self.progress.lock();
        if let Some(index) = self.index_of(node_id) {
            progress.followers[index].pause();
            self.may_lag(index, &mut progress.followers[index]);
            self.queues[index].push_message(&self.open_message(segment, None));
            self.update_backlog(&progress);
        }
    }

    fn open_message(&self, segment: &Segment, from: Option<u64>) -> Message {
        Message::Open(Open { spec: (*segment.spec()).into(), replicas: self.replicas.clone(), from })
    }

    /// Handles a follower's `Position`: resumes sending at `next`. `suspect_token` is nonzero if its replica is
    /// suspect.
    pub(crate) fn on_position(&self, node_id: NodeId, next: u64, suspect_token: u64) {
        let Some(index) = self.index_of(node_id) else { return };
        let mut progress = self.progress.lock();
        let submitted = progress.submitted;
        let follower = &mut progress.followers[index];

        follower.resume_at(next, submitted, suspect_token);
        self.may_lag(index, follower);
        if follower.state() == FollowerState::CatchingUp {
            self.queues[index].push_lagging(self.at.uid);
        }

        // A restarted follower does not know the high watermark, and an idle partition sends no batch to carry it.
        follower.commit_due = true;
        self.queues[index].push_commit(self.at);
        self.update_backlog(&progress);
    }

    /// Stops sending to a follower until it reports a position again.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) fn pause_follower(&self, node_id: NodeId) {
        if let Some(index) = self.index_of(node_id) {
            let mut progress = self.progress.lock();
            progress.followers[index].pause();
            self.may_lag(index, &mut progress.followers[index]);
            self.update_backlog(&progress);
        }
    }

    /// Stops sending to a follower whose replica has failed, for example in a write or fsync.
    pub(crate) fn on_replica_failed(&self, node_id: NodeId) {
        if let Some(index) = self.index_of(node_id) {
            let mut progress = self.progress.lock();
            progress.followers[index].fail();
            self.activity.notify(Watcher::FailedReplicas);
            self.may_lag(index, &mut progress.followers[index]);
            self.update_backlog(&progress);
        }
    }

    /// Returns the longest time for which any follower's replica has been failed.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) fn failed_for(&self) -> Option<Duration> {
        let progress = self.progress.lock();
        progress.followers.iter().filter_map(ReplicaProgress::failed_for).max()
    }

    /// Returns what to send next to a lagging follower, and makes it live if it has caught up.
    pub(crate) fn next_for(&self, node_id: NodeId) -> Next {
        let Some(index) = self.index_of(node_id) else { return Next::Nothing };
        let mut progress = self.progress.lock();
        let submitted = progress.submitted;
        progress.followers[index].go_live_if_caught_up(submitted);
        self.update_backlog(&progress);

        let follower = &progress.followers[index];
        match follower.state() {
            FollowerState::CatchingUp => Next::From(follower.next()),
            FollowerState::Live | FollowerState::Unavailable => Next::Nothing,
        }
    }

    /// Makes a follower catch up from record `from` on, because the queued batch that starts there was not sent.
    pub(crate) fn rewind(&self, node_id: NodeId, from: u64) {
        let Some(index) = self.index_of(node_id) else { return };
        let mut progress = self.progress.lock();
        if progress.followers[index].rewind(from) {
            self.update_backlog(&progress);
            self.queues[index].push_lagging(self.at.uid);
        }
    }

    /// Records that the records `from..to` were sent from the file. Returns true if the follower is still behind.
    pub(crate) fn record_catch_up(&self, node_id: NodeId, from: u64, to: u64) -> bool {
        let Some(index) = self.index_of(node_id) else { return false };
        let mut progress = self.progress.lock();
        let submitted = progress.submitted;
        progress.followers[index].record_catch_up(from..to, submitted);
        self.update_backlog(&progress);

        progress.followers[index].state() == FollowerState::CatchingUp
    }

    /// Handles a follower's acknowledgement of all records below `stored`. If that clears its suspect state, returns
    /// the length and token to send back.
    pub(crate) fn on_acknowledged(&self, segment: &Segment, node_id: NodeId, stored: u64) -> Option<(u64, u64)> {
        let index = self.index_of(node_id)?;
        let mut progress = self.progress.lock();
        let clears = progress.followers[index].acknowledge(stored);
        #[cfg(feature = "sim")]
        if clears.is_some() {
            segment.trace_step(Step::Whole { copy: node_id });
        }

        self.advance_high_watermark(&mut progress, segment);
        clears
    }

    /// Handles a follower's `HasConsumers`, which holds until the segment is sealed.
    pub(crate) fn on_has_consumers(&self, segment: &Segment, node_id: NodeId) {
        let Some(index) = self.index_of(node_id) else { return };
        self.progress.lock().followers[index].has_consumers = true;
        self.queues[index].push_message(&Message::Commit { at: self.at, committed: segment.committed() });
    }

    /// Returns true if any follower has reported consumers.
    #[cfg(feature = "testing")]
    pub fn has_consumers_at_a_follower(&self) -> bool {
        self.progress.lock().followers.iter().any(|follower| follower.has_consumers)
    }

    /// Returns true if the follower must be sent the high watermark, and clears that flag.
    pub(crate) fn take_commit_due(&self, node_id: NodeId) -> bool {
        let Some(index) = self.index_of(node_id) else { return false };
        std::mem::take(&mut self.progress.lock().followers[index].commit_due)
    }

    /// Retries a commit that an expired lease held back.
    pub(crate) fn lease_renewed(&self, segment: &Segment) {
        let mut progress = self.progress.lock();
        if progress.held {
            self.advance_high_watermark(&mut progress, segment);
        }
    }

    /// Returns the longest time for which any follower has been disconnected.
    pub(crate) fn disconnected_for(&self) -> Option<Duration> {
        self.queues.iter().filter_map(|queue| queue.disconnected_for()).max()
    }

    /// Returns the number of replicas whose nodes are connected, including this one.
    pub(crate) fn connected_replicas(&self) -> u32 {
        1 + self.queues.iter().filter(|queue| queue.disconnected_for() < Some(RECONNECT_GRACE)).count() as u32
    }

    /// Sends all queued batches without the batching delay, because the segment is closing.
    pub(crate) fn hurry(&self) {
        self.queues.iter().for_each(|queue| queue.hurry());
    }

    /// Returns a bit mask of the followers that should get the next batch at once: the least lagging ones that complete
    /// a quorum, and those with consumers. The others get it after a short batching delay.
    fn awaited(&self, progress: &Progress) -> u64 {
        let count = progress.followers.len();
        // Break ties by partition id, so that different partitions prefer different followers and the load is spread.
        let first = self.at.uid.partition_id.spread_over(count);

        let rank = |index: usize| {
            let follower = &progress.followers[index];
            (
                follower.state() != FollowerState::Live,
                progress.submitted.saturating_sub(follower.stored()),
                (index + count - first) % count,
            )
        };

        let is_awaited = |index: usize| {
            let before = (0..count).filter(|other| rank(*other) < rank(index)).count();
            before + 1 < self.needed || progress.followers[index].has_consumers
        };
        (0..count).filter(|index| is_awaited(*index)).fold(0, |awaited, index| awaited | 1 << index)
    }

    /// Returns the followers that lack records below `count` and are not about to catch up.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) fn short_of(&self, segment: &Segment, count: u64) -> Vec<NodeId> {
        let record_bytes = (segment.size_bytes() / count.max(1)).max(1);
        let is_short = |follower: &ReplicaProgress| match follower.state() {
            FollowerState::Live => false,
            FollowerState::CatchingUp => follower.stored() + SOON_BYTES / record_bytes < count,
            FollowerState::Unavailable => follower.stored() < count,
        };
        let progress = self.progress.lock();
        let followers = progress.followers.iter().zip(&self.queues);
        followers.filter(|(follower, _)| is_short(follower)).map(|(_, queue)| queue.node_id()).collect()
    }

    /// Returns true if any follower lacks records below `count`.
    pub fn lacking(&self, count: u64) -> bool {
        self.progress.lock().followers.iter().any(|follower| follower.stored() < count)
    }

    fn index_of(&self, node_id: NodeId) -> Option<usize> {
        self.queues.iter().position(|queue| queue.node_id() == node_id)
    }

    /// Advances the high watermark to what a quorum has stored. The lease is checked here, after the write and before
    /// the acknowledgement.
    fn advance_high_watermark(&self, progress: &mut Progress, segment: &Segment) {
        let followers = progress.followers.iter().map(ReplicaProgress::stored);
        let high_watermark = committed_end(followers.chain([progress.stored_here]), self.needed);
        if high_watermark <= segment.committed() {
            return;
        }

        progress.held = !self.lease.is_valid();
        if progress.held {
            return;
        }

        // Closed segments are exempt. There, a shorter batch from another replica may replace a failed write, which
        // lowers `submitted` below what the followers have already acknowledged.
        debug_assert!(
            high_watermark <= progress.submitted || !segment.is_open(),
            "invariant 2: a quorum of segment {} acknowledged unsubmitted records",
            self.at.uid
        );
        segment.commit(high_watermark);
        progress.committed = high_watermark;
        self.update_backlog(progress);
        #[cfg(feature = "sim")]
        segment.trace_step(Step::Ack { to: high_watermark });

        for (follower, queue) in progress.followers.iter_mut().zip(&self.queues) {
            if follower.has_consumers && follower.state() == FollowerState::Live {
                // The queue does not limit messages, but these cannot pile up: each one results from a batch that was
                // queued, and once the queue is too full for a batch, the follower stops being live and gets no more of
                // them.
                queue.push_message(&Message::Commit { at: self.at, committed: high_watermark });
            } else if follower.state() != FollowerState::Unavailable
                && !std::mem::replace(&mut follower.commit_due, true)
            {
                queue.push_commit(self.at);
            }
        }
    }
}

impl Observer for LedSegment {
    fn demand(&self) -> Demand {
        if self.queues.iter().all(|queue| queue.can_send_files()) { Demand::BufferedOrLent } else { Demand::Buffered }
    }

    fn is_backlogged(&self) -> bool {
        self.is_backlogged.load(Ordering::Acquire)
    }

    fn submitted(&self, segment: &Segment, batch: &Submitted) {
        let records = batch.indices();
        let mut progress = self.progress.lock();
        // A batch normally starts exactly at `submitted`. It starts earlier if it was copied from another replica to
        // replace a local write that failed.
        assert!(records.start <= progress.submitted, "invariant 1: gap in the batches of segment {}", self.at.uid);
        progress.submitted = records.end;
        #[cfg(feature = "sim")]
        segment.trace_step(Step::Send { from: records.start, to: records.end });

        let awaited = self.awaited(&progress);
        for (index, (follower, queue)) in progress.followers.iter_mut().zip(&self.queues).enumerate() {
            self.may_lag(index, follower);
            if follower.state() != FollowerState::Live {
                continue;
            }
            let is_awaited = awaited & 1 << index != 0;
            if follower.next() == records.start && queue.push_batch(segment, self.at, batch, is_awaited) {
                follower.record_live_batch(records.end);
            } else {
                follower.fall_behind();
                queue.push_lagging(self.at.uid);
            }
        }

        self.update_backlog(&progress);
        drop(progress);
        self.queues.iter().for_each(|queue| queue.send_due());
    }

    fn progressed(&self, segment: &Segment) {
        // Read the local end before the fence epoch. In the other order, a recovery could fence the segment and write
        // records in between, and this deposed leader would count them towards a commit. See also
        // `Reports::progressed`.
        let stored = segment.local_end();
        let fence_epoch = segment.fence_epoch();

        // The store also calls this when the segment fails, which a background fsync can cause long after the last
        // append. The watchdog skips idle partitions, so it must be notified in order to find the failure.
        self.activity.notify(Watcher::Commits);

        let mut progress = self.progress.lock();
        assert!(stored <= progress.submitted, "invariant 1: segment {} stored an unsubmitted batch", self.at.uid);
        if fence_epoch <= self.at.epoch {
            // Another thread may already have reported a later end.
            progress.stored_here = progress.stored_here.max(stored);
            self.advance_high_watermark(&mut progress, segment);
        }

        for (follower, queue) in progress.followers.iter().zip(&self.queues) {
            if follower.state() == FollowerState::CatchingUp {
                // The file has grown, so catch-up can continue.
                queue.wake();
            }
        }
    }
}

#[cfg(all(test, not(feature = "sim")))]
#[allow(clippy::unwrap_used)]
mod tests;
