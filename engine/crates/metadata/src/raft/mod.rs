//! The local Raft node: proposals, linearizable reads, lease renewal and requests from peers. Its tasks run on the Raft
//! thread and share one [`RaftNode`].

mod compression;
mod election_timeout;
pub(crate) mod election_watch;
pub(crate) mod fast_election;
mod flow_control;
mod leader_transfer;
pub(crate) mod log;
pub(crate) mod network;
pub(crate) mod overload;
pub(crate) mod read_index;
mod runtime;
pub(crate) mod snapshots;
pub(crate) mod state_machine;
pub(crate) mod types;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::ServerState;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::clock::Clock;
use walrus_common::types::NodeId;
use walrus_peer::Peers;
use walrus_peer::control::{CallError, Incoming};
use walrus_peer::handshake::{Hello, Purpose};

use self::log::RaftLog;
use self::network::RaftConnections;
use self::read_index::ReadIndexBatcher;
use self::state_machine::View;
use self::types::{Raft, RaftId, node_of};
use crate::controller::Proposal;
use crate::controller::partition_limit::PartitionLimit;
use crate::lease::renewal::{Event, Renewal};
use crate::lease::self_check::SelfCheck;
use crate::lease::{self, Granter, Lease};
use crate::rpc::{Joined, Rejection, Reply, Request};
use crate::state::{Command, NodeInfo, Outcome};
use crate::{MetadataError, Timeouts, rpc};

/// Overall timeout of `propose`.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to retry a proposal that finds too few live nodes or a full log. After an election, all live nodes renew
/// their leases within this time.
const TOO_FEW_NODES_TIMEOUT: Duration = Duration::from_millis(1500);
/// Delay between retries.
const RETRY: Duration = Duration::from_millis(20);
/// Overall timeout of `catch_up`.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Grace period for replies that a deposed leader sent just before it was replaced.
const LATE_REPLY_GRACE: Duration = Duration::from_millis(100);
/// Timeout for handling a peer's request. The peer has retried by then, and with a full disk Raft may not respond for
/// hours.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The state shared by the tasks of the Raft thread.
pub(crate) struct RaftNode {
    pub(crate) raft: Raft,
    pub(crate) raft_id: RaftId,
    pub(crate) node_id: NodeId,
    pub(crate) cluster_id: u128,
    /// The registration of this incarnation.
    pub(crate) info: NodeInfo,
    pub(crate) log: RaftLog,
    /// Last index of the log when this process started.
    pub(crate) inherited: u64,
    pub(crate) view: Arc<View>,
    pub(crate) peers: Peers,
    pub(crate) nodes: RaftConnections,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) lease: Lease,
    /// Notified when the lease is renewed.
    pub(crate) leased: Notify,
    /// The index up to which the reconciler has updated the local partitions. Set once the broker has started.
    pub(crate) reconciled: OnceLock<watch::Receiver<u64>>,
    /// True once this incarnation has had a lease.
    pub(crate) was_leased: AtomicBool,
    pub(crate) partition_limit: PartitionLimit,
    pub(crate) granter: Mutex<Granter>,
    /// Notified when this node grants a lease.
    pub(crate) granted: Notify,
    /// True if this node has stopped acting as leader, even if Raft still reports it as one.
    pub(crate) resigned: AtomicBool,
    /// True during shutdown, which makes `resigned` permanent. Lease requests report it.
    pub(crate) stopping: AtomicBool,
    pub(crate) self_check: SelfCheck,
    pub(crate) timeouts: Timeouts,
    /// True if this process has been paused during the current backoff.
    pub(crate) is_starved: AtomicBool,
    /// The highest term in which this node has followed another one or voted for it.
    pub(crate) term_heard: AtomicU64,
    /// The other node that this one has most recently voted for.
    pub(crate) last_candidate: Mutex<Option<RaftId>>,
    pub(crate) read_index_batcher: ReadIndexBatcher,
    /// The controller's proposal queue, used while this node is the Raft leader.
    pub(crate) queue: mpsc::Sender<Proposal>,
    /// Number of the last batch that this process proposed.
    pub(crate) batches: AtomicU64,
    /// Callers of `catch_up` that will share the next `ReadIndex` request.
    pub(crate) catching_up: Mutex<Vec<oneshot::Sender<Result<(), MetadataError>>>>,
    pub(crate) catch_up_wanted: Notify,
}

