//! Suspends openraft's election timer while this node must not campaign, and after a vote on a slow disk.
//!
//! openraft starts another election 150 to 300 ms after a vote is written. An election takes four sequential fsyncs:
//! the candidate's vote, the voter's vote, the leader's committed vote and its first entry. If an fsync takes 100 ms,
//! the next candidate always interrupts the election and no leader is ever chosen. The timer is therefore suspended
//! after each vote, for a time derived from the fsync latency of this node and of [the majority](crate::delays).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::types::Raft;

/// Number of fsyncs that an election needs after a node's own vote, plus one as a margin. The other nodes' disks are
/// assumed to be as slow as the local one.
const FSYNCS: u32 = 4;
/// Upper bound on the delay that this node's own disk causes, so that one stalled write does not postpone elections for
/// long. The delay that a slow majority causes has no bound, or its elections would never end.
const TIME_MAX: Duration = Duration::from_secs(1);

/// Controls when this node's election timer may fire.
#[derive(Default)]
pub(crate) struct ElectionTimer {
    suspension: watch::Sender<Suspension>,
    /// Duration of the last vote write, in microseconds.
    vote_us: AtomicU64,
    /// What a write takes on a majority of the voters if they are slow, in microseconds.
    majority_us: AtomicU64,
}

#[derive(Default, Clone, Copy, PartialEq, Eq)]
struct Suspension {
    /// A vote is being written.
    is_voting: bool,
    /// This node must not campaign.
    is_stopped: bool,
    until: Option<Instant>,
}

impl ElectionTimer {
    /// Starts controlling the election timer of `raft`.
    pub(crate) fn pace(&self, raft: Raft) {
        let mut changes = self.suspension.subscribe();
        tokio::spawn(async move {
            loop {
                let Suspension { is_voting, is_stopped, until } = *changes.borrow_and_update();
                let until = until.filter(|until| *until > Instant::now());
                raft.runtime_config().elect(!is_voting && !is_stopped && until.is_none());
                let changed = match until {
                    Some(until) => timeout_at(until, changes.changed()).await.unwrap_or(Ok(())),
                    None => changes.changed().await,
                };
                if changed.is_err() {
                    return;
                }
            }
        });
    }

    /// Returns the time that an election needs for disk writes.
    pub(crate) fn time(&self) -> Duration {
        let fsync = Duration::from_micros(self.vote_us.load(Ordering::Acquire));
        let majority = Duration::from_micros(self.majority_us.load(Ordering::Relaxed));
        (FSYNCS * fsync).min(TIME_MAX).max(FSYNCS * majority)
    }

    /// Records what a write takes on a majority of the voters. If they have become faster, this shortens the current
    /// suspension, which could otherwise outlast a long stall several times over.
    pub(crate) fn set_majority_delay(&self, delay: Duration) {
        let delay_us = delay.as_micros() as u64;
        if self.majority_us.swap(delay_us, Ordering::Relaxed) > delay_us {
            let latest = Instant::now() + self.time();
            self.change(|suspension| suspension.until = suspension.until.map(|until| until.min(latest)));
        }
    }

    /// Awaits and times the write of a vote. `is_elected` says that the vote is for an established leader, so that no
    /// further writes are needed.
    pub(crate) async fn vote<R>(&self, is_elected: bool, written: impl Future<Output = R>) -> R {
        let began = Instant::now();
        self.change(|suspension| suspension.is_voting = true);
        let result = written.await;
        self.vote_us.store(began.elapsed().as_micros() as u64, Ordering::Release);
        self.suspend(if is_elected { Duration::ZERO } else { self.time() });
        self.change(|suspension| suspension.is_voting = false);
        result
    }

    /// Stops the timer, or lets it run again.
    pub(crate) fn set_stopped(&self, is_stopped: bool) {
        self.change(|suspension| suspension.is_stopped = is_stopped);
    }

    fn suspend(&self, wait: Duration) {
        self.change(|suspension| suspension.until = (!wait.is_zero()).then(|| Instant::now() + wait));
    }

    fn change(&self, change: impl FnOnce(&mut Suspension)) {
        self.suspension.send_if_modified(|suspension| {
            let before = *suspension;
            change(suspension);
            *suspension != before
        });
    }
}
