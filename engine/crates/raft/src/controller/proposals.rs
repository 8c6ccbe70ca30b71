//! The path of a command into the Raft log. Any node forwards it to the Raft leader, which queues it, fills in what
//! only the leader knows (such as placements), and batches it with others into one entry.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use walrus_common::types::NodeId;
use walrus_metadata::placement;
use walrus_metadata::placement::LeaderCounts;
use walrus_metadata::state::{Command, Incarnation, NodeInfo, Outcome, State};
use walrus_peer::control::CallError;

use super::partition_limit::{NewPartitions, PartitionLimit};
use crate::MetadataError;
use crate::raft::types::{Batch, TypeConfig};
use crate::raft::{RETRY, RaftNode};
use crate::rpc::{Rejection, Reply, Request};

/// Overall timeout of `propose`.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to retry a proposal that finds too few live nodes or a full log. After an election, all live nodes renew
/// their leases within this time.
const TOO_FEW_NODES_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum number of commands in one Raft entry.
const ENTRY_COMMANDS_MAX: usize = 256;
/// An entry accepts no further commands once it has reached this size.
const ENTRY_BYTES: usize = 256 << 10;
/// Larger commands are rejected.
const COMMAND_BYTES_MAX: usize = 1 << 20;
/// Maximum number of uncommitted entries. Proposals that arrive meanwhile are batched into the next entry.
const ENTRIES_IN_FLIGHT: usize = 4;
/// How long a deposed leader waits for the outcome of its pending entries.
const DEPOSED_TIMEOUT: Duration = Duration::from_secs(2);
/// Capacity of the proposal queue. Without a quorum nothing commits, and retries would grow the queue without bound.
const QUEUED_MAX: usize = 4096;

/// The proposals that this node handles while it is the Raft leader.
pub(crate) struct Proposals {
    queue: mpsc::Sender<Proposal>,
    pub(super) partition_limit: PartitionLimit,
}

impl Proposals {
    /// Also returns the queue's other end, for [`run_queue`].
    pub(crate) fn new() -> (Self, mpsc::Receiver<Proposal>) {
        let (queue, queued) = mpsc::channel(QUEUED_MAX);
        (Proposals { queue, partition_limit: PartitionLimit::default() }, queued)
    }
}

/// A proposal in the leader's queue.
pub(crate) struct Proposal {
    command: Command,
    /// Receives the entry's log index and the command's outcome.
    reply: oneshot::Sender<Result<(u64, Outcome), Rejection>>,
}

impl Proposal {
    fn respond(self, result: Result<(u64, Outcome), Rejection>) {
        // The proposer may have stopped waiting.
        let _ = self.reply.send(result);
    }
}

impl RaftNode {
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
        let asked = timeout_at(deadline, self.call(leader, Request::Propose(command.clone())));
        // Callers repeat a seal command until the metadata shows its effect. They therefore do not need its outcome,
        // and can stop waiting for a reply as soon as the Raft leader is replaced.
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

    /// Submits a proposal to the local controller and waits for its outcome.
    pub(crate) async fn lead(&self, command: Command) -> Result<(u64, Outcome), Rejection> {
        if let Some(address) = self.new_address_of(&command)
            && let Command::RegisterNode { node_id, info } = &command
            && !self.peers.is_at(&address, *node_id, info.incarnation_id).await
        {
            return Err(Rejection::OutOfReach(address));
        }
        let (reply, outcome) = oneshot::channel();
        // The queue closes only when the thread stops, and the reply channel then fails too.
        let _ = self.proposals.queue.send(Proposal { command, reply }).await;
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
}

/// Drains the proposal queue, batching the waiting commands into one Raft entry at a time.
pub(crate) async fn run_queue(raft_node: Arc<RaftNode>, mut queue: mpsc::Receiver<Proposal>) {
    let slots = Arc::new(Semaphore::new(ENTRIES_IN_FLIGHT));
    while let Some(first) = queue.recv().await {
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
        let mut entry = PendingEntry::default();
        let mut next = Some(first);
        while let Some(queued) = next.take() {
            entry.add(&raft_node, queued);
            if entry.queued.len() < ENTRY_COMMANDS_MAX && entry.bytes < ENTRY_BYTES {
                next = queue.try_recv().ok();
            }
        }
        if !entry.queued.is_empty() {
            let raft_node = Arc::clone(&raft_node);
            tokio::spawn(async move {
                entry.commit(&raft_node).await;
                drop(slot);
            });
        }
    }
}

/// The commands that will share one Raft entry.
#[derive(Default)]
struct PendingEntry {
    queued: Vec<Proposal>,
    bytes: usize,
    /// The partitions that the commands have reserved under the limit.
    new_partitions: Vec<NewPartitions>,
    /// Partitions led per node. Computed when a command first needs it, then updated by each placement.
    led: Option<LeaderCounts>,
}

impl PendingEntry {
    /// Fills in a command and reserves its new partitions, then adds it to the entry. Responds with a rejection if
    /// either step fails.
    fn add(&mut self, raft_node: &RaftNode, mut queued: Proposal) {
        if queued.reply.is_closed() {
            return;
        }
        let turn = self.queued.len() as u64;
        let admitted = fill_in(raft_node, &mut queued.command, turn, &mut self.led).and_then(|bytes| {
            Ok((
                bytes,
                raft_node.view.read(|state| raft_node.proposals.partition_limit.reserve(state, &queued.command))?,
            ))
        });
        match admitted {
            Ok((bytes, new_partitions)) => {
                self.new_partitions.extend(new_partitions);
                self.bytes += bytes;
                self.queued.push(queued);
            }
            Err(rejection) => queued.respond(Err(rejection)),
        }
    }

