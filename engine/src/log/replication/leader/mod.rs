//! The leader's side of one replicated segment: who has stored how much, and what is committed.
//!
//! ```text
//!              submitted                      progressed / stored
//! store ──(a batch, before its write)──▶ Leading ◀──(acknowledgements of each copy)── streams
//!                                          │ committed_tail(needed), while the lease runs
//!                                          ▼
//!                                   Segment::commit ──▶ acks, readers
//! ```
//! A copy is fed *live* (each batch as it is submitted) while it keeps up; if it falls behind its
//! stream's window, or was away, it is fed from the file until it has caught up.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::lock::lock;
#[cfg(feature = "sim")]
use walrus_common::sim::steps::Step;
use walrus_common::types::SegmentUid;
use walrus_metadata::lease::Lease;
use walrus_metadata::state::{Replica, SegmentAt};
use walrus_store::{Batch, Observer, Segment};

use super::messages::{Message, Open};
use super::queue::ReplicaQueue;
use super::quorum::committed_tail;

/// A copy that lacks no more than this has it a moment later: its leader goes on feeding it.
const SOON_BYTES: u64 = 32 << 20;

/// One segment that this node writes and others keep copies of.
pub struct LedSegment {
    /// The segment and the epoch in which this node leads it.
    pub at: SegmentAt,
    /// Its set.
    pub replicas: Vec<Replica>,
    /// Copies that must have a record before it is committed.
    needed: usize,
    lease: Lease,
    /// The streams to the other nodes of the set, in the order of `Progress::copies`.
    streams: Vec<Arc<ReplicaQueue>>,
    progress: Mutex<Progress>,
}

/// The segments that this node leads and others keep copies of.
#[derive(Default)]
pub struct LedSegments {
    by_uid: Mutex<HashMap<SegmentUid, (Segment, Arc<LedSegment>)>>,
}

impl LedSegments {
    /// Adds one that was just opened.
    pub fn insert(&self, segment: &Segment, leading: &Arc<LedSegment>) {
        lock(&self.by_uid).insert(leading.at.uid, (segment.clone(), Arc::clone(leading)));
    }

    /// One of them.
    pub fn get(&self, uid: SegmentUid) -> Option<(Segment, Arc<LedSegment>)> {
        lock(&self.by_uid).get(&uid).cloned()
    }

    /// The segment is closed, and no copy needs more of it.
    pub fn remove(&self, uid: SegmentUid) {
        lock(&self.by_uid).remove(&uid);
    }

    /// All of them.
    pub fn all(&self) -> Vec<(Segment, Arc<LedSegment>)> {
        lock(&self.by_uid).values().cloned().collect()
    }
}

/// How a copy gets its batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FollowerState {
    /// It has not said where it is (yet).
    Away,
    /// From the file, until it has caught up.
    Behind,
    /// Each batch as it is submitted.
    Live,
}

#[derive(Debug)]
struct Progress {
    /// First index that is not stored here.
    stored_here: u64,
    /// Index after the last batch that was submitted.
    submitted: u64,
    copies: Vec<ReplicaProgress>,
    /// The lease did not run when enough copies had more than is committed.
    held: bool,
    /// The commit at which records were found waiting, and since when it has been the newest.
    stuck: Option<(u64, Instant)>,
}

#[derive(Debug)]
struct ReplicaProgress {
    /// First index that it has not stored.
    stored: u64,
    /// Index to send next.
    next: u64,
    feed: FollowerState,
    /// It has not been told of the newest commit.
    commit_due: bool,
    /// Not 0: it is in doubt, and wants to hear this when it holds everything that it can ever have acknowledged.
    doubt: u64,
    /// That ends before this index: what was submitted when it said so.
    whole_at: u64,
    /// Since when it takes nothing of this segment, for a fault of its own.
    failed_since: Option<Instant>,
}

/// What a copy that is behind gets next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Batches from this index on, out of the file.
    From(u64),
    /// Nothing: it is fed live, or away.
    Nothing,
}

impl std::fmt::Debug for LedSegment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Leading").field("at", &self.at).field("progress", &self.progress).finish_non_exhaustive()
    }
}