impl RaftNode {
    /// Returns the node id of the Raft leader, if this node knows one.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.raft.server_metrics().borrow().current_leader.map(node_of)
    }

    /// Returns true if this node believes that it is the leader and has not resigned.
    pub(crate) fn leads(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow();
        metrics.state == ServerState::Leader
            && metrics.current_leader == Some(self.raft_id)
            && !self.resigned.load(Ordering::Acquire)
    }

    /// Returns true if `raft_id` is a voter, or may be one because a membership change is not yet applied.
    pub(crate) fn votes(&self, raft_id: RaftId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let members = &metrics.membership_config;
        let committed = *members.log_id() <= metrics.last_applied;
        !committed || members.membership().voter_ids().any(|id| id == raft_id)
    }

    pub(crate) fn granter(&self) -> MutexGuard<'_, Granter> {
        self.granter.lock()
    }

    /// Proposes a command through the Raft leader, with retries, and waits until it is applied locally.
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, MetadataError> {
        let start = Instant::now();
        let propose_timeout = self.peers.backoff().scale(PROPOSE_TIMEOUT);
        let deadline = start + propose_timeout;
        loop {
            let rejection = match self.propose_once(&command, deadline).await {
                Ok((index, outcome)) => {
                    let applied = timeout_at(deadline, self.wait_applied(index)).await;
                    return applied.map_or(Err(MetadataError::Unknown), |()| Ok(outcome));
                }
                Err(rejection) => rejection,
            };
            let retry_for = match rejection {
                Rejection::NotLeader => propose_timeout,
                Rejection::TooFewNodes { .. } | Rejection::Full => self.peers.backoff().scale(TOO_FEW_NODES_TIMEOUT),
                _ => Duration::ZERO,
            };
            if start.elapsed() + RETRY > retry_for {
                return Err(rejection.into());
            }
            sleep(RETRY).await;
        }
    }

    async fn propose_once(&self, command: &Command, deadline: Instant) -> Result<(u64, Outcome), Rejection> {
        if self.leads() {
            return timeout_at(deadline, self.lead(command.clone())).await.unwrap_or(Err(Rejection::Unknown));
        }
        let leader = self.leader().filter(|leader| *leader != self.node_id).ok_or(Rejection::NotLeader)?;
        let control = self.nodes.control(leader);
        let asked = timeout_at(deadline, rpc::call(&control, Request::Propose(command.clone())));
        // Callers retry seal commands until the state shows them, so there is no need to wait for a deposed leader.
        let is_repeated = matches!(command, Command::SealAndOpen { .. } | Command::BeginSeal { .. });
        let response = tokio::select! {
            response = asked => response,
            () = self.replaced(leader), if is_repeated => return Err(Rejection::Unknown),
        };
        match response {
            Ok(Ok(Reply::Propose(result))) => result,
            Ok(Err(CallError::NotSent(_))) => Err(Rejection::NotLeader),
            // The request was sent, but its outcome is unknown.
            _ => Err(Rejection::Unknown),
        }
    }

    /// Completes once a node other than `leader` is the leader and the grace period for late replies has passed.
    async fn replaced(&self, leader: NodeId) {
        let other = |now: Option<RaftId>| now.is_some_and(|now| node_of(now) != leader);
        // An error means that Raft has stopped, and the callers with it.
        let mut metrics = self.raft.server_metrics();
        let _ = metrics.wait_for(|metrics| other(metrics.current_leader)).await;
        sleep(LATE_REPLY_GRACE).await;
    }

    /// Submits a proposal to the local controller and waits for its outcome.
    async fn lead(&self, command: Command) -> Result<(u64, Outcome), Rejection> {
        if let Some(address) = self.new_address_of(&command)
            && let Command::RegisterNode { node_id, info } = &command
            && !self.peers.is_at(&address, *node_id, info.incarnation_id).await
        {
            return Err(Rejection::OutOfReach(address));
        }
        let (reply, outcome) = oneshot::channel();
        // The queue closes only when the thread stops, and the reply channel then fails too.
        let _ = self.queue.send(Proposal { command, reply }).await;
        outcome.await.unwrap_or(Err(Rejection::Unknown))
    }

    /// Returns the new address if `command` changes the peer address of another node. The caller must verify it: with a
    /// wrong address, an unreachable node would count as a member and could even become leader.
    fn new_address_of(&self, command: &Command) -> Option<String> {
        let Command::RegisterNode { node_id, info } = command else { return None };
        let is_news = |known: &NodeInfo| known.peer_address != info.peer_address;
        let is_news = self.view.read(|state| state.nodes.get(node_id).is_some_and(is_news));
        (is_news && *node_id != self.node_id).then(|| info.peer_address.clone())
    }

    /// Waits until the entry at `index` is applied locally.
    pub(crate) async fn wait_applied(&self, index: u64) {
        // An error means that the state machine is gone, and the callers with it.
        let _ = self.view.index().wait_for(|applied| *applied >= index).await;
    }

    /// Waits until everything committed before the call is applied locally.
    pub(crate) async fn catch_up(&self) -> Result<(), MetadataError> {
        let (sender, done) = oneshot::channel();
        self.catching_up.lock().push(sender);
        self.catch_up_wanted.notify_one();
        done.await.unwrap_or(Err(MetadataError::Stopped))
    }

    /// Serves the callers of `catch_up`. One `ReadIndex` request covers all callers that arrived before it was sent.
    pub(crate) async fn serve_catch_up(self: Arc<Self>) {
        loop {
            self.catch_up_wanted.notified().await;
            let waiting = std::mem::take(&mut *self.catching_up.lock());
            if waiting.is_empty() {
                continue;
            }
            let caught_up = async {
                let index = self.read_index().await;
                self.wait_applied(index).await;
            };
            let limit = self.peers.backoff().scale(CATCH_UP_TIMEOUT);
            let result = timeout(limit, caught_up).await.map_err(|_| MetadataError::NoLeader);
            for sender in waiting {
                // The caller may have stopped waiting.
                let _ = sender.send(result.clone());
            }
        }
    }

    /// Gets the read index from the Raft leader, retrying until it succeeds.
    async fn read_index(&self) -> u64 {
        loop {
            let result = match self.leader() {
                Some(leader) if leader == self.node_id => self.read_index_batcher.confirm().await,
                Some(leader) => {
                    let control = self.nodes.control(leader);
                    tokio::select! {
                        reply = rpc::call(&control, Request::ReadIndex) => match reply {
                            Ok(Reply::ReadIndex(result)) => result,
                            _ => Err(Rejection::NotLeader),
                        },
                        // The request is read-only, so it is safe to repeat with the new leader.
                        () = self.replaced(leader) => Err(Rejection::NotLeader),
                    }
                }
                None => Err(Rejection::NotLeader),
            };
            match result {
                Ok(index) => return index,
                Err(_) => sleep(RETRY).await,
            }
        }
    }

    /// Renews this node's lease for as long as the node is healthy.
    pub(crate) async fn hold_lease(self: Arc<Self>) {
        let mut metrics = self.raft.server_metrics();
        let mut applied = self.view.index();
        let (clock, backoff) = (Arc::clone(&self.clock), Arc::clone(self.peers.backoff()));
        let mut renewal = Renewal::new(clock, self.lease.clone(), self.timeouts.lease, backoff);
        let mut rejected = false;
        loop {
            self.lease.set_sole_member(self.view.read(|state| state.nodes.keys().eq([&self.node_id])));
            tokio::select! {
                event = renewal.next() => match event {
                    // Check again soon, or as soon as another entry is applied.
                    Event::Due if !self.is_healthy() => {
                        applied.borrow_and_update();
                        rejected = true;
                        renewal.postpone();
                    }
                    Event::Due => {
                        applied.borrow_and_update();
                        rejected = false;
                        let (raft_node, wanted) = (Arc::clone(&self), renewal.wanted());
                        renewal.send(async move { raft_node.request_lease(wanted).await });
                    }
                    Event::Granted => {
                        self.was_leased.store(true, Ordering::Release);
                        self.view.events.set_caught_up();
                        self.leased.notify_waiters();
                    }
                    Event::Rejected => rejected = true,
                },
                // A new leader does not know about this lease, so renew immediately.
                _ = metrics.changed(), if metrics.has_changed().is_ok() => {
                    self.self_check.clear_pending();
                    sleep(Duration::from_millis(1)).await;
                    renewal.hurry();
                }
                // The applied entries may include this incarnation's registration.
                _ = applied.changed(), if rejected => renewal.hurry(),
            }
        }
    }

    /// Requests a lease once, and waits until this node has applied the index that the grant names. Returns the
    /// length that was granted.
    pub(crate) async fn request_lease(&self, wanted: Duration) -> Result<Duration, Rejection> {
        let (node_id, incarnation_id, length_ms) = (self.node_id, self.info.incarnation_id, lease::to_ms(wanted));
        let full = self.self_check.store.write_error().is_some() || self.view.snapshot_failed();
        let stopping = self.stopping.load(Ordering::Acquire);
        self.granter().record_stopping(node_id, stopping);
        let grant = match self.leader() {
            Some(leader) if leader == node_id => self.grant(node_id, incarnation_id, full, length_ms).await,
            Some(leader) => {
                let request = Request::Lease { node_id, incarnation_id, full, length_ms, stopping };
                match rpc::call(&self.nodes.control(leader), request).await {
                    Ok(Reply::Lease(result)) => result,
                    _ => Err(Rejection::NotLeader),
                }
            }
            None => Err(Rejection::NotLeader),
        }?;
        self.catch_up_with_grant(grant.index).await;
        Ok(lease::from_ms(grant.length_ms))
    }

    /// Serves requests from other nodes, each in its own task.
    pub(crate) async fn serve(self: Arc<Self>, mut incoming: mpsc::Receiver<Incoming>) {
        while let Some(Incoming { from, body, reply }) = incoming.recv().await {
            let this = Arc::clone(&self);
            tokio::spawn(async move {
                let response = match Request::decode(&body) {
                    Ok(request) => {
                        timeout(this.peers.backoff().scale(REQUEST_TIMEOUT), this.handle_request(&from, request))
                            .await
                            .unwrap_or_else(|_| Reply::Bad("the request timed out".into()))
                    }
                    Err(error) => Reply::Bad(error),
                };
                // The connection may have closed.
                let _ = reply.send(response.encode());
            });
        }
    }

    async fn handle_request(&self, from: &Hello, request: Request) -> Reply {
        if from.purpose == Purpose::Join && !matches!(request, Request::Join { .. }) {
            return Reply::Bad("this connection accepts only join requests".into());
        }
        let meant = |target: RaftId| target == self.raft_id;
        match request {
            Request::Append { target, request } if meant(target) => {
                self.record_term(request.vote.leader_id.term);
                self.log.election_timer().heard();
                Reply::Append(flow_control::append(&self.raft, &self.log, request).await)
            }
            Request::Vote { target, request } if meant(target) => {
                let response = self.raft.vote(request).await;
                if let Some(granted) = response.as_ref().ok().filter(|response| response.vote_granted) {
                    self.record_vote(granted.vote.leader_id.term, granted.vote.leader_id.node_id);
                }
                Reply::Vote(response)
            }
            Request::Snapshot { target, piece } if meant(target) => {
                Reply::Snapshot(self.raft.install_snapshot(piece).await)
            }
            Request::Append { .. } | Request::Vote { .. } | Request::Snapshot { .. } => {
                Reply::Bad("the request is for another Raft id".into())
            }
            Request::Propose(command) => {
                Reply::Propose(if self.leads() { self.lead(command).await } else { Err(Rejection::NotLeader) })
            }
            Request::ReadIndex => Reply::ReadIndex(self.read_index_batcher.confirm().await),
            Request::Lease { node_id, incarnation_id, full, length_ms, stopping } => {
                self.granter().record_stopping(node_id, stopping);
                Reply::Lease(self.grant(node_id, incarnation_id, full, length_ms).await)
            }
            Request::Elect { target } if meant(target) => {
                // Fails only if Raft has stopped.
                let _ = self.raft.trigger().elect().await;
                Reply::Elect
            }
            Request::Elect { .. } => Reply::Bad("the request is for another Raft id".into()),
            Request::Join { node_id, info } => {
                self.admit_node(node_id, info).await.unwrap_or_else(|rejection| Reply::Join(Err(rejection)))
            }
        }
    }

    /// Registers a node with an empty directory under its next generation.
    async fn admit_node(&self, node_id: NodeId, info: NodeInfo) -> Result<Reply, Rejection> {
        // Choose the generation before verifying that this incarnation is still waiting to join. A delayed request,
        // arriving after this or another incarnation was admitted, then changes nothing.
        self.catch_up().await.map_err(|_| Rejection::NotLeader)?;
        if self.view.read(|state| state.nodes.is_empty()) {
            // The founder registers first, because that sets the cluster's feature level.
            return Err(Rejection::NotRegistered);
        }
        let generation = self.view.read(|state| {
            let known = state.nodes.get(&node_id).filter(|_| injected_bugs::is_on(Bug::OldVoterReturns));
            known.map_or_else(|| state.generation_to_join(node_id, &info), |known| known.generation)
        });
        if !self.peers.is_waiting_at(&info.peer_address, node_id, info.incarnation_id).await {
            return Err(Rejection::OutOfReach(info.peer_address));
        }
        let command = Command::RegisterNode { node_id, info: NodeInfo { generation, ..info } };
        match self.propose(command).await {
            Ok(Outcome::Registered(generation)) => {
                let former_cluster_ids = self.peers.former_clusters().iter().map(|id| format!("{id:032x}")).collect();
                Ok(Reply::Join(Ok(Joined {
                    cluster_id: format!("{:032x}", self.cluster_id),
                    generation,
                    former_cluster_ids,
                })))
            }
            Ok(Outcome::UnsupportedLevel(level)) => Ok(Reply::UnsupportedLevel(level)),
            Err(MetadataError::NodeIdInUse(node_id)) => Err(Rejection::NodeIdInUse(node_id)),
            Err(MetadataError::OutOfReach(address)) => Err(Rejection::OutOfReach(address)),
            Err(MetadataError::Unknown) => Err(Rejection::Unknown),
            _ => Err(Rejection::NotLeader),
        }
    }

    /// Returns the next batch number. Do not await between this call and proposing the batch: numbers must reach the
    /// log in order.
    pub(crate) fn next_batch(&self) -> u64 {
        self.batches.fetch_add(1, Ordering::AcqRel) + 1
    }
}
