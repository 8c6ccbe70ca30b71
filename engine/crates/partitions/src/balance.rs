//! The state that the balancer shares with the rest of the node.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, mpsc, oneshot};
use walrus_common::collections::SmallMap;
use walrus_common::types::{DiskUsage, HandoverCause, NodeId};
use walrus_metadata::balance::Handover;

/// Handovers for this node to carry out, and the channel that confirms them.
type Request = (Vec<Handover>, oneshot::Sender<()>);

/// The requests for handovers, and the progress of balancing.
pub struct Balance {
    sender: mpsc::Sender<Request>,
    receiver: AsyncMutex<mpsc::Receiver<Request>>,
    progress: Mutex<Progress>,
}

/// What balancing has done on this node.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// Number of open segments that this node has rolled over on request.
    pub handovers: BTreeMap<HandoverCause, u64>,
    /// Number of balancing rounds that considered all nodes and found nothing to move. `walrus-cli cluster rebalance`
    /// waits until this number increases.
    pub balanced_checks: u64,
    /// Number of partitions that the last of those rounds would have moved, had it ignored pressure and slow links.
    pub held_back_partitions: u64,
    /// Size of the sealed segments that have moved to this node.
    pub moved_bytes: u64,
    /// The disks of all nodes, as of this node's last plan.
    pub disks: SmallMap<NodeId, DiskUsage>,
}

impl Default for Balance {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(1);
        Balance { sender, receiver: AsyncMutex::new(receiver), progress: Mutex::default() }
    }
}

impl Balance {
    pub fn progress(&self) -> Progress {
        self.progress.lock().clone()
    }

    /// Records progress.
    pub fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress.lock());
    }

    /// Asks this node's balancer task to carry out the handovers, and waits until it has. Returns false if another
    /// request is already queued, or if the node is shutting down or has no lease.
    pub(crate) async fn request(&self, handovers: Vec<Handover>) -> bool {
        let (confirm, confirmed) = oneshot::channel();
        self.sender.try_send((handovers, confirm)).is_ok() && confirmed.await.is_ok()
    }

    /// Waits for the next request.
    pub async fn next_request(&self) -> Option<Request> {
        self.receiver.lock().await.recv().await
    }
}
