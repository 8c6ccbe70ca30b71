//! Finds the followers that lag in open segments, without visiting the idle segments.
//!
//! **Invariant:** a follower that is unavailable or lacks a submitted record is listed in its queue's `may_lag`. Every
//! change that can cause this calls [`LedSegment::may_lag`]. Only a report or the periodic check removes a follower
//! that has caught up, so a busy segment locks the list about once per second, not once per batch.
//!
//! Lock order: a segment's progress, then the list.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_client::protocol::metrics::PeerLink;
use walrus_common::collections::SmallMap;
use walrus_common::platform::net;
use walrus_common::types::{NodeId, SegmentUid};
use walrus_peer::backoff::Backoff;
use walrus_store::Segment;

use super::follower_progress::{FollowerState, ReplicaProgress};
use super::{LedSegment, LedSegments, SOON_BYTES};
use crate::replication::queue::ReplicaQueue;

/// A follower is late if it has not caught up for this long, like Kafka's `replica.lag.time.max.ms`.
pub(super) const LATE_AFTER: Duration = Duration::from_secs(30);

/// Measures how long a follower has been behind.
///
/// Under constant load, a healthy follower may never hold all records. As in Kafka, it therefore counts as caught up as
/// of time T once it holds all records that the leader had at T.
#[derive(Debug, Clone, Copy)]
pub(super) struct Behind {
    caught_up_at: Instant,
    /// The leader's end at a time after `caught_up_at`, and that time. Once the follower reaches this end, that time
    /// becomes the new `caught_up_at`.
    target: (u64, Instant),
}

/// Whether a segment is in the `may_lag` list of one follower's queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tracking {
    /// The segment is not in [`LedSegments`] and must not be listed, because nothing would remove it from the list
    /// again.
    Off,
    Listed,
    CaughtUp,
}

/// The queues of all nodes that have followed this one.
#[derive(Default)]
pub(super) struct Queues(Mutex<SmallMap<NodeId, Arc<ReplicaQueue>>>);

impl Queues {
    pub(super) fn track(&self, leading: &LedSegment) {
        for queue in &leading.queues {
            self.0.lock().insert(queue.node_id(), Arc::clone(queue));
        }
        for (follower, queue) in leading.progress.lock().followers.iter_mut().zip(&leading.queues) {
            follower.tracking = Tracking::Listed;
            queue.may_lag.lock().insert(leading.at.uid);
        }
    }
}

impl LedSegments {
    /// Returns how many bytes have been sent to all followers since this node started.
    pub(crate) fn sent_bytes(&self) -> u64 {
        self.queues.0.lock().values().map(|queue| queue.sent_bytes()).sum()
    }

    /// Determines which followers are late. Call it about once per second.
    ///
    /// A node that is late in one segment counts as late in all, because they share its network link and its disk. If
    /// lateness were tracked per segment, every rollover would reset it, and a follower that is always behind might
    /// never be reported.
    pub(crate) fn find_late_followers(&self, now: Instant, backoff: &Backoff) {
        let queues = self.queues.0.lock().clone();
        for (node_id, queue) in queues.into_iter().filter(|(_, queue)| queue.disconnected_for().is_none()) {
            let listed = queue.may_lag.lock().clone();
            let segments = listed.into_iter().filter_map(|uid| self.get(uid));
            let behind = segments.filter(|(_, leading)| !leading.unlist_if_caught_up(node_id));
            let longest = behind.map(|(_, leading)| leading.time_behind(node_id, now)).max();
            queue.is_late.store(longest >= Some(backoff.scale(LATE_AFTER)), Ordering::Relaxed);
        }
    }

    /// Returns the state of the replication streams that are connected.
    pub fn links(&self) -> Vec<PeerLink> {
        let link = |(node_id, queue): (NodeId, Arc<ReplicaQueue>)| {
            let (stream, unsent_bytes) = queue.unsent()?;
            let socket = net::send_state(stream.socket());
            Some(PeerLink {
                node_id,
                round_trip_us: socket.map(|socket| socket.round_trip.as_micros() as u64),
                queued_bytes: unsent_bytes as u64 + socket.map_or(0, |socket| socket.unacknowledged_bytes),
            })
        };
        let queues = self.queues.0.lock().clone();
        queues.into_iter().filter_map(link).collect()
    }

