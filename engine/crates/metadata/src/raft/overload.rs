//! Observes the symptoms of overload that the Raft thread can see, and reports them to the
//! [backoff](walrus_peer::backoff): pauses of this process, and elections. [`crate::lease::renewal`] reports slow
//! grants.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::RaftNode;
use super::types::RaftId;

/// Interval between measurements.
const INTERVAL: Duration = Duration::from_millis(100);

/// Measures how late this thread wakes up, and lowers the backoff again once the cluster is calm.
pub(crate) async fn watch_pauses(raft_node: Arc<RaftNode>) {
    let (backoff, tolerated) = (raft_node.peers.backoff(), raft_node.timeouts.tolerated_pause());
    loop {
        let began = Instant::now();
        sleep(INTERVAL).await;
        let pause = began.elapsed().saturating_sub(INTERVAL);
        if backoff.record_delay(pause, tolerated) {
            raft_node.log.election_timer().paused();
        }
        backoff.relax();
        if pause > tolerated || backoff.factor() == 1 {
            raft_node.is_starved.store(pause > tolerated, Ordering::Relaxed);
        }
    }
}

impl RaftNode {
    /// Records a vote for another node, unless the previous vote went to the same one. While there is no quorum, one
    /// candidate asks several times per second. That is no sign of overload, and longer timeouts would only delay the
    /// next failover.
    pub(super) fn record_vote(&self, term: u64, candidate: RaftId) {
        if self.last_candidate.lock().replace(candidate) != Some(candidate) {
            self.record_term(term);
        }
    }

    /// Records that another node leads in `term`, or got this node's vote. Other candidacies do not count, because a
    /// node that is cut off from the leader has them all the time.
    pub(super) fn record_term(&self, term: u64) {
        let known = self.term_heard.fetch_max(term, Ordering::Relaxed);
        if known != 0 && term > known {
            self.peers.backoff().record_election();
        }
    }
}
