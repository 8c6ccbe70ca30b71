//! Raft leadership transfer. A leader that is shutting down or has a failing disk gets a successor elected first, to
//! minimize the interruption of leases and proposals.
//!
//! Followers reject candidates for half the election timeout after they last heard from a leader (leader
//! stickiness). The leader therefore stops its heartbeats, waits for that period, and then asks the best follower to
//! start an election. A lease lasts at least twice as long as that wait.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::RaftNode;
use super::types::{RaftId, node_of};
use crate::rpc;
use crate::rpc::Request;

/// Timeout for asking a successor to start an election.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for the successor's election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Added to the stickiness period to allow for clock drift and tick granularity.
const MARGIN: Duration = Duration::from_millis(20);

impl RaftNode {
    /// Transfers leadership permanently, if this node is the leader.
    pub(crate) async fn transfer_leadership(&self) {
        self.stopping.store(true, Ordering::Release);
        if self.step_down().await {
            // Stay to vote. Asking a second successor meanwhile would depose the first one if it is merely slow.
            let other = |leader: Option<RaftId>| leader.is_some_and(|leader| leader != self.raft_id);
            let mut metrics = self.raft.server_metrics();
            let elected = metrics.wait_for(|metrics| other(metrics.current_leader));
            let _ = timeout(ELECTION_TIMEOUT + self.log.election_timer().time(), elected).await;
        }
    }

    /// Transfers leadership, if this node is the leader, and stays passive until [`RaftNode::resume_leading`].
    ///
    /// The local Raft core may be blocked on a stalled disk and never see the election's result. This therefore returns
    /// true once one follower has accepted the request. If that election fails, the others' timeouts start another.
    pub(crate) async fn step_down(&self) -> bool {
        for successor in self.stop_leading().await {
            let control = self.nodes.control(node_of(successor));
            let asked = timeout(REQUEST_TIMEOUT, rpc::call(&control, Request::Elect { target: successor })).await;
            if matches!(asked, Ok(Ok(_))) {
                return true;
            }
        }
        false
    }

    /// Allows this node to act as leader again, unless it is shutting down.
    pub(crate) fn resume_leading(&self) {
        if !self.stopping.load(Ordering::Acquire) && self.resigned.swap(false, Ordering::AcqRel) {
            self.raft.runtime_config().heartbeat(true);
        }
    }

    /// Stops acting as leader and waits until the followers are free to vote. Returns the possible successors, best
    /// first. Does nothing if this node is not the leader or has no successor.
    async fn stop_leading(&self) -> Vec<RaftId> {
        let successors = if self.leads() { self.successors() } else { Vec::new() };
        if !successors.is_empty() {
            // From now on this node accepts no proposals and grants no leases. Callers retry with the successor.
            self.resigned.store(true, Ordering::Release);
            self.raft.runtime_config().heartbeat(false);
            sleep(self.timeouts.leader_stickiness() + MARGIN).await;
        }
        successors
    }

    /// Returns true if this node is the Raft leader and, not counting itself, a majority of the voters is live and has
    /// disk space.
    pub(crate) fn majority_has_space(&self) -> bool {
        let full = self.granter().full();
        let with_space = self.successors().into_iter().filter(|id| !full.contains(&node_of(*id))).count();
        2 * with_space > self.raft.metrics().borrow().membership_config.voter_ids().count()
    }

    /// Returns the other live voters: those with disk space first, and among them those with the longest log.
    fn successors(&self) -> Vec<RaftId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let live = self.granter().live(self.clock.now());
        let replicated = |id: &RaftId| {
            let held = metrics.replication.as_ref().and_then(|all| all.get(id).copied().flatten());
            held.map_or(0, |log_id| log_id.index)
        };
        let mut voters: Vec<RaftId> = metrics
            .membership_config
            .voter_ids()
            .filter(|id| *id != self.raft_id && live.contains_key(&node_of(*id)))
            .collect();
        let full = self.granter().full();
        voters.sort_by_key(|id| (full.contains(&node_of(*id)), std::cmp::Reverse(replicated(id))));
        voters
    }
}