impl LedSegment {
    /// A segment that is about to be opened. Its records are committed once `needed` copies have
    /// them, the leader's included; `streams` lead to the other nodes of the set.
    pub fn new(
        at: SegmentAt,
        replicas: Vec<Replica>,
        needed: usize,
        streams: Vec<Arc<ReplicaQueue>>,
        lease: Lease,
    ) -> Self {
        let fresh = |_: &_| ReplicaProgress {
            stored: 0,
            next: 0,
            feed: FollowerState::Away,
            commit_due: false,
            doubt: 0,
            whole_at: 0,
            failed_since: None,
        };
        let progress = Progress {
            stored_here: 0,
            submitted: 0,
            copies: streams.iter().map(fresh).collect(),
            held: false,
            stuck: None,
        };
        LedSegment { at, replicas, needed, lease, streams, progress: Mutex::new(progress) }
    }

    /// Tells the other nodes of the segment, before its first batch.
    pub fn announce(&self, segment: &Segment) {
        let mut progress = lock(&self.progress);
        for (copy, stream) in progress.copies.iter_mut().zip(&self.streams) {
            // A new segment is empty everywhere.
            if stream.push_message(&self.open_message(segment, Some(0))) {
                copy.feed = FollowerState::Live;
            }
        }
    }

    /// Asks a node where its copy is: the stream to it was made anew, or the copy could not go on.
    pub fn reconnected(&self, segment: &Segment, node_id: u64) {
        let mut progress = lock(&self.progress);
        if let Some(index) = self.index_of(node_id) {
            progress.copies[index].feed = FollowerState::Away;
            self.streams[index].push_message(&self.open_message(segment, None));
        }
    }

    fn open_message(&self, segment: &Segment, from: Option<u64>) -> Message {
        Message::Open(Open { spec: (*segment.spec()).into(), replicas: self.replicas.clone(), from })
    }

    /// A copy says from where on it wants batches.
    pub fn position(&self, node_id: u64, next: u64, doubt: u64) {
        let Some(index) = self.index_of(node_id) else { return };
        let mut progress = lock(&self.progress);
        let submitted = progress.submitted;
        let copy = &mut progress.copies[index];
        (copy.next, copy.doubt, copy.whole_at, copy.failed_since) = (next, doubt, submitted, None);
        // What it says counts, also if it has lost what it once said that it had stored.
        copy.stored = copy.stored.min(next);
        copy.feed = if next == submitted { FollowerState::Live } else { FollowerState::Behind };
        if copy.feed == FollowerState::Behind {
            self.streams[index].push_laggard(self.at.uid);
        }
        // A restarted follower does not know the high watermark, and an idle partition sends no batch to carry it.
        copy.commit_due = true;
        self.streams[index].push_commit(self.at);
    }

    /// A copy accepts no batches of this segment, at least for now.
    pub fn refused(&self, node_id: u64) {
        if let Some(index) = self.index_of(node_id) {
            lock(&self.progress).copies[index].feed = FollowerState::Away;
        }
    }

    /// The same for good, since something has failed there: a write or a flush.
    pub fn failed(&self, node_id: u64) {
        if let Some(index) = self.index_of(node_id) {
            let copy = &mut lock(&self.progress).copies[index];
            copy.feed = FollowerState::Away;
            copy.failed_since.get_or_insert_with(Instant::now);
        }
    }

    /// For how long a copy has taken nothing, since something has failed there.
    pub fn failed_for(&self) -> Option<Duration> {
        let progress = lock(&self.progress);
        progress.copies.iter().filter_map(|copy| copy.failed_since).map(|since| since.elapsed()).max()
    }

    /// What a copy that is behind gets next.
    pub fn next_for(&self, node_id: u64) -> Next {
        let Some(index) = self.index_of(node_id) else { return Next::Nothing };
        let mut progress = lock(&self.progress);
        let submitted = progress.submitted;
        let copy = &mut progress.copies[index];
        if copy.feed != FollowerState::Behind {
            return Next::Nothing;
        }
        if copy.next == submitted {
            copy.feed = FollowerState::Live;
            return Next::Nothing;
        }
        Next::From(copy.next)
    }

