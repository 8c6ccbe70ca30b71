//! Reports pauses of this process to the [backoff](walrus_peer::backoff). The other symptoms of overload are frequent
//! [elections](super::election) and slow lease grants.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{RaftNode, clock};

/// Interval between measurements.
const INTERVAL: Duration = Duration::from_millis(100);
const _: () = assert!(INTERVAL.as_millis() < clock::STEP_MAX.as_millis());

/// Measures how late this thread wakes up, keeps the Raft clock running, and lowers the backoff again once the cluster
/// is calm.
pub(crate) async fn watch_pauses(raft_node: Arc<RaftNode>) {
    let backoff = raft_node.peers.backoff();
    let tolerated = raft_node.timeouts.tolerated_pause();
    loop {
        let began = Instant::now();
        sleep(INTERVAL).await;
        let pause = began.elapsed().saturating_sub(INTERVAL);
        raft_node.raft_clock.now();
        backoff.record_delay(pause, tolerated);
        backoff.relax();
        if pause > tolerated || backoff.symptoms_factor() == 1 {
            raft_node.holder.self_check().set_starved(pause > tolerated);
        }
        // A backoff slows the Raft clock, and with it openraft's heartbeats. Send extra ones, or a follower whose clock
        // runs at normal speed would time out and start an election.
        if backoff.factor() > 1 && raft_node.leads() {
            // Fails only if Raft has stopped.
            let _ = raft_node.raft.trigger().heartbeat().await;
        }
    }
}
