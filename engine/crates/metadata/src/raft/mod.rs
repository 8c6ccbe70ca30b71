//! What runs on the Raft thread: one agent a node, shared by its tasks.

mod compression;
mod election_timeout;
pub(crate) mod fast_election;
mod flow_control;
mod leader_transfer;
pub(crate) mod log;
pub(crate) mod network;
pub(crate) mod read_index;
mod runtime;
pub(crate) mod state_machine;
pub(crate) mod types;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use openraft::ServerState;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::clock::Clock;
use walrus_common::platform::lock::lock;
use walrus_peer::Peers;
use walrus_peer::control::{CallError, Incoming};
use walrus_peer::handshake::{Hello, Purpose};

use self::log::RaftLog;
use self::network::Nodes;
use self::read_index::ReadIndexBatcher;
use self::state_machine::View;
use self::types::{NodeId, Raft, node_of};
use crate::controller::Queued;
use crate::lease::renewal::{Event, Renewal};
use crate::lease::self_check::SelfCheck;
use crate::lease::{Granter, Lease};
use crate::rpc::{Joined, Refused, Reply, Request};
use crate::state::{Command, NodeInfo, Outcome};
use crate::{MetadataError, rpc};

/// From the call of `propose` to its answer.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Nodes renew their leases within this much of an election, so that a proposal that finds too
/// few of them alive is tried again for so long.
const TOO_FEW_PATIENCE: Duration = Duration::from_millis(1500);
/// Between two tries.
const RETRY: Duration = Duration::from_millis(20);
/// From the call of `catch_up` to its failure.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// What a leader that was replaced has answered just before that arrives within this time.
const LAST_ANSWERS: Duration = Duration::from_millis(100);
/// Whoever asked has given up by then, and asks again: while a disk is full, Raft may hold its answers back for hours.
const ANSWER_TIME: Duration = Duration::from_secs(10);

/// Everything that the tasks of the Raft thread share.
pub(crate) struct RaftNode {
    pub(crate) raft: Raft,
    pub(crate) raft_id: NodeId,
    pub(crate) node_id: u64,
    pub(crate) cluster_id: u128,
    /// As whom this run registers.
    pub(crate) info: NodeInfo,
    pub(crate) log: RaftLog,
    /// Last index of the log when this process started.
    pub(crate) inherited: u64,
    pub(crate) view: Arc<View>,
    pub(crate) peers: Peers,
    pub(crate) nodes: Nodes,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) lease: Lease,
    /// The lease was renewed.
    pub(crate) leased: Notify,
    /// Up to where the topics are in step with the state, once somebody follows it.
    pub(crate) followed: OnceLock<watch::Receiver<u64>>,
    /// This run has had a lease.
    pub(crate) was_leased: AtomicBool,
    pub(crate) granter: Mutex<Granter>,
    /// It leads no more, whatever Raft still says.
    pub(crate) resigned: AtomicBool,
    /// And it never will again.
    pub(crate) stopping: AtomicBool,
    pub(crate) self_check: SelfCheck,
    /// Voters refuse everyone for so long after they heard from a leader: the longest election timeout.
    pub(crate) loyalty: Duration,
    pub(crate) rounds: ReadIndexBatcher,
    /// Proposals for this node as the Raft leader.
    pub(crate) queue: mpsc::Sender<Queued>,
    /// Number of the last batch that this process proposed.
    pub(crate) batches: AtomicU64,
    /// Callers of `catch_up` that share the next question.
    pub(crate) catching_up: Mutex<Vec<oneshot::Sender<Result<(), MetadataError>>>>,
    pub(crate) catch_up_wanted: Notify,
}

impl RaftNode {
    /// The Raft leader's node, as far as this node knows.
    pub(crate) fn leader(&self) -> Option<u64> {
        self.raft.server_metrics().borrow().current_leader.map(node_of)
    }

    /// Does this node lead, as far as it knows?
    pub(crate) fn leads(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow();
        metrics.state == ServerState::Leader
            && metrics.current_leader == Some(self.raft_id)
            && !self.resigned.load(Ordering::Acquire)
    }