    /// Returns the disconnected followers, which lag in all their segments, and where each of the others lags.
    pub(crate) fn lagging(&self) -> (BTreeSet<NodeId>, BTreeSet<(NodeId, SegmentUid)>) {
        let mut disconnected = BTreeSet::new();
        let mut lagging = BTreeSet::new();
        let queues = self.queues.0.lock().clone();
        for (node_id, queue) in queues {
            if queue.disconnected_for().is_some() {
                disconnected.insert(node_id);
                continue;
            }
            let listed = queue.may_lag.lock().clone();
            for (segment, leading) in listed.into_iter().filter_map(|uid| self.get(uid)) {
                if !leading.unlist_if_caught_up(node_id) && leading.lagging(&segment).contains(&node_id) {
                    lagging.insert((node_id, leading.at.uid));
                }
            }
        }
        // Only the simulation compares the result with a full scan. With real threads, a follower could advance between
        // the two, and the results would differ without a bug.
        #[cfg(feature = "sim")]
        for (segment, leading) in self.all() {
            let followers = leading.queues.iter().map(|queue| queue.node_id());
            let found = followers.filter(|id| disconnected.contains(id) || lagging.contains(&(*id, leading.at.uid)));
            assert!(found.eq(leading.lagging(&segment)), "the lagging followers differ from a full scan: {leading:?}");
        }
        (disconnected, lagging)
    }
}

impl LedSegment {
    /// Returns the followers that are disconnected, lack records from before they last connected, are far behind, or
    /// are late and lack any record.
    pub(crate) fn lagging(&self, segment: &Segment) -> Vec<NodeId> {
        let record_bytes = (segment.size_bytes() / segment.local_end().max(1)).max(1);
        let progress = self.progress.lock();
        let lags = |(follower, queue): &(&ReplicaProgress, &Arc<ReplicaQueue>)| {
            let tolerated = if queue.is_late.load(Ordering::Relaxed) { 0 } else { SOON_BYTES / record_bytes };
            follower.lacks(progress.submitted.saturating_sub(tolerated)) || queue.disconnected_for().is_some()
        };
        progress.followers.iter().zip(&self.queues).filter(lags).map(|(_, queue)| queue.node_id()).collect()
    }

    /// Returns the time since the follower was last caught up. Progress is sampled only when this method is called, so
    /// the time counts from the first call at the earliest.
    fn time_behind(&self, node_id: NodeId, now: Instant) -> Duration {
        let index = self.index_of(node_id).expect("a segment is listed only in the queues of its followers");
        let progress = &mut *self.progress.lock();
        let follower = &mut progress.followers[index];
        let target = (progress.submitted, now);

        follower.behind = match follower.behind {
            // The leader sends no batches to this replica, so its delay says nothing about the node's speed and must
            // not make the node late in other segments. The replica is reported as lagging in any case.
            _ if follower.state() == FollowerState::Unavailable => None,
            Some(Behind { target: (end, at), .. }) if follower.stored() >= end => {
                Some(Behind { caught_up_at: at, target })
            }
            behind => behind.or(Some(Behind { caught_up_at: now, target })),
        };
        follower.behind.map_or(Duration::ZERO, |behind| now - behind.caught_up_at)
    }

    /// Adds this segment to the `may_lag` list of the follower at `index`, so that the next report checks it.
    pub(super) fn may_lag(&self, index: usize, follower: &mut ReplicaProgress) {
        if follower.tracking == Tracking::CaughtUp {
            follower.tracking = Tracking::Listed;
            self.queues[index].may_lag.lock().insert(self.at.uid);
        }
    }

    pub(super) fn untrack(&self) {
        for (follower, queue) in self.progress.lock().followers.iter_mut().zip(&self.queues) {
            follower.tracking = Tracking::Off;
            queue.may_lag.lock().remove(&self.at.uid);
        }
    }

    /// Returns true if the follower is no longer listed.
    fn unlist_if_caught_up(&self, node_id: NodeId) -> bool {
        let index = self.index_of(node_id).expect("a segment is listed only in the queues of its followers");
        let progress = &mut *self.progress.lock();
        let follower = &mut progress.followers[index];
        if follower.tracking == Tracking::Listed && !follower.lacks(progress.submitted) {
            follower.tracking = Tracking::CaughtUp;
            follower.behind = None;
            self.queues[index].may_lag.lock().remove(&self.at.uid);
        }
        follower.tracking != Tracking::Listed
    }
}
