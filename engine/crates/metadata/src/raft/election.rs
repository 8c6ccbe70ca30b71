//! This node's part in elections, including leadership transfer. A leader that is shutting down, has a failing disk or
//! is to lose its vote gets a successor elected first, to minimize the interruption of leases and proposals.
//!
//! Followers reject candidates for half the election timeout after they last heard from a leader (leader
//! stickiness). The leader therefore stops its heartbeats, waits for that period, and then asks the best follower to
//! start an election. A lease lasts at least twice as long as that wait.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::LeaderId;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use walrus_peer::backoff::Backoff;

use super::RaftNode;
use super::types::{RaftId, node_of};
use crate::rpc::Request;

/// Timeout for asking a successor to start an election.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for the successor's election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// What this node adds to openraft's view of who leads.
#[derive(Default)]
pub(crate) struct Election {
    /// True if this node has stopped acting as leader, even if Raft still reports it as one.
    resigned: AtomicBool,
    /// True during shutdown, which makes `resigned` permanent. Lease requests report it.
    stopping: AtomicBool,
    /// True during [`RaftNode::transfer_leadership_to`]. The self-check would otherwise resume the heartbeats of this
    /// healthy node, and the voters would reject its successor.
    transferring: AtomicBool,
    /// The highest term in which this node has followed another one or voted for it.
    term_heard: AtomicU64,
    /// The other node that this one has most recently voted for.
    last_candidate: Mutex<Option<RaftId>>,
}

impl Election {
    pub(super) fn has_resigned(&self) -> bool {
        self.resigned.load(Ordering::Acquire)
    }

    pub(crate) fn begin_stopping(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Records a vote for another node, unless the previous vote went to the same one. While there is no quorum, one
    /// candidate asks several times per second. That is no sign of overload, and longer timeouts would only delay the
    /// next failover.
    pub(super) fn record_vote(&self, candidate: LeaderId<RaftId>, backoff: &Backoff) {
        if self.last_candidate.lock().replace(candidate.node_id) != Some(candidate.node_id) {
            self.record_term(candidate.term, backoff);
        }
    }

    /// Records that another node leads in `term`, or got this node's vote. Other candidacies do not count, because a
    /// node that is cut off from the leader has them all the time.
    pub(super) fn record_term(&self, term: u64, backoff: &Backoff) {
        let known = self.term_heard.fetch_max(term, Ordering::Relaxed);
        if known != 0 && term > known {
            backoff.record_election();
        }
    }
}

impl RaftNode {
    /// Makes this node a candidate at once.
    pub(super) async fn start_election(&self) {
        // Fails only if Raft has stopped.
        let _ = self.raft.trigger().elect().await;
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
        let mut successors = self.stop_leading().await;
        successors.sort_by_key(|id| !wanted.contains(id));
        if self.ask_to_campaign(successors).await {
            self.wait_for_successor().await;
        }
        self.election.transferring.store(false, Ordering::Release);
    }

    /// Stays to vote. Asking a second successor meanwhile would depose the first one if it is merely slow.
    async fn wait_for_successor(&self) {
        let other = |leader: Option<RaftId>| leader.is_some_and(|leader| leader != self.raft_id());
        let mut metrics = self.raft.server_metrics();
        let elected = metrics.wait_for(|metrics| other(metrics.current_leader));
        let _ = timeout(ELECTION_TIMEOUT + self.log.election_timer().time(), elected).await;
    }

    /// Transfers leadership, if this node is the leader, and stays passive until [`RaftNode::resume_leading`].
    ///
    /// The local Raft core may be blocked on a stalled disk and never see the election's result. This therefore returns
    /// true once one follower has accepted the request. If that election fails, the others' timeouts start another.
    pub(crate) async fn step_down(&self) -> bool {
        self.ask_to_campaign(self.stop_leading().await).await
    }

    /// Asks the `successors` in turn to start an election, and returns true once one has accepted.
    async fn ask_to_campaign(&self, successors: Vec<RaftId>) -> bool {
        for successor in successors {
            let asked =
                timeout(REQUEST_TIMEOUT, self.call(node_of(successor), Request::Elect { target: successor })).await;
            if matches!(asked, Ok(Ok(_))) {
                return true;
            }
        }
        false
    }

    /// Allows this node to act as leader again, unless it is shutting down or transferring leadership.
    pub(crate) fn resume_leading(&self) {
        let stays_passive = self.election.is_stopping() || self.election.transferring.load(Ordering::Acquire);
        if !stays_passive && self.election.resigned.swap(false, Ordering::AcqRel) {
            self.raft.runtime_config().heartbeat(true);
        }
    }

    /// Stops acting as leader and waits until the followers are free to vote. Returns the possible successors, best
    /// first. Does nothing if this node is not the leader or has no successor.
    async fn stop_leading(&self) -> Vec<RaftId> {
        let successors = if self.leads() { self.successors() } else { Vec::new() };
        if !successors.is_empty() {
            // From now on this node accepts no proposals and grants no leases. Callers retry with the successor.
            self.election.resigned.store(true, Ordering::Release);
            self.raft.runtime_config().heartbeat(false);
            sleep(self.timeouts.stickiness_wait()).await;
        }
        successors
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
        let metrics = metrics.borrow();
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
        voters.sort_by_key(|id| (full.contains(&node_of(*id)), std::cmp::Reverse(replicated(id))));
        voters
    }
}
