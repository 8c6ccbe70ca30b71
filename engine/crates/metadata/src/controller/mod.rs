//! The controller: the work that only the Raft leader does.
//!
//! This module batches proposals into Raft entries and grants leases. [`placement`] chooses leaders and replicas,
//! [`failure_detector`] fences the segments of failed nodes, [`voters`] keeps the Raft voters equal to the
//! registered nodes, and [`decommission`] removes leaving nodes.

pub(crate) mod decommission;
pub(crate) mod failure_detector;
pub(crate) mod membership;
pub(crate) mod partition_limit;
pub(crate) mod placement;
pub(crate) mod voters;

use std::sync::Arc;
use std::time::Duration;

use openraft::error::{ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{BasicNode, ServerState};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use walrus_common::platform::clock::Instant;
use walrus_common::types::NodeId;

use self::placement::LeaderCounts;
use crate::balance::Leases;
use crate::lease;
use crate::raft::RaftNode;
use crate::raft::types::{Batch, RaftId, TypeConfig};
use crate::rpc::{Grant, Rejection};
use crate::state::{Command, Outcome, State};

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
pub(crate) const QUEUED_MAX: usize = 4096;

/// A proposal in the leader's queue.
pub(crate) struct Proposal {
    pub(crate) command: Command,
    /// Receives the entry's log index and the command's outcome.
    pub(crate) reply: oneshot::Sender<Result<(u64, Outcome), Rejection>>,
}

impl Proposal {
    fn respond(self, result: Result<(u64, Outcome), Rejection>) {
        // The proposer may have stopped waiting.
        let _ = self.reply.send(result);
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
    new_partitions: usize,
    /// Partitions led per node. Computed when a command first needs it, then updated by each placement.
    led: Option<LeaderCounts>,
}

impl PendingEntry {
    /// Completes a command and adds it to the entry, or rejects it.
    fn add(&mut self, raft_node: &RaftNode, mut queued: Proposal) {
        if queued.reply.is_closed() {
            return;
        }
        let turn = self.queued.len() as u64;
        let admitted = fill_in(raft_node, &mut queued.command, turn, &mut self.led).and_then(|bytes| {
            Ok((bytes, raft_node.view.read(|state| raft_node.partition_limit.reserve(state, &queued.command))?))
        });
        match admitted {
            Ok((bytes, new_partitions)) => {
                self.new_partitions += new_partitions;
                self.bytes += bytes;
                self.queued.push(queued);
            }
            Err(rejection) => queued.respond(Err(rejection)),
        }
    }

    async fn commit(self, raft_node: &RaftNode) {
        let commands = self.queued.iter().map(|queued| queued.command.clone()).collect();
        let written = write(raft_node, None, commands).await;
        raft_node.partition_limit.release(self.new_partitions);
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
    let Leases { live, full } = raft_node.leases(now);
    raft_node.view.read(|state| {
        if let Command::RegisterNode { node_id, info } = command
            && info.generation == state.next_generation(*node_id)
        {
            // Another process may be running under this node id. Only an expired lease rules that out.
            let mut granter = raft_node.granter();
            let is_free = !state.nodes.contains_key(node_id) || granter.is_expired(*node_id, now);
            if !is_free || !granter.admit(*node_id, info.incarnation_id, now) {
                return Err(Rejection::NodeIdInUse(*node_id));
            }
        }
        let turn = state.commands + turn;
        placement::fill_in(command, state, &live, &full, turn, led)
    })?;
    let bytes = serde_json::to_vec(command).map_or(usize::MAX, |bytes| bytes.len());
    if bytes > COMMAND_BYTES_MAX { Err(Rejection::TooLarge(bytes)) } else { Ok(bytes) }
}

/// Appends an entry and returns its index and outcomes once it is applied locally. If `term` is set, the commands take
/// effect only if the entry is appended in that term.
async fn write(
    raft_node: &RaftNode,
    term: Option<u64>,
    commands: Vec<Command>,
) -> Result<(u64, Vec<Outcome>), Rejection> {
    let batch = Batch { term, commands, number: raft_node.next_batch() };
    let number = batch.number;
    let Some(written) = written(raft_node, batch).await else { return Err(Rejection::Unknown) };
    match written {
        Ok(response) => Ok((response.log_id.index, response.data)),
        // An entry that reached the log may still be committed by the next leader.
        Err(_) if raft_node.log.has_appended(number) => Err(Rejection::Unknown),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Err(Rejection::NotLeader),
        Err(error) => {
            tracing::error!(%error, "failed to write a metadata change");
            Err(Rejection::NotLeader)
        }
    }
}

type Written = Result<ClientWriteResponse<TypeConfig>, RaftError<RaftId, ClientWriteError<RaftId, BasicNode>>>;

/// Submits an entry and waits for the result. Returns `None` if this node loses leadership and no result arrives in
/// time: openraft 0.9 never responds for entries that a snapshot from the next leader has covered.
async fn written(raft_node: &RaftNode, batch: Batch) -> Option<Written> {
    let mut metrics = raft_node.raft.server_metrics();
    let write = raft_node.raft.client_write(batch);
    tokio::pin!(write);
    tokio::select! {
        biased;
        written = &mut write => return Some(written),
        _ = metrics.wait_for(|metrics| metrics.state != ServerState::Leader) => {}
    }
    timeout(DEPOSED_TIMEOUT, write).await.ok()
}

/// Resets the lease granter whenever this node gains or loses Raft leadership. A restarted process can resume as leader
/// without an election. It has forgotten its grants, so that counts as gaining leadership too.
pub(crate) async fn watch_leadership(raft_node: Arc<RaftNode>) {
    let mut metrics = raft_node.raft.server_metrics();
    loop {
        let (leads, term) = {
            let metrics = metrics.borrow_and_update();
            (metrics.state == ServerState::Leader, metrics.vote.leader_id.term)
        };
        {
            let mut granter = raft_node.granter();
            match (leads, granter.term()) {
                (true, entered) if entered != Some(term) => granter.enter(term, raft_node.clock.now()),
                (false, Some(_)) => granter.leave(),
                _ => {}
            }
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps the committed [lease limit](crate::lease) equal to the longest lease in use. Only this task changes the limit,
/// and it has one proposal in flight at a time.
pub(crate) async fn adjust_lease_limit(raft_node: Arc<RaftNode>) {
    loop {
        raft_node.granted.notified().await;
        let committed = raft_node.view.read(State::lease_limit);
        let next = raft_node.granter().next_limit(committed, raft_node.clock.now());
        let Some((term, limit)) = next.filter(|_| !raft_node.log.is_full()) else { continue };
        let written = write(&raft_node, Some(term), vec![Command::SetLeaseLimit { ms: lease::to_ms(limit) }]).await;
        if written.is_ok_and(|(_, outcomes)| matches!(outcomes[..], [Outcome::Applied(_)])) {
            raft_node.granter().limit_committed(term, limit);
        }
    }
}

impl RaftNode {
    /// Returns the leases that this node has granted as the Raft leader.
    pub(crate) fn leases(&self, now: Instant) -> Leases {
        let (mut live, full) = {
            let nodes = self.view.read(|state| state.nodes.len());
            let granter = self.granter();
            (granter.available(now, nodes), granter.full())
        };
        // Ignore leases of old incarnations: a restarted node registers before it gets a new lease.
        self.view.read(|state| {
            live.retain(|node_id, incarnation_id| {
                state.nodes.get(node_id).is_some_and(|node| node.incarnation_id == *incarnation_id)
            });
        });
        Leases { live, full }
    }

    /// Grants a lease of at most `length_ms` to an incarnation, and records whether its disk is `full`.
    pub(crate) async fn grant(
        &self,
        node_id: NodeId,
        incarnation_id: u64,
        full: bool,
        length_ms: u32,
    ) -> Result<Grant, Rejection> {
        if self.view.read(|state| state.nodes.get(&node_id).is_none_or(|node| node.incarnation_id != incarnation_id)) {
            return Err(Rejection::NotRegistered);
        }
        self.read_index_batcher.confirm().await?;
        let mut granter = self.granter();
        granter.record_disk_state(node_id, full);
        let length = granter.grant(node_id, incarnation_id, lease::from_ms(length_ms), self.clock.now());
        drop(granter);
        let length_ms = lease::to_ms(length.ok_or(Rejection::NotLeader)?);
        self.granted.notify_one();
        // Read the index after granting. Any earlier `BeginSeal` for this node is in the log by now, or the grant would
        // have been rejected.
        Ok(Grant { index: self.log.last_index(), length_ms })
    }
}
