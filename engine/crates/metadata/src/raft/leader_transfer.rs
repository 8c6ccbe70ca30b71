//! A Raft leader that is about to stop, or whose disk hangs, has another node elected first, so that
//! leases and proposals wait no longer than they must.
//!
//! Followers refuse to vote while they have heard from a leader within the longest election timeout.
//! So it falls silent, waits that out, and then has the best follower stand for election. A lease
//! lasts three times as long.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::RaftNode;
use super::types::{NodeId, node_of};
use crate::rpc;
use crate::rpc::Request;

/// Longest wait for the successor to be elected.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);
/// More than followers wait, for clocks and ticks.
const MARGIN: Duration = Duration::from_millis(20);

impl RaftNode {
    /// Gives the leadership away for good, if this node has it.
    pub(crate) async fn resign(&self) {
        self.stopping.store(true, Ordering::Release);
        let successors = self.fall_silent().await;
        let mut metrics = self.raft.server_metrics();
        for successor in successors {
            let control = self.nodes.control(node_of(successor));
            let elected = async {
                // What counts is that somebody leads, not what was replied.
                let _ = rpc::call(&control, Request::Elect { target: successor }).await;
                let other = |leader: Option<NodeId>| leader.is_some_and(|leader| leader != self.raft_id);
                let _ = metrics.wait_for(|metrics| other(metrics.current_leader)).await;
            };
            if timeout(ELECTION_TIMEOUT + self.log.elections().time(), elected).await.is_ok() {
                return;
            }
        }
    }

    /// Gives the leadership away, if this node has it, until [`RaftNode::step_back`]. Its own part of Raft may
    /// wait for a disk that hangs, and then it does not hear who was elected: so only the best follower is
    /// asked to stand, and if that comes to nothing the others do so by themselves.
    pub(crate) async fn step_aside(&self) {
        for successor in self.fall_silent().await {
            let control = self.nodes.control(node_of(successor));
            let asked = timeout(ELECTION_TIMEOUT, rpc::call(&control, Request::Elect { target: successor })).await;
            if matches!(asked, Ok(Ok(_))) {
                return;
            }
        }
    }

    /// This node may lead again, unless it is stopping.
    pub(crate) fn step_back(&self) {
        if !self.stopping.load(Ordering::Acquire) && self.resigned.swap(false, Ordering::AcqRel) {
            self.raft.runtime_config().heartbeat(true);
        }
    }

    /// If this node leads: has it decide and say nothing more, and waits until followers are free to vote.
    /// Returns who may succeed it.
    async fn fall_silent(&self) -> Vec<NodeId> {
        let successors = if self.leads() { self.successors() } else { Vec::new() };
        if !successors.is_empty() {
            // From here on it decides and grants nothing: what is asked of it waits for the successor.
            self.resigned.store(true, Ordering::Release);
            self.raft.runtime_config().heartbeat(false);
            sleep(self.loyalty + MARGIN).await;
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
    fn successors(&self) -> Vec<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let live = self.granter().live(self.clock.now());
        let replicated = |id: &NodeId| {
            let held = metrics.replication.as_ref().and_then(|all| all.get(id).copied().flatten());
            held.map_or(0, |log_id| log_id.index)
        };
        let mut voters: Vec<NodeId> = metrics
            .membership_config
            .voter_ids()
            .filter(|id| *id != self.raft_id && live.contains_key(&node_of(*id)))
            .collect();
        let full = self.granter().full();
        voters.sort_by_key(|id| (full.contains(&node_of(*id)), std::cmp::Reverse(replicated(id))));
        voters
    }
}