    /// Does a node vote, or will it perhaps, once a change of the members is over?
    pub(crate) fn votes(&self, raft_id: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let members = &metrics.membership_config;
        let committed = *members.log_id() <= metrics.last_applied;
        !committed || members.membership().voter_ids().any(|id| id == raft_id)
    }

    pub(crate) fn granter(&self) -> MutexGuard<'_, Granter> {
        lock(&self.granter)
    }

    /// Proposes a change wherever the Raft leader is; returns once it is applied here.
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, MetadataError> {
        let start = Instant::now();
        let deadline = start + PROPOSE_TIMEOUT;
        loop {
            let refused = match self.propose_once(&command, deadline).await {
                Ok((index, outcome)) => {
                    let applied = timeout_at(deadline, self.wait_applied(index)).await;
                    return applied.map_or(Err(MetadataError::Unknown), |()| Ok(outcome));
                }
                Err(refused) => refused,
            };
            let patience = match refused {
                Refused::NotLeader => PROPOSE_TIMEOUT,
                Refused::TooFewNodes { .. } | Refused::Full => TOO_FEW_PATIENCE,
                _ => Duration::ZERO,
            };
            if start.elapsed() + RETRY > patience {
                return Err(refused.into());
            }
            sleep(RETRY).await;
        }
    }

    async fn propose_once(&self, command: &Command, deadline: Instant) -> Result<(u64, Outcome), Refused> {
        if self.leads() {
            return timeout_at(deadline, self.lead(command.clone())).await.unwrap_or(Err(Refused::Unknown));
        }
        let leader = self.leader().filter(|leader| *leader != self.node_id).ok_or(Refused::NotLeader)?;
        let control = self.nodes.control(leader);
        let asked = timeout_at(deadline, rpc::call(&control, Request::Propose(command.clone())));
        // Whoever closes segments repeats that until the metadata show it, and need not wait for a leader that was replaced.
        let is_repeated = matches!(command, Command::SealAndOpen { .. } | Command::BeginSeal { .. });
        let answer = tokio::select! {
            answer = asked => answer,
            () = self.replaced(leader), if is_repeated => return Err(Refused::Unknown),
        };
        match answer {
            Ok(Ok(Reply::Propose(result))) => result,
            Ok(Err(CallError::NotSent(_))) => Err(Refused::NotLeader),
            // Sent, and nobody knows what became of it.
            _ => Err(Refused::Unknown),
        }
    }

    /// Returns once another node than this one leads, and its answers had the time to come.
    async fn replaced(&self, leader: u64) {
        let other = |now: Option<NodeId>| now.is_some_and(|now| node_of(now) != leader);
        // An error means that Raft has stopped, and with it whoever waits.
        let mut metrics = self.raft.server_metrics();
        let _ = metrics.wait_for(|metrics| other(metrics.current_leader)).await;
        sleep(LAST_ANSWERS).await;
    }

    /// Hands a proposal to the queue of this node, which leads as far as it knows.
    async fn lead(&self, command: Command) -> Result<(u64, Outcome), Refused> {
        if let Some(address) = self.new_address_of(&command)
            && let Command::RegisterNode { node_id, info } = &command
            && !self.peers.is_at(&address, *node_id, info.incarnation_id).await
        {
            return Err(Refused::OutOfReach(address));
        }
        let (reply, outcome) = oneshot::channel();
        // The queue ends only with the thread; then nobody hears the answer either.
        let _ = self.queue.send(Queued { command, reply }).await;
        outcome.await.unwrap_or(Err(Refused::Unknown))
    }

    /// Where another node says that it listens now, if that is news. With a wrong address it would count as one of them, and
    /// could even come to lead, while nobody reaches it.
    fn new_address_of(&self, command: &Command) -> Option<String> {
        let Command::RegisterNode { node_id, info } = command else { return None };
        let is_news = |known: &NodeInfo| known.peer_address != info.peer_address;
        let is_news = self.view.read(|state| state.nodes.get(node_id).is_some_and(is_news));
        (is_news && *node_id != self.node_id).then(|| info.peer_address.clone())
    }

    /// Returns once the entry is applied here.
    pub(crate) async fn wait_applied(&self, index: u64) {
        // An error means that the state machine is gone, and with it everyone who asks.
        let _ = self.view.index().wait_for(|applied| *applied >= index).await;
    }

    /// Returns once everything that was committed before the call is applied here.
    pub(crate) async fn catch_up(&self) -> Result<(), MetadataError> {
        let (sender, done) = oneshot::channel();
        lock(&self.catching_up).push(sender);
        self.catch_up_wanted.notify_one();
        done.await.unwrap_or(Err(MetadataError::Stopped))
    }

    /// Asks for the read index, once for all who have come before the question leaves.
    pub(crate) async fn answer_catch_up(self: Arc<Self>) {
        loop {
            self.catch_up_wanted.notified().await;
            let waiting = std::mem::take(&mut *lock(&self.catching_up));
            if waiting.is_empty() {
                continue;
            }
            let caught_up = async {
                let index = self.read_index().await;
                self.wait_applied(index).await;
            };
            let result = timeout(CATCH_UP_TIMEOUT, caught_up).await.map_err(|_| MetadataError::NoLeader);
            for sender in waiting {
                // Whoever no longer waits does not mind.
                let _ = sender.send(result.clone());
            }
        }
    }

    /// The read index of the Raft leader; asks until there is one.
    async fn read_index(&self) -> u64 {
        loop {
            let result = match self.leader() {
                Some(leader) if leader == self.node_id => self.rounds.confirm().await,
                Some(leader) => {
                    let control = self.nodes.control(leader);
                    tokio::select! {
                        reply = rpc::call(&control, Request::ReadIndex) => match reply {
                            Ok(Reply::ReadIndex(result)) => result,
                            _ => Err(Refused::NotLeader),
                        },
                        // To ask the next one changes nothing.
                        () = self.replaced(leader) => Err(Refused::NotLeader),
                    }
                }
                None => Err(Refused::NotLeader),
            };
            match result {
                Ok(index) => return index,
                Err(_) => sleep(RETRY).await,
            }
        }
    }

    /// Keeps this node's lease.
    pub(crate) async fn hold_lease(self: Arc<Self>) {
        let mut metrics = self.raft.server_metrics();
        let mut applied = self.view.index();
        let mut renewal = Renewal::new(Arc::clone(&self.clock), self.lease.clone());
        let mut refused = false;
        loop {
            self.lease.set_sole_member(self.view.read(|state| state.nodes.keys().eq([&self.node_id])));
            tokio::select! {
                event = renewal.next() => match event {
                    // What is applied may change that; else it is looked at again soon.
                    Event::Due if !self.is_fit() => {
                        applied.borrow_and_update();
                        refused = true;
                        renewal.put_off();
                    }
                    Event::Due => {
                        applied.borrow_and_update();
                        refused = false;
                        let agent = Arc::clone(&self);
                        renewal.send(async move { agent.ask_lease().await });
                    }
                    Event::Granted => {
                        self.was_leased.store(true, Ordering::Release);
                        self.leased.notify_waiters();
                    }
                    Event::Refused => refused = true,
                },
                // A new leader does not know of the lease yet.
                _ = metrics.changed(), if metrics.has_changed().is_ok() => {
                    self.self_check.forgive();
                    sleep(Duration::from_millis(1)).await;
                    renewal.hurry();
                }
                // The registration may be among what was applied.
                _ = applied.changed(), if refused => renewal.hurry(),
            }
        }
    }

    /// Asks for a lease once. The grant counts only once this node has caught up with what it names.
    async fn ask_lease(&self) -> Result<(), Refused> {
        let full = self.self_check.store.refusal().is_some() || self.view.snapshot_failed();
        let index = match self.leader() {
            Some(leader) if leader == self.node_id => self.grant(self.node_id, self.info.incarnation_id, full).await,
            Some(leader) => {
                let request = Request::Lease { node_id: self.node_id, incarnation_id: self.info.incarnation_id, full };
                match rpc::call(&self.nodes.control(leader), request).await {
                    Ok(Reply::Lease(result)) => result,
                    _ => Err(Refused::NotLeader),
                }
            }
            None => Err(Refused::NotLeader),
        }?;
        self.catch_up_with_grant(index).await;
        Ok(())
    }

    /// Answers what other nodes ask.
    pub(crate) async fn serve(self: Arc<Self>, mut incoming: mpsc::Receiver<Incoming>) {
        while let Some(Incoming { from, body, reply }) = incoming.recv().await {
            let this = Arc::clone(&self);
            tokio::spawn(async move {
                let answer = match Request::decode(&body) {
                    Ok(request) => timeout(ANSWER_TIME, this.answer(&from, request))
                        .await
                        .unwrap_or_else(|_| Reply::Bad("it took too long".into())),
                    Err(error) => Reply::Bad(error),
                };
                // A connection that is gone takes no reply.
                let _ = reply.send(answer.encode());
            });
        }
    }

    async fn answer(&self, from: &Hello, request: Request) -> Reply {
        if from.purpose == Purpose::Join && !matches!(request, Request::Join { .. }) {
            return Reply::Bad("this connection is for joining".into());
        }
        let meant = |target: NodeId| target == self.raft_id;
        match request {
            Request::Append { target, request } if meant(target) => {
                Reply::Append(flow_control::append(&self.raft, &self.log, request).await)
            }
            Request::Vote { target, request } if meant(target) => Reply::Vote(self.raft.vote(request).await),
            Request::Snapshot { target, piece } if meant(target) => {
                Reply::Snapshot(self.raft.install_snapshot(piece).await)
            }
            Request::Append { .. } | Request::Vote { .. } | Request::Snapshot { .. } => {
                Reply::Bad("another Raft id was meant".into())
            }
            Request::Propose(command) => {
                Reply::Propose(if self.leads() { self.lead(command).await } else { Err(Refused::NotLeader) })
            }
            Request::ReadIndex => Reply::ReadIndex(self.rounds.confirm().await),
            Request::Lease { node_id, incarnation_id, full } => {
                Reply::Lease(self.grant(node_id, incarnation_id, full).await)
            }
            Request::Elect { target } if meant(target) => {
                // It fails only if Raft has stopped.
                let _ = self.raft.trigger().elect().await;
                Reply::Elect
            }
            Request::Elect { .. } => Reply::Bad("another Raft id was meant".into()),
            Request::Join { node_id, info } => Reply::Join(self.let_in(node_id, info).await),
        }
    }

    /// Registers a node with an empty directory under its next generation.
    async fn let_in(&self, node_id: u64, info: NodeInfo) -> Result<Joined, Refused> {
        // Settled before the node is asked whether this is still the run that it is, and still waits: a request that
        // comes late, after it or another run was let in, changes nothing then.
        self.catch_up().await.map_err(|_| Refused::NotLeader)?;
        let generation = self.view.read(|state| {
            let known = state.nodes.get(&node_id).filter(|_| injected_bugs::is_on(Bug::OldVoterReturns));
            known.map_or_else(|| state.generation_to_join(node_id, &info), |known| known.generation)
        });
        if !self.peers.is_waiting_at(&info.peer_address, node_id, info.incarnation_id).await {
            return Err(Refused::OutOfReach(info.peer_address));
        }
        let command = Command::RegisterNode { node_id, info: NodeInfo { generation, ..info } };
        match self.propose(command).await {
            Ok(Outcome::Registered(generation)) => {
                Ok(Joined { cluster_id: format!("{:032x}", self.cluster_id), generation })
            }
            Err(MetadataError::NodeIdInUse(node_id)) => Err(Refused::NodeIdInUse(node_id)),
            Err(MetadataError::OutOfReach(address)) => Err(Refused::OutOfReach(address)),
            Err(MetadataError::Unknown) => Err(Refused::Unknown),
            _ => Err(Refused::NotLeader),
        }
    }

    /// Number for the next batch. Take it and propose without waiting in between.
    pub(crate) fn next_batch(&self) -> u64 {
        self.batches.fetch_add(1, Ordering::AcqRel) + 1
    }
}
