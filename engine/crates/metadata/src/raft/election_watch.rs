//! Breaks election ties. openraft draws its election timeout once per process, so two surviving nodes can split the
//! vote forever.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use tokio::time::{sleep, timeout};
use walrus_common::platform::random::random_u64;

use super::RaftNode;

/// Starts an election after a random delay whenever there has been no leader for too long.
pub(crate) async fn run(raft_node: Arc<RaftNode>) {
    let mut metrics = raft_node.raft.server_metrics();
    let leaderless = |raft_node: &RaftNode| {
        let metrics = raft_node.raft.server_metrics();
        let metrics = metrics.borrow();
        metrics.current_leader.is_none()
            && matches!(metrics.state, ServerState::Follower | ServerState::Candidate)
            && metrics.membership_config.voter_ids().any(|id| id == raft_node.raft_id())
    };
    loop {
        if !leaderless(&raft_node) {
            if metrics.changed().await.is_err() {
                return;
            }
            continue;
        }
        let found = metrics.wait_for(|metrics| metrics.current_leader.is_some());
        let found = timeout(raft_node.timeouts.election + raft_node.log.election_timer().time(), found)
            .await
            .map(|found| found.map(drop));
        if matches!(found, Ok(Err(_))) {
            // Raft has stopped.
            return;
        }
        if found.is_err() {
            let pause = random_u64().unwrap_or(0) % 300;
            sleep(Duration::from_millis(pause)).await;
            // During a backoff, the election timer is random anyway.
            if leaderless(&raft_node) && raft_node.peers.backoff().factor() == 1 {
                raft_node.start_election().await;
            }
        }
    }
}