    /// Batches `from..to` were sent out of the file. False: the copy needs no more of them.
    pub fn fed(&self, node_id: u64, from: u64, to: u64) -> bool {
        let Some(index) = self.index_of(node_id) else { return false };
        let mut progress = lock(&self.progress);
        let submitted = progress.submitted;
        let copy = &mut progress.copies[index];
        if copy.feed != FollowerState::Behind || copy.next != from {
            return copy.feed == FollowerState::Behind;
        }
        copy.next = to;
        if copy.next == submitted {
            copy.feed = FollowerState::Live;
        }
        copy.feed == FollowerState::Behind
    }

    /// A copy has stored everything below `stored`. Returns what to tell it if that ends its doubt.
    pub fn stored(&self, segment: &Segment, node_id: u64, stored: u64) -> Option<(u64, u64)> {
        let index = self.index_of(node_id)?;
        let mut progress = lock(&self.progress);
        let copy = &mut progress.copies[index];
        copy.stored = copy.stored.max(stored);
        let whole = copy.doubt != 0 && copy.stored >= copy.whole_at;
        let clears = whole.then(|| (copy.stored, std::mem::take(&mut copy.doubt)));
        #[cfg(feature = "sim")]
        if whole {
            segment.took(Step::Whole { copy: node_id });
        }
        self.count(&mut progress, segment);
        clears
    }

    /// Is a commit to be told to this node? Once it is, it is taken as told.
    pub fn take_commit_due(&self, node_id: u64) -> bool {
        let Some(index) = self.index_of(node_id) else { return false };
        std::mem::take(&mut lock(&self.progress).copies[index].commit_due)
    }

    /// Looks again at a commit that the lease held up.
    pub fn lease_renewed(&self, segment: &Segment) {
        let mut progress = lock(&self.progress);
        if progress.held {
            self.count(&mut progress, segment);
        }
    }

    /// For how long records have been waiting without a commit, as far as the caller's looks can tell. It
    /// counts all that have their indices: behind a write that hangs nothing more is submitted.
    pub fn waiting(&self, segment: &Segment) -> Option<Duration> {
        let assigned = segment.next_index();
        let committed = segment.committed();
        let mut progress = lock(&self.progress);
        if assigned <= committed {
            progress.stuck = None;
            return None;
        }
        let now = Instant::now();
        let since = progress.stuck.filter(|(at, _)| *at == committed).map_or(now, |(_, since)| since);
        progress.stuck = Some((committed, since));
        Some(now - since)
    }

    /// The longest time that a node of the set could not be reached by now.
    pub fn away_for(&self) -> Option<Duration> {
        self.streams.iter().filter_map(|stream| stream.away_for()).max()
    }

    /// The segment takes no more records, so that nothing is to be gathered for its copies.
    pub fn hurry(&self) {
        self.streams.iter().for_each(|stream| stream.hurry());
    }

    /// The copies whose acknowledgements commit the next batch, if all is well: as many as are needed, and those that lag
    /// behind the least. A bit for each; the others get it a little later.
    fn awaited(&self, progress: &Progress) -> u64 {
        let count = progress.copies.len();
        // Those that are equal take turns, by topic.
        let first = self.at.uid.partition_id as usize % count.max(1);
        let rank = |index: usize| {
            let copy = &progress.copies[index];
            (
                copy.feed != FollowerState::Live,
                progress.submitted.saturating_sub(copy.stored),
                (index + count - first) % count,
            )
        };
        let is_awaited = |index: usize| {
            let before = (0..count).filter(|other| rank(*other) < rank(index)).count();
            before + 1 < self.needed
        };
        (0..count).filter(|index| is_awaited(*index)).fold(0, |awaited, index| awaited | 1 << index)
    }

