//! Extends the election timeout on slow disks.
//!
//! openraft starts another election 150 to 300 ms after a vote is written. An election takes four sequential fsyncs:
//! the candidate's vote, the voter's vote, the leader's committed vote and its first entry. If an fsync takes 100 ms,
//! the next candidate always interrupts the election and no leader is ever chosen. A node therefore suspends its
//! election timer after each vote, for a time derived from its own fsync latency.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::types::Raft;

/// The fsyncs that follow a node's own vote, plus one as a margin. Other disks are assumed to be as slow as the local
/// one.
const FSYNCS: u32 = 4;
/// Upper bound on the delay, so that one stalled write does not postpone elections for long.
const TIME_MAX: Duration = Duration::from_secs(1);

/// Controls when this node's election timer may fire.
#[derive(Default)]
pub(crate) struct ElectionTimer {
    /// Set once Raft is running.
    raft: OnceLock<Raft>,
    /// Counts changes to the timer, so that a delayed [`Self::allow`] can tell that it is outdated.
    decisions: AtomicU64,
    /// Duration of the last vote write, in microseconds.
    vote_us: AtomicU64,
}

impl ElectionTimer {
    /// Starts controlling the election timer of `raft`.
    pub(crate) fn pace(&self, raft: Raft) {
        // Only the first call takes effect; a node has one Raft instance.
        let _ = self.raft.set(raft);
    }

    /// Returns the time that an election needs for disk writes, estimated from the last vote.
    pub(crate) fn time(&self) -> Duration {
        let fsync = Duration::from_micros(self.vote_us.load(Ordering::Acquire));
        (FSYNCS * fsync).min(TIME_MAX)
    }

    /// Awaits and times the write of a vote. Suspends the election timer, unless `is_elected` says that the vote is for
    /// an established leader.
    pub(crate) async fn vote<R>(self: &Arc<Self>, is_elected: bool, written: impl Future<Output = R>) -> R {
        let (decision, began) = (self.decide(is_elected), Instant::now());
        let result = written.await;
        self.vote_us.store(began.elapsed().as_micros() as u64, Ordering::Release);
        if !is_elected {
            tokio::spawn(Arc::clone(self).allow(decision, self.time()));
        }
        result
    }

    /// Suspends the election timer until a snapshot from the leader is `durable`, and permanently if that yields false.
    /// While it installs a snapshot, the node processes so few heartbeats that it would keep starting elections.
    pub(crate) fn await_snapshot(self: &Arc<Self>, durable: impl Future<Output = bool> + Send + 'static) {
        let (this, decision) = (Arc::clone(self), self.decide(false));
        tokio::spawn(async move {
            if durable.await {
                // Leave time to receive another heartbeat.
                this.allow(decision, TIME_MAX).await;
            }
        });
    }

    fn decide(&self, may_stand: bool) -> u64 {
        if let Some(raft) = self.raft.get() {
            raft.runtime_config().elect(may_stand);
        }
        self.decisions.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Resumes the election timer after `wait`, unless a newer decision was made.
    async fn allow(self: Arc<Self>, decision: u64, wait: Duration) {
        sleep(wait).await;
        if let Some(raft) = self.raft.get().filter(|_| self.decisions.load(Ordering::Acquire) == decision) {
            raft.runtime_config().elect(true);
        }
    }
}
