//! What the leader knows about one follower of a segment, with one method per transition.
//!
//! | Method | From | To |
//! |---|---|---|
//! | `start_live` | `Unavailable` | `Live` |
//! | `resume_at` | any state | `Live` or `CatchingUp` |
//! | `fall_behind`, `rewind` | `Live` | `CatchingUp` |
//! | `go_live_if_caught_up`, `record_catch_up` | `CatchingUp` | `Live` |
//! | `pause`, `fail` | any state | `Unavailable` |

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use super::lag;

/// Determines how a follower receives batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FollowerState {
    /// Its position is unknown, or it rejects batches. Nothing is sent.
    Unavailable,
    /// It is catching up from the segment file.
    CatchingUp,
    /// It receives each batch as it is submitted.
    Live,
}

/// One follower's progress in a segment.
///
/// Unlike Raft's match index and next index, `stored` and `next` are not ordered. A `Position` moves `next` back while
/// batches may still be in flight, and their acknowledgements can then move `stored` past it.
#[derive(Debug)]
pub(super) struct ReplicaProgress {
    /// The follower's acknowledged local end, which counts towards a quorum.
    ///
    /// **Invariant:** only an acknowledgement raises it, and only a `Position` below it lowers it.
    stored: u64,
    /// Index to send next.
    ///
    /// **Invariant:** while the follower is live, this equals the leader's `submitted`.
    next: u64,
    state: FollowerState,
    /// The token from the `Position` of a suspect follower, or 0. Once the follower has stored `complete_at` records,
    /// the leader returns the token in a `ClearSuspect`.
    suspect_token: u64,
    /// The value of `submitted` when the follower last reported its position. The follower cannot have acknowledged
    /// more records before then, so once it holds this many, it has regained any that it lost.
    complete_at: u64,
    /// When the follower reported that its replica has failed.
    failed_since: Option<Instant>,
    /// The follower has not been sent the latest high watermark.
    pub(super) commit_due: bool,
    /// Consumers read from the follower's replica, so the leader sends it batches and high watermarks without delay.
    pub(super) has_consumers: bool,
    pub(super) tracking: lag::Tracking,
    pub(super) behind: Option<lag::Behind>,
}

impl ReplicaProgress {
    /// Creates the progress of a follower that has not been told of the segment yet.
    pub(super) fn new() -> Self {
        ReplicaProgress {
            stored: 0,
            next: 0,
            state: FollowerState::Unavailable,
            suspect_token: 0,
            complete_at: 0,
            failed_since: None,
            commit_due: false,
            has_consumers: false,
            tracking: lag::Tracking::Off,
            behind: None,
        }
    }

    pub(super) fn stored(&self) -> u64 {
        self.stored
    }

    pub(super) fn next(&self) -> u64 {
        self.next
    }

    pub(super) fn state(&self) -> FollowerState {
        self.state
    }

    /// Returns the time since the follower reported that its replica has failed.
    pub(super) fn failed_for(&self) -> Option<Duration> {
        self.failed_since.map(|since| since.elapsed())
    }

    /// Returns false only if the follower is available and has acknowledged both `count` records and all records that
    /// were submitted before it last reported its position.
    pub(super) fn lacks(&self, count: u64) -> bool {
        self.state == FollowerState::Unavailable || self.stored < count.max(self.complete_at)
    }

    /// Makes the follower of a new segment live. Must precede the first batch.
    pub(super) fn start_live(&mut self) {
        self.state = FollowerState::Live;
    }

    /// Stops sending until the follower reports its position.
    pub(super) fn pause(&mut self) {
        self.state = FollowerState::Unavailable;
    }

    /// Stops sending, because the follower's replica has failed.
    pub(super) fn fail(&mut self) {
        self.pause();
        self.failed_since.get_or_insert_with(Instant::now);
    }

    /// Resumes sending at the position that the follower has reported.
    pub(super) fn resume_at(&mut self, next: u64, submitted: u64, suspect_token: u64) {
        self.next = next;
        self.state = if next == submitted { FollowerState::Live } else { FollowerState::CatchingUp };
        self.failed_since = None;

        // The follower may have lost records that it acknowledged earlier, for example in a power failure. Those must
        // no longer count towards a quorum.
        self.stored = self.stored.min(next);
        self.suspect_token = suspect_token;
        self.complete_at = submitted;
    }

    /// Records that the batch just submitted, which ends at `end`, was queued for this live follower.
    pub(super) fn record_live_batch(&mut self, end: u64) {
        self.next = end;
        // The batch carries the high watermark.
        self.commit_due = false;
    }

    /// Makes a live follower catch up from the segment file.
    pub(super) fn fall_behind(&mut self) {
        self.state = FollowerState::CatchingUp;
    }

    /// Moves `next` back to `from`, unless it is lower already. Returns true if the follower has stopped being live.
    pub(super) fn rewind(&mut self, from: u64) -> bool {
        self.next = self.next.min(from);

        let was_live = self.state == FollowerState::Live;
        if was_live {
            self.fall_behind();
        }
        was_live
    }

    /// Records that `records` were sent from the segment file. Does nothing if the follower has stopped catching up, or
    /// if its position has moved, since they were read.
    pub(super) fn record_catch_up(&mut self, records: Range<u64>, submitted: u64) {
        if self.state == FollowerState::CatchingUp && self.next == records.start {
            self.next = records.end;
            self.go_live_if_caught_up(submitted);
        }
    }

    /// Makes a follower that is catching up live, if it has been sent all submitted records.
    pub(super) fn go_live_if_caught_up(&mut self, submitted: u64) {
        if self.state == FollowerState::CatchingUp && self.next == submitted {
            self.state = FollowerState::Live;
        }
    }

    /// Records an acknowledgement of all records below `stored`. If that clears the follower's suspect state, returns
    /// the length and token to send back.
    pub(super) fn acknowledge(&mut self, stored: u64) -> Option<(u64, u64)> {
        self.stored = self.stored.max(stored);

        let is_complete = self.suspect_token != 0 && self.stored >= self.complete_at;
        is_complete.then(|| (self.stored, std::mem::take(&mut self.suspect_token)))
    }
}
