//! Linearizable reads. In a `ReadIndex` round, a quorum confirms that the leader still leads, and so that its commit
//! index is current. Any node can then catch up with that index.

use std::sync::Arc;
use std::time::Duration;

use openraft::raft::linearizable_read::LinearizerOption;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};
use walrus_metadata::state::State;

use super::{RETRY, RaftNode};
use crate::MetadataError;
use crate::rpc::{Rejection, Reply, Request};

/// Timeout for a quorum to respond.
const ROUND_TIMEOUT: Duration = Duration::from_millis(500);
/// A round is abandoned after this many timeouts.
const ROUNDS_AWAITED: u32 = 8;
/// Overall timeout of [`ReadIndex::catch_up`].
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// The callers that wait for a read index.
pub(crate) struct ReadIndex {
    rounds: Waiters<Result<u64, Rejection>>,
    catch_ups: Waiters<Result<(), MetadataError>>,
}

impl ReadIndex {
    pub(crate) fn new() -> Self {
        ReadIndex { rounds: Waiters::new(), catch_ups: Waiters::new() }
    }

    /// Returns the read index, after a round that starts after this call has confirmed that this node is the leader and
    /// has applied an entry of its own term.
    pub(crate) async fn confirm(&self) -> Result<u64, Rejection> {
        self.rounds.wait().await.unwrap_or(Err(Rejection::NotLeader))
    }

    /// Waits until everything committed before the call is applied locally.
    pub(crate) async fn catch_up(&self) -> Result<(), MetadataError> {
        self.catch_ups.wait().await.unwrap_or(Err(MetadataError::Stopped))
    }
}

/// Callers that share the result of the next run of some work. They never join a run that has begun, because its result
/// may be older than their call.
struct Waiters<T> {
    waiting: Mutex<Vec<oneshot::Sender<T>>>,
    wanted: Notify,
}

impl<T: Clone> Waiters<T> {
    fn new() -> Self {
        Waiters { waiting: Mutex::default(), wanted: Notify::new() }
    }

    /// Returns the result of the next run, or `None` if the Raft thread stops during it.
    async fn wait(&self) -> Option<T> {
        let (sender, result) = oneshot::channel();
        self.waiting.lock().push(sender);
        self.wanted.notify_one();
        result.await.ok()
    }

    /// Runs `work` whenever callers wait, one run at a time.
    async fn serve<F: Future<Output = T>>(&self, work: impl Fn() -> F) {
        loop {
            self.wanted.notified().await;
            let waiting = std::mem::take(&mut *self.waiting.lock());
            if waiting.is_empty() {
                continue;
            }
            let result = work().await;
            for sender in waiting {
                // The caller may have stopped waiting.
                let _ = sender.send(result.clone());
            }
        }
    }
}

/// Serves the callers of [`ReadIndex::confirm`].
pub(crate) async fn serve_rounds(raft_node: Arc<RaftNode>) {
    raft_node.read_index.rounds.serve(|| confirm_leadership(&raft_node)).await;
}

/// Serves the callers of [`ReadIndex::catch_up`].
pub(crate) async fn serve_catch_ups(raft_node: Arc<RaftNode>) {
    let catch_up = || async {
        let caught_up = async { raft_node.wait_applied(ask_leader(&raft_node).await).await };
        timeout(raft_node.peers.backoff().scale(CATCH_UP_TIMEOUT), caught_up).await.map_err(|_| MetadataError::NoLeader)
    };
    raft_node.read_index.catch_ups.serve(catch_up).await;
}

/// Gets the read index from the Raft leader, retrying until it succeeds.
async fn ask_leader(raft_node: &RaftNode) -> u64 {
    loop {
        let index = match raft_node.leader() {
            Some(leader) if leader == raft_node.node_id => raft_node.read_index.confirm().await.ok(),
            Some(leader) => tokio::select! {
                reply = raft_node.call(leader, Request::ReadIndex) => match reply {
                    Ok(Reply::ReadIndex(result)) => result.ok(),
                    _ => None,
                },
                // The request is read-only, so it is safe to repeat with the new leader.
                () = raft_node.replaced(leader) => None,
            },
            None => None,
        };
        match index {
            Some(index) => return index,
            None => sleep(RETRY).await,
        }
    }
}

/// Runs a `ReadIndex` round and returns the read index if it succeeds in time. The first successful round of a term
/// also allows this node to start granting leases.
async fn confirm_leadership(raft_node: &Arc<RaftNode>) -> Result<u64, Rejection> {
    if !raft_node.leads() {
        // Do not start a round after resigning. Its messages act as heartbeats, which would delay the successor's
        // election.
        return Err(Rejection::NotLeader);
    }
    // Read the term before the round. If it were read afterwards, this node could have been re-elected in between, and
    // the new term would count as confirmed by a round that ran in the old one.
    let term = raft_node.granter.term();
    let round = tokio::spawn(round(Arc::clone(raft_node)));
    let Ok(Ok(Some(index))) = timeout(raft_node.peers.backoff().scale(ROUND_TIMEOUT), round).await else {
        return Err(Rejection::NotLeader);
    };
    // The round has waited until the entries of earlier leaders were applied, so the state now has the limit on the
    // length of the leases that they may have granted.
    if let Some(term) = term {
        let factor = raft_node.peers.backoff().factor();
        if raft_node.granter.confirm(term, raft_node.view.read(State::lease_limit)) && factor > 1 {
            // A slow election may have outlasted every lease, so give the nodes time to ask for a new one.
            raft_node.granter.postpone_expiry(raft_node.clock.now().plus(raft_node.timeouts.lease * factor));
        }
    }
    Ok(index)
}

/// Runs one round and returns the read index. The round continues after its caller has timed out, because a late
/// success shows that the quorum is slow rather than lost, and raises the backoff. Slow lease grants cannot raise it
/// instead, because no lease is granted while rounds time out.
async fn round(raft_node: Arc<RaftNode>) -> Option<u64> {
    let began = Instant::now();
    let backoff = raft_node.peers.backoff();
    let time = ROUNDS_AWAITED * backoff.scale(ROUND_TIMEOUT);
    // Require acknowledgements of heartbeats that are sent after this point. Counting earlier ones would amount to a
    // leader lease, which is safe only under an assumption about clock drift.
    let fresh_quorum = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(time);
    let index = timeout(time, raft_node.raft.ensure_linearizable(fresh_quorum)).await.ok()?.ok()?.index();
    // openraft refuses proposals once a quorum takes longer than the leader stickiness to respond, so a round that slow
    // must raise the backoff too.
    let tolerated = (raft_node.timeouts.lease / 2).min(raft_node.timeouts.leader_stickiness());
    backoff.record_delay(began.elapsed(), tolerated);
    Some(index)
}