    /// Nodes that have not stored everything below `count`, and are not about to.
    pub fn short_of(&self, segment: &Segment, count: u64) -> Vec<u64> {
        let record_bytes = (segment.size_bytes() / count.max(1)).max(1);
        let is_short = |copy: &ReplicaProgress| match copy.feed {
            FollowerState::Live => false,
            FollowerState::Behind => copy.stored + SOON_BYTES / record_bytes < count,
            FollowerState::Away => copy.stored < count,
        };
        let progress = lock(&self.progress);
        let copies = progress.copies.iter().zip(&self.streams);
        copies.filter(|(copy, _)| is_short(copy)).map(|(_, stream)| stream.node_id()).collect()
    }

    /// Returns the followers that are disconnected, lack records from before they last connected, or are far behind.
    pub fn lagging(&self, segment: &Segment) -> Vec<u64> {
        let record_bytes = (segment.size_bytes() / segment.local_end().max(1)).max(1);
        let progress = lock(&self.progress);
        let required = progress.submitted.saturating_sub(SOON_BYTES / record_bytes);
        let lags = |(follower, stream): &(&ReplicaProgress, &Arc<ReplicaQueue>)| {
            follower.feed == FollowerState::Away
                || stream.away_for().is_some()
                || follower.stored < required.max(follower.whole_at)
        };
        progress.copies.iter().zip(&self.streams).filter(lags).map(|(_, stream)| stream.node_id()).collect()
    }

    /// Is there a node of the set that has not stored everything below `count`?
    pub fn lacking(&self, count: u64) -> bool {
        lock(&self.progress).copies.iter().any(|copy| copy.stored < count)
    }

    fn index_of(&self, node_id: u64) -> Option<usize> {
        self.streams.iter().position(|stream| stream.node_id() == node_id)
    }

    /// Commits what enough copies have, if the lease runs: the check after the write, before the
    /// acknowledgement.
    fn count(&self, progress: &mut Progress, segment: &Segment) {
        let copies = progress.copies.iter().map(|copy| copy.stored);
        let tail = committed_tail(copies.chain([progress.stored_here]), self.needed);
        if tail > segment.committed() {
            progress.held = !self.lease.is_valid();
            if progress.held {
                return;
            }
            segment.commit(tail);
            #[cfg(feature = "sim")]
            segment.took(Step::Ack { to: tail });
            for (index, stream) in self.streams.iter().enumerate() {
                let copy = &mut progress.copies[index];
                if copy.feed != FollowerState::Away && !std::mem::replace(&mut copy.commit_due, true) {
                    stream.push_commit(self.at);
                }
            }
        }
    }
}

impl Observer for LedSegment {
    fn submitted(&self, segment: &Segment, batch: &Arc<Batch>) {
        let mut progress = lock(&self.progress);
        progress.submitted = batch.end_index();
        #[cfg(feature = "sim")]
        segment.took(Step::Send { from: batch.base_index, to: batch.end_index() });
        let awaited = self.awaited(&progress);
        for (index, (copy, stream)) in progress.copies.iter_mut().zip(&self.streams).enumerate() {
            if copy.feed != FollowerState::Live {
                continue;
            }
            if copy.next == batch.base_index && stream.push_batch(segment, self.at, batch, awaited & 1 << index != 0) {
                copy.next = batch.end_index();
                copy.commit_due = false;
            } else {
                copy.feed = FollowerState::Behind;
                stream.push_laggard(self.at.uid);
            }
        }
        drop(progress);
        self.streams.iter().for_each(|stream| stream.send_due());
    }

    fn progressed(&self, segment: &Segment) {
        // Read in this order for the same reason as the progress of a copy: see `Reports`.
        let (stored, promised) = (segment.local_end(), segment.promised());
        let mut progress = lock(&self.progress);
        if promised <= self.at.epoch {
            // Another thread may have told of more meanwhile.
            progress.stored_here = progress.stored_here.max(stored);
            self.count(&mut progress, segment);
        }
        for (copy, stream) in progress.copies.iter().zip(&self.streams) {
            if copy.feed == FollowerState::Behind {
                // The file has more now.
                stream.wake();
            }
        }
    }
}

#[cfg(all(test, not(feature = "sim")))]
#[allow(clippy::unwrap_used)]
mod tests;