    async fn commit(self, raft_node: &RaftNode) {
        let commands = self.queued.iter().map(|queued| queued.command.clone()).collect();
        let written = write(raft_node, None, commands).await;
        raft_node.proposals.partition_limit.release(&self.new_partitions);
        match written {
            Ok((index, outcomes)) => {
                for (queued, outcome) in self.queued.into_iter().zip(outcomes) {
                    queued.respond(Ok((index, outcome)));
                }
            }
            Err(rejection) => {
                for queued in self.queued {
                    queued.respond(Err(rejection.clone()));
                }
            }
        }
    }
}

/// Validates a command and fills in what only the Raft leader knows. Returns the encoded size in bytes.
fn fill_in(
    raft_node: &RaftNode,
    command: &mut Command,
    turn: u64,
    led: &mut Option<LeaderCounts>,
) -> Result<usize, Rejection> {
    if raft_node.log.is_full() {
        raft_node.log.wake_snapshots();
        return Err(Rejection::Full);
    }
    let now = raft_node.clock.now();
    let leases = raft_node.leases(now);
    let is_registering = matches!(command, Command::RegisterNode { .. })
        && !raft_node.log.addresses_after(raft_node.view.applied_index()).is_empty();
    raft_node.view.read(|state| {
        if let Command::RegisterNode { node_id, info } = command
            && info.generation == state.next_generation(*node_id)
        {
            // Another process may be running under this node id. Only an expired lease rules that out.
            let granter = &raft_node.granter;
            let is_free = !state.nodes.contains_key(node_id) || granter.is_expired(*node_id, now);
            if is_free && !may_replace_disk(raft_node, state, *node_id, info, is_registering) {
                // The joining node asks again, and the member that it asks tells it the reason.
                return Err(Rejection::NotRegistered);
            }
            if !is_free || !granter.admit(*node_id, info.incarnation_id, now) {
                return Err(Rejection::NodeIdInUse(*node_id));
            }
        }
        let turn = state.commands + turn;
        placement::fill_in(command, state, &leases, turn, led).map_err(Rejection::from)
    })?;
    let bytes = serde_json::to_vec(command).map_or(usize::MAX, |bytes| bytes.len());
    if bytes > COMMAND_BYTES_MAX { Err(Rejection::TooLarge(bytes)) } else { Ok(bytes) }
}

/// Returns false if registering `info` could give up an only copy. `is_registering` is true if the log has a
/// registration that `state` lacks.
///
/// Disks are replaced one at a time. Otherwise the two that hold a segment could each go because the other has it.
fn may_replace_disk(
    raft_node: &RaftNode,
    state: &State,
    node_id: NodeId,
    info: &NodeInfo,
    is_registering: bool,
) -> bool {
    if !state.replaces_disk(node_id, info) {
        return true;
    }
    let admitted = raft_node.granter.admitted(raft_node.clock.now());
    let is_pending = |it: &Incarnation| it.node_id != node_id && !state.is_current(it.node_id, it.incarnation_id);
    !is_registering && !admitted.iter().any(is_pending) && state.only_copies(node_id).next().is_none()
}

/// Appends an entry and returns its index and outcomes once it is applied locally. If `term` is set, the commands take
/// effect only if the entry is appended in that term.
pub(crate) async fn write(
    raft_node: &RaftNode,
    term: Option<u64>,
    commands: Vec<Command>,
) -> Result<(u64, Vec<Outcome>), Rejection> {
    match written(raft_node, Batch { term, commands }).await {
        Some(Ok(response)) => Ok((response.log_id.index, response.data)),
        Some(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => Err(Rejection::NotLeader),
        // An entry that reached the log may still be committed by the next leader.
        _ => Err(Rejection::Unknown),
    }
}

type Written = Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

/// Submits an entry and waits for the result. Returns `None` if this node loses leadership and no result arrives in
/// time. A deposed leader learns the result only from the next leader's entries, which may never reach it.
async fn written(raft_node: &RaftNode, batch: Batch) -> Option<Written> {
    let mut metrics = raft_node.raft.server_metrics();
    let write = raft_node.raft.client_write(batch);
    tokio::pin!(write);
    tokio::select! {
        biased;
        written = &mut write => return Some(written),
        _ = metrics.wait_until(|metrics| metrics.state != ServerState::Leader) => {}
    }
    timeout(raft_node.peers.backoff().scale(DEPOSED_TIMEOUT), write).await.ok()
}
