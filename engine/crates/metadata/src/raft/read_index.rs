//! Batches Raft `ReadIndex` rounds, in which a quorum confirms that this node is still the leader. One round serves all
//! callers that arrived before it began.

use std::sync::Arc;
use std::time::Duration;

use openraft::LogIdOptionExt;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

use super::RaftNode;
use crate::rpc::Rejection;
use crate::state::State;

/// Timeout for a quorum to respond.
const ROUND_TIMEOUT: Duration = Duration::from_millis(500);
/// A round is abandoned after this many timeouts.
const ROUNDS_AWAITED: u32 = 8;

type Waiting = oneshot::Sender<Result<u64, Rejection>>;

/// The callers waiting for the next round.
#[derive(Default)]
pub(crate) struct ReadIndexBatcher {
    waiting: Mutex<Vec<Waiting>>,
    wanted: Notify,
}

impl ReadIndexBatcher {
    /// Returns the read index, after a round that starts after this call has confirmed that this node is the leader and
    /// has applied an entry of its own term.
    pub(crate) async fn confirm(&self) -> Result<u64, Rejection> {
        let (sender, confirmed) = oneshot::channel();
        self.waiting.lock().push(sender);
        self.wanted.notify_one();
        confirmed.await.unwrap_or(Err(Rejection::NotLeader))
    }

    fn take(&self) -> Vec<Waiting> {
        std::mem::take(&mut self.waiting.lock())
    }
}

/// Runs rounds on demand, one at a time.
pub(crate) async fn run(raft_node: Arc<RaftNode>) {
    loop {
        raft_node.read_index_batcher.wanted.notified().await;
        let waiting = raft_node.read_index_batcher.take();
        if waiting.is_empty() {
            continue;
        }
        // Read the term first, so that the round confirms this leadership or a later one.
        let term = raft_node.granter().term();
        // A leader that restarts within its term remains leader, but openraft does not initially know how much of its
        // log was committed. The read index must therefore cover all inherited entries.
        let held = raft_node.log.last_index().min(raft_node.inherited);
        let result = if raft_node.leads() {
            let round = tokio::spawn(round(Arc::clone(&raft_node)));
            match timeout(raft_node.peers.backoff().scale(ROUND_TIMEOUT), round).await {
                Ok(Ok(Some(index))) => Ok(index.max(held)),
                _ => Err(Rejection::NotLeader),
            }
        } else {
            // A round acts as a heartbeat, which would delay a leadership transfer.
            Err(Rejection::NotLeader)
        };
        // The lease limit is known only once the inherited entries are applied.
        if let (Some(term), Ok(index)) = (term, &result)
            && *raft_node.view.index().borrow() >= *index
        {
            let limit = raft_node.view.read(State::lease_limit);
            let (mut granter, factor) = (raft_node.granter(), raft_node.peers.backoff().factor());
            if granter.confirm(term, limit) && factor > 1 {
                // A slow election may have outlasted every lease, so give the nodes time to ask for a new one.
                granter.postpone_expiry(raft_node.clock.now().plus(raft_node.timeouts.lease * factor));
            }
        }
        for sender in waiting {
            // The caller may have stopped waiting.
            let _ = sender.send(result.clone());
        }
    }
}

/// Runs one round and returns the read index. It continues after its timeout, because a late success shows that the
/// quorum is slow rather than lost. No lease is granted meanwhile, so nothing else would start a backoff.
async fn round(raft_node: Arc<RaftNode>) -> Option<u64> {
    let (began, backoff) = (Instant::now(), raft_node.peers.backoff());
    let confirmed = timeout(ROUNDS_AWAITED * backoff.scale(ROUND_TIMEOUT), raft_node.raft.ensure_linearizable()).await;
    let index = confirmed.ok()?.ok()?.index().unwrap_or(0);
    backoff.record_delay(began.elapsed(), raft_node.timeouts.lease / 2);
    Some(index)
}
