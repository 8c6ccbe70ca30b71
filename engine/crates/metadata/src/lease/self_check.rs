//! Whether this node can do its work: only then does it ask for its lease.
//!
//! A node whose disk hangs still talks, and one that cannot apply the metadata is still granted leases that
//! never count. Either would keep its topics from the others for as long as that lasts. So it stops to
//! ask, and its segments are given away as those of a dead node. A Raft leader in that state also has
//! another one elected. Everything comes back by itself. (A node alone goes on: nobody could take
//! over.)
//!
//! A Raft leader that cannot write snapshots also transfers leadership, before its log fills up and it has to reject
//! every proposal. It does so only if a majority of the voters has space, since no other leader could do better
//! otherwise.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::sleep;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::clock::Instant;
use walrus_common::platform::lock::lock;
use walrus_store::Health;

use crate::lease;
use crate::raft::RaftNode;

/// How often the disk is looked at.
const LOOK: Duration = Duration::from_millis(100);

/// What is known of this node's ability.
pub(crate) struct SelfCheck {
    /// The disk of the records.
    pub(crate) store: Arc<Health>,
    disk_hangs: AtomicBool,
    /// An index that a grant has named and that this node has not reached, and since when that is so.
    owed: Mutex<Option<(u64, Instant)>>,
}

impl SelfCheck {
    pub(crate) fn new(store: Arc<Health>) -> Self {
        SelfCheck { store, disk_hangs: AtomicBool::new(false), owed: Mutex::default() }
    }

    /// A grant counts once `index` is applied.
    fn owe(&self, index: u64, applied: u64, now: Instant) {
        let mut owed = lock(&self.owed);
        // A lower index is another leader's: what the one before had named is gone with it.
        if owed.is_none_or(|(oldest, _)| oldest <= applied || index < oldest) {
            *owed = Some((index, now));
        }
    }

    /// Another node leads: what the last one has named may never be committed.
    pub(crate) fn forgive(&self) {
        *lock(&self.owed) = None;
    }

    /// Has this node failed for the length of a lease to apply what a grant has named?
    fn is_behind(&self, applied: u64, now: Instant) -> bool {
        let owed = *lock(&self.owed);
        owed.is_some_and(|(index, since)| index > applied && now.since(since) >= lease::LENGTH)
    }
}

impl RaftNode {
    /// May this node ask for a lease?
    pub(crate) fn is_fit(&self) -> bool {
        let behind = self.self_check.is_behind(self.reached(), self.clock.now());
        let stopped = self.raft.metrics().borrow().running_state.is_err();
        self.is_alone() || !(self.self_check.disk_hangs.load(Ordering::Acquire) || behind || stopped)
    }

    /// Waits until what a grant has named is applied here; and, if there was no lease until now, until the
    /// topics are in step with it: who was away acts on an old picture.
    pub(crate) async fn catch_up_with_grant(&self, index: u64) {
        if injected_bugs::is_on(Bug::TailByLeaseAlone) {
            return;
        }
        self.self_check.owe(index, self.reached(), self.clock.now());
        self.wait_applied(index).await;
        let is_old = !self.lease.is_valid();
        if let Some(followed) = self.followed.get().filter(|_| is_old) {
            // An error means that the broker is gone.
            let _ = followed.clone().wait_for(|followed| *followed >= index).await;
        }
    }

    /// How far this node has come with the metadata, in so far as a grant waits for that.
    fn reached(&self) -> u64 {
        let applied = *self.view.index().borrow();
        let followed = self.followed.get().filter(|_| !self.lease.is_valid());
        followed.map_or(applied, |followed| applied.min(*followed.borrow()))
    }

    fn is_alone(&self) -> bool {
        self.view.read(|state| state.nodes.len() <= 1)
    }
}

/// Checks the disk, and steps aside as the Raft leader while it is stalled or has no space for a snapshot.
pub(crate) async fn watch_disk(agent: Arc<RaftNode>) {
    loop {
        sleep(LOOK).await;
        let now = agent.clock.now();
        // Both, since each counts from its last look.
        let (records, metadata) = (agent.self_check.store.hangs(now), agent.log.hangs(now));
        let hangs = records || metadata;
        if agent.self_check.disk_hangs.swap(hangs, Ordering::AcqRel) != hangs && !agent.is_alone() {
            if hangs {
                tracing::error!("the disk hangs: this node lets go of what it leads until the disk answers");
            } else {
                tracing::info!("the disk answers again");
            }
        }
        let is_full = agent.view.snapshot_failed() && agent.majority_has_space();
        if (hangs || is_full) && agent.leads() && !agent.is_alone() {
            if is_full {
                tracing::warn!("failed to write a metadata snapshot; transferring Raft leadership");
            }
            agent.step_aside().await;
        } else if !hangs && !is_full {
            agent.step_back();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant(ms * 1_000_000)
    }

    #[test]
    fn a_node_that_does_not_apply_what_grants_name_is_behind_until_it_does() {
        let self_check = SelfCheck::new(Arc::default());
        self_check.owe(10, 9, at(0));
        self_check.owe(20, 9, at(900));
        assert!(!self_check.is_behind(9, at(999)));
        assert!(self_check.is_behind(9, at(1000)), "the first grant has run out");
        assert!(!self_check.is_behind(10, at(1000)));
        // It lags a little all the time, and that does not add up.
        self_check.owe(30, 10, at(1000));
        self_check.owe(40, 30, at(1900));
        assert!(!self_check.is_behind(30, at(2800)));
        assert!(self_check.is_behind(30, at(2900)));
    }

    /// The leader had not sent the last entries to anybody, and the next one has never heard of them.
    #[test]
    fn what_a_lost_leader_has_named_is_not_owed() {
        let self_check = SelfCheck::new(Arc::default());
        self_check.owe(100, 96, at(0));
        self_check.owe(97, 96, at(500));
        assert!(!self_check.is_behind(97, at(5000)));
        self_check.owe(200, 97, at(5000));
        self_check.forgive();
        assert!(!self_check.is_behind(97, at(9000)));
    }
}
