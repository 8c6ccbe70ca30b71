//! Starts an election early when the Raft leader's process has died.
//!
//! ```text
//!   leader killed   connection ends    port refuses      election timeouts would end
//!        ├────────────────┤─── stickiness ───┤ election              │
//!        0 ms           < 1               320 (next voter: 370)   450 … 600
//! ```
//! A follower that hears nothing cannot tell why, and must wait for its election timeout. A killed process is
//! detectable: its kernel closes its connections and refuses new ones. Voters still reject candidates until the leader
//! stickiness period has passed, so the follower waits for that first.
//!
//! This is only an optimization. An election is safe at any time, and the new leader still waits for the old leases to
//! expire.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, sleep};

use super::RaftNode;
use super::types::node_of;

/// Staggers the voters, so that they do not all become candidates at once.
const STAGGER: Duration = Duration::from_millis(50);

/// Watches the connection to the current leader, and starts an election if its process is gone.
pub(crate) async fn run(raft_node: Arc<RaftNode>) {
    let mut metrics = raft_node.raft.server_metrics();
    loop {
        let leader = metrics.borrow_and_update().current_leader.filter(|leader| *leader != raft_node.raft_id());
        let lost = async {
            match leader {
                Some(leader) => raft_node.connections.control(node_of(leader)).lost().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = metrics.changed() => if changed.is_err() { return } else { continue },
            () = lost => {}
        }
        let Some(leader) = leader else { continue };
        let candidates: Vec<_> = raft_node.voters().into_iter().filter(|id| *id != leader).collect();
        let Some(turn) = candidates.iter().position(|id| *id == raft_node.raft_id()) else { continue };
        let timeout_ends = Instant::now() + raft_node.timeouts.election * raft_node.peers.backoff().factor();
        sleep(raft_node.timeouts.stickiness_wait() + STAGGER * turn as u32).await;
        let is_still_leader = || raft_node.raft.server_metrics().borrow_watched().current_leader == Some(leader);
        if !is_still_leader() || !raft_node.peers.is_gone(node_of(leader)).await {
            continue;
        }
        tracing::info!(leader = %node_of(leader), "the Raft leader's process is gone; starting an election");
        // Keep trying, because a voter whose Raft clock has run slowly keeps rejecting candidates for longer. Repeating
        // is harmless, since a rejected pre-vote changes nothing.
        while is_still_leader() && Instant::now() < timeout_ends {
            raft_node.start_election().await;
            sleep(STAGGER * candidates.len() as u32).await;
        }
    }
}
