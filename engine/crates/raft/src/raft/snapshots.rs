//! Decides when to take a snapshot of the metadata and purge the Raft log. openraft's own policy counts entries, but
//! the log file is limited in bytes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::RaftNode;

/// How often the log size is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Triggers snapshots and log purges according to the size of the log.
pub(crate) async fn run(raft_node: Arc<RaftNode>) {
    loop {
        // Wake up when the log has grown, or after the interval.
        let _ = timeout(CHECK_INTERVAL, raft_node.log.grown()).await;
        let index = raft_node.view.snapshot_index();
        if let Some(upto) = raft_node.log.purge_upto(index) {
            // Fails only if Raft has stopped.
            let _ = raft_node.raft.trigger().purge_log(upto).await;
        }
        if (raft_node.log.wants_snapshot() || raft_node.view.snapshot_failed() || raft_node.view.needs_snapshot())
            && raft_node.view.applied_index() > index
        {
            let _ = raft_node.raft.trigger().snapshot().await;
            // The purge follows once the snapshot is durable.
            let _ = timeout(CHECK_INTERVAL, raft_node.view.wait_snapshot(index)).await;
            raft_node.log.wake_snapshots();
        }
    }
}
