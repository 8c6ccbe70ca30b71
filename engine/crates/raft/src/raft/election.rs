//! This node's part in elections, including leadership transfer. A leader that is shutting down, has a failing disk or
//! is to lose its vote gets a successor elected first, to minimize the interruption of leases and proposals.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::timeout;
use walrus_common::collections::SortCold;
use walrus_peer::backoff::Backoff;

use super::RaftNode;
use super::types::{LeaderId, RaftId, node_of};

/// Timeout for the successor's election, in addition to the leader stickiness.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The election state that this node tracks in addition to openraft's.
#[derive(Default)]
pub(crate) struct Election {
    /// True if this node has stopped acting as leader, even if Raft still reports it as one.
    resigned: AtomicBool,
    /// True during shutdown, which makes `resigned` permanent. Lease requests report it.
    stopping: AtomicBool,
    /// True during [`RaftNode::transfer_leadership_to`]. The self-check would otherwise let this healthy node
    /// campaign against its successor.
    transferring: AtomicBool,
    /// True if this node has asked for pre-votes since it last heard from a leader. openraft still calls it a follower.
    campaigning: AtomicBool,
    /// The highest term in which this node has followed another one or voted for it.
    term_heard: AtomicU64,
    /// The other node that this one has most recently voted for.
    last_candidate: Mutex<Option<RaftId>>,
}

impl Election {
    pub(super) fn has_resigned(&self) -> bool {
        self.resigned.load(Ordering::Acquire)
    }

    pub(crate) fn is_campaigning(&self) -> bool {
        self.campaigning.load(Ordering::Relaxed)
    }

    pub(super) fn set_campaigning(&self, is_campaigning: bool) {
        self.campaigning.store(is_campaigning, Ordering::Relaxed);
    }

    pub(crate) fn begin_stopping(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Records that this node has voted for another one, so that frequent elections raise the backoff. Repeated votes
    /// for the same candidate are ignored: while there is no quorum, one candidate asks several times per second. That
    /// is no sign of overload, and longer timeouts would only delay the next failover.
    pub(super) fn record_vote(&self, candidate: LeaderId, backoff: &Backoff) {
        if self.last_candidate.lock().replace(candidate.node_id) != Some(candidate.node_id) {
            self.record_term(candidate.term, backoff);
        }
    }

    /// Records that another node leads in `term` or got this node's vote, and reports a new term to the backoff as an
    /// election. Other candidacies are not reported, because a node that is cut off from the leader campaigns
    /// continuously even if the cluster is not overloaded.
    pub(super) fn record_term(&self, term: u64, backoff: &Backoff) {
        let known = self.term_heard.fetch_max(term, Ordering::Relaxed);
        if known != 0 && term > known {
            backoff.record_election();
        }
    }
}

impl RaftNode {
    /// Asks for pre-votes at once, unless this node has just heard from a leader.
    pub(super) async fn start_election(&self) {
        // Fails only if Raft has stopped.
        let _ = self.raft.trigger().elect(true).await;
    }

    /// Transfers leadership permanently, if this node is the leader.
    pub(crate) async fn transfer_leadership(&self) {
        self.election.begin_stopping();
        if self.step_down().await {
            self.wait_for_successor().await;
        }
    }

    /// Tries to make one of `wanted` the leader. If that fails, the self-check lets this node resume.
    pub(crate) async fn transfer_leadership_to(&self, wanted: &BTreeSet<RaftId>) {
        self.election.transferring.store(true, Ordering::Release);
        if self.resign(self.successors().into_iter().min_by_key(|id| !wanted.contains(id))).await {
            self.wait_for_successor().await;
        }
        self.election.transferring.store(false, Ordering::Release);
    }

    /// Waits until another node is the leader, or the timeout passes. This node must keep running until then, because
    /// the successor may need its vote.
    async fn wait_for_successor(&self) {
        let other = |leader: Option<RaftId>| leader.is_some_and(|leader| leader != self.raft_id());
        let mut metrics = self.raft.server_metrics();
        let elected = metrics.wait_until(|metrics| other(metrics.current_leader));
        let time = self.timeouts.stickiness_wait() + ELECTION_TIMEOUT + self.log.election_timer().time();
        let _ = timeout(time, elected).await;
    }

    /// Starts to transfer leadership to the best successor, and stays passive until [`RaftNode::resume_leading`]. If
    /// that election fails, the others' timeouts start another. Returns false, and does nothing, if this node is not
    /// the leader or has no successor.
    pub(crate) async fn step_down(&self) -> bool {
        self.resign(self.successors().first().copied()).await
    }

    async fn resign(&self, successor: Option<RaftId>) -> bool {
        let Some(successor) = successor.filter(|_| self.leads()) else { return false };
        // From now on this node accepts no proposals and grants no leases. Callers retry with the successor.
        self.election.resigned.store(true, Ordering::Release);
        self.set_passive(true);
        self.raft.trigger().transfer_leader(successor).await.is_ok()
    }

    /// Allows this node to lead again, unless it is shutting down or transferring leadership. If no other node has
    /// taken over, it campaigns.
    pub(crate) fn resume_leading(&self) {
        let stays_passive = self.election.is_stopping() || self.election.transferring.load(Ordering::Acquire);
        if !stays_passive && self.election.resigned.swap(false, Ordering::AcqRel) {
            self.set_passive(false);
        }
    }

    /// Turns this node's heartbeats and election timer off, or on again. Another leader may transfer leadership to this
    /// node while it is passive. If it then sent heartbeats, the voters would never time out and elect a leader that
    /// works.
    fn set_passive(&self, is_passive: bool) {
        self.raft.runtime_config().heartbeat(!is_passive);
        self.log.election_timer().set_stopped(is_passive);
    }

    /// Returns true if this node is the Raft leader and, not counting itself, a majority of the voters is live and has
    /// disk space.
    pub(crate) fn majority_has_space(&self) -> bool {
        let full = self.granter.full();
        let with_space = self.successors().into_iter().filter(|id| !full.contains(&node_of(*id))).count();
        2 * with_space > self.voters().len()
    }

    /// Returns the other live voters: those with disk space first, and among them those with the longest log.
    fn successors(&self) -> Vec<RaftId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let live = self.granter.live(self.clock.now());
        let replicated = |id: &RaftId| {
            let held = metrics.replication.as_ref().and_then(|all| all.get(id).copied().flatten());
            held.map_or(0, |log_id| log_id.index)
        };
        let mut voters: Vec<RaftId> = metrics
            .membership_config
            .voter_ids()
            .filter(|id| *id != self.raft_id() && live.contains_key(&node_of(*id)))
            .collect();
        let full = self.granter.full();
        voters.sort_cold_by_key(|id| (full.contains(&node_of(*id)), std::cmp::Reverse(replicated(id))));
        voters
    }
}
