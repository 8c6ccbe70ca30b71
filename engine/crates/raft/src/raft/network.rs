//! openraft's network layer, implemented on one control connection per peer.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{BasicNode, OptionalSend};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use walrus_common::types::NodeId;
use walrus_peer::Peers;
use walrus_peer::control::{CallError, Control};

use super::election::Election;
use super::log::RaftLog;
use super::messages::{Appended, Heartbeat};
use super::snapshot_transfer;
use super::state_machine::View;
use super::types::{RaftId, Snapshot, TypeConfig, Vote, node_of};
use crate::rpc::{Reply, Request};
use crate::{Timeouts, rpc};

/// Timeout for a reply. A lost connection fails a request immediately, so this matters only for slow nodes. A vote is
/// fsynced before it is sent, which may take almost a second before the disk counts as stalled.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the reply to a chunk of a snapshot.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum time between two heartbeats to a learner. openraft sends one to every member for each `ReadIndex` round,
/// although only the voters' replies count. A learner has no election timer that would need them more often.
const LEARNER_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// This node's control connections, one per peer.
#[derive(Clone)]
pub(crate) struct RaftConnections {
    peers: Peers,
    controls: Arc<Mutex<HashMap<NodeId, Control>>>,
}

impl RaftConnections {
    pub(crate) fn new(peers: Peers) -> Self {
        RaftConnections { peers, controls: Arc::default() }
    }

    /// Returns the connection to a node. Must be called on the Raft thread's runtime.
    pub(crate) fn control(&self, node_id: NodeId) -> Control {
        let mut controls = self.controls.lock();
        controls.entry(node_id).or_insert_with(|| Control::spawn(self.peers.clone(), node_id)).clone()
    }
}

/// Makes openraft's clients.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) connections: RaftConnections,
    pub(crate) log: RaftLog,
    pub(crate) view: Arc<View>,
    pub(crate) election: Arc<Election>,
    pub(crate) timeouts: Timeouts,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = RaftClient;

    async fn new_client(&mut self, target: RaftId, _node: &BasicNode) -> RaftClient {
        RaftClient { target, network: self.clone(), learner_heartbeat_at: None }
    }

    async fn new_heartbeat_client(&mut self, target: RaftId, _node: &BasicNode) -> RaftClient {
        RaftClient { target, network: self.clone(), learner_heartbeat_at: Some(Instant::now()) }
    }
}

/// openraft's client for one Raft id.
pub(crate) struct RaftClient {
    target: RaftId,
    network: Network,
    /// The earliest time for the next heartbeat if the target is a learner. `None` unless this client sends only
    /// heartbeats.
    learner_heartbeat_at: Option<Instant>,
}

type Failed = RPCError<TypeConfig>;

impl RaftClient {
    /// Sends a request and waits for the reply.
    async fn ask<T>(
        &self,
        request: Request,
        timeout: Duration,
        unpack: impl FnOnce(Reply) -> Option<T>,
    ) -> Result<T, Failed> {
        let connections = &self.network.connections;
        let control = connections.control(node_of(self.target));
        let timeout = connections.peers.backoff().scale(timeout).max(self.network.timeouts.election / 4);
        match tokio::time::timeout(timeout, rpc::call(&control, request)).await {
            Err(elapsed) => Err(NetworkError::new(&elapsed).into()),
            Ok(Err(error @ CallError::NotSent(_))) => Err(Unreachable::new(&error).into()),
            Ok(Err(error @ CallError::Lost)) => Err(NetworkError::new(&error).into()),
            // The node has refused the request. Most likely it has rejoined under another Raft id, so the target no
            // longer exists.
            Ok(Ok(reply)) => unpack(reply).ok_or_else(|| Unreachable::from_string("the request was refused").into()),
        }
    }

    async fn ask_for_vote(&self, request: Request) -> Result<VoteResponse<TypeConfig>, Failed> {
        self.ask(request, REPLY_TIMEOUT, |reply| if let Reply::Vote(vote) = reply { vote.ok() } else { None }).await
    }
}

impl RaftNetworkV2<TypeConfig> for RaftClient {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, Failed> {
        if let Some(at) = self.learner_heartbeat_at.as_mut().filter(|_| self.network.view.is_learner(self.target)) {
            sleep_until(*at).await;
            *at = Instant::now() + LEARNER_HEARTBEAT_INTERVAL;
        }

        // Fail the request if this follower keeps a half-full log from being purged. openraft does not purge the
        // entries in flight until their request fails. See `flow_control`.
        let Network { log, view, .. } = &self.network;
        if request.entries.first().is_some_and(|first| log.is_held_back_by(first.log_id.index, view.snapshot_index())) {
            return Err(Unreachable::from_string("the follower is too slow, and gets a snapshot").into());
        }

        let previous = request.prev_log_id;
        let last = request.last_log_id();
        let unpack = |reply| match reply {
            Reply::Append(Ok(appended)) if appended != Appended::PartialSuccess(previous) => {
                appended.result(previous, last)
            }
            Reply::Heartbeat if last == previous => Some(Ok(last)),
            _ => None,
        };
        let request = match Heartbeat::of(&request) {
            Some(heartbeat) => Request::Heartbeat(self.target, heartbeat),
            None => Request::Append { target: self.target, request },
        };
        self.ask(request, REPLY_TIMEOUT, unpack).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sent = async {
            for chunk in snapshot_transfer::chunks(vote, &snapshot) {
                let unpack = |reply| if let Reply::Snapshot(response) = reply { response.ok() } else { None };
                let response =
                    self.ask(Request::Snapshot { target: self.target, chunk }, CHUNK_TIMEOUT, unpack).await?;
                if response.vote != vote {
                    // openraft treats any response without a higher vote as a completed transfer, so any other mismatch
                    // must be returned as an error.
                    let refused = Unreachable::from_string("the snapshot was refused").into();
                    return if response.vote > vote { Ok(response) } else { Err(refused) };
                }
            }
            Ok(SnapshotResponse::new(vote))
        };
        tokio::select! {
            sent = sent => sent,
            closed = cancel => Err(closed.into()),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Failed> {
        self.ask_for_vote(Request::Vote { target: self.target, request: request.into() }).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Failed> {
        self.network.election.set_campaigning(true);
        self.ask_for_vote(Request::PreVote { target: self.target, request: request.into() }).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, Failed> {
        let request = Request::TransferLeadership {
            target: self.target,
            from: *request.from_leader(),
            to: *request.to_node_id(),
            last_log_id: request.last_log_id().copied(),
        };
        self.ask(request, REPLY_TIMEOUT, |reply| matches!(reply, Reply::TransferLeadership).then_some(Ok(()))).await
    }
}
