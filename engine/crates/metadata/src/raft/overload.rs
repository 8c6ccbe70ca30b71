//! Observes the symptoms of overload that the Raft thread can see, and reports them to the
//! [backoff](walrus_peer::backoff): pauses of this process, and elections. [`crate::lease::renewal`] reports slow
//! grants.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::RaftNode;

/// A timer that is this late indicates that the process was paused, or waited for a processor.
pub(crate) const PAUSE_THRESHOLD: Duration = Duration::from_millis(150);
/// Interval between measurements.
const INTERVAL: Duration = Duration::from_millis(100);

/// Measures how late this thread wakes up, and lowers the backoff again once the cluster is calm.
pub(crate) async fn watch_pauses(raft_node: Arc<RaftNode>) {
    let backoff = raft_node.peers.backoff();
    loop {
        let began = Instant::now();
        sleep(INTERVAL).await;
        let pause = began.elapsed().saturating_sub(INTERVAL);
        if backoff.record_delay(pause, PAUSE_THRESHOLD) {
            raft_node.log.election_timer().paused();
        }
        backoff.relax();
        if pause > PAUSE_THRESHOLD || backoff.factor() == 1 {
            raft_node.is_starved.store(pause > PAUSE_THRESHOLD, Ordering::Relaxed);
        }
    }
}

impl RaftNode {
    /// Records that another node is a candidate or the leader in `term`. This node's own candidacies do not count,
    /// because it also has those while it is cut off.
    pub(super) fn record_term(&self, term: u64) {
        let known = self.term_heard.fetch_max(term, Ordering::Relaxed);
        if known != 0 && term > known {
            self.peers.backoff().record_election();
        }
    }
}
