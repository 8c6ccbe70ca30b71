//! Gives each election the time that disks need for it.
//!
//! Once a vote is written, openraft has a node stand again after 150 to 300 ms. An election takes four flushes, one after the
//! other: the candidate's vote, the voter's, the leader's, and its first entry. Where a flush takes 100 ms, the next candidate
//! always interrupts it, and nobody is ever elected. So a node does not stand by itself for as long as its own disk suggests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::types::Raft;

/// Flushes that follow a node's own vote, and one to spare. Other disks are taken to be as slow as its own.
const FLUSHES: u32 = 4;
/// The longest wait for them: a disk that has hung for a moment is no measure.
const TIME_MAX: Duration = Duration::from_secs(1);

/// Says when this node may stand for election by itself.
#[derive(Default)]
pub(crate) struct Elections {
    /// Set once it runs.
    raft: OnceLock<Raft>,
    /// How often it was said. Only the last one counts.
    decisions: AtomicU64,
    /// What the last vote took to be written, in microseconds.
    vote_us: AtomicU64,
}

impl Elections {
    /// From now on this Raft is paced.
    pub(crate) fn pace(&self, raft: Raft) {
        // There is one Raft a node.
        let _ = self.raft.set(raft);
    }

    /// What disks need for an election beyond the messages, going by the last vote.
    pub(crate) fn time(&self) -> Duration {
        let flush = Duration::from_micros(self.vote_us.load(Ordering::Acquire));
        (FLUSHES * flush).min(TIME_MAX)
    }

    /// Waits until a vote is `written`. `is_elected`: it is for a leader, so that the election is over.
    pub(crate) async fn vote<R>(self: &Arc<Self>, is_elected: bool, written: impl Future<Output = R>) -> R {
        let (decision, began) = (self.decide(is_elected), Instant::now());
        let result = written.await;
        self.vote_us.store(began.elapsed().as_micros() as u64, Ordering::Release);
        if !is_elected {
            tokio::spawn(Arc::clone(self).allow(decision, self.time()));
        }
        result
    }

    /// A snapshot of the leader is written until `durable` ends; with false, it never will be. Meanwhile this node answers nobody,
    /// and hears the leader so seldom that it would stand again and again.
    pub(crate) fn await_snapshot(self: &Arc<Self>, durable: impl Future<Output = bool> + Send + 'static) {
        let (this, decision) = (Arc::clone(self), self.decide(false));
        tokio::spawn(async move {
            if durable.await {
                // It hears the leader once more first.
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

    /// Lets it stand after a while, unless something else was decided since.
    async fn allow(self: Arc<Self>, decision: u64, wait: Duration) {
        sleep(wait).await;
        if let Some(raft) = self.raft.get().filter(|_| self.decisions.load(Ordering::Acquire) == decision) {
            raft.runtime_config().elect(true);
        }
    }
}
