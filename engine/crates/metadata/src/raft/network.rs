//! openraft's network layer, implemented on one control connection per peer.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::error::{Infallible, InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
    VoteResponse,
};
use openraft::{AnyError, BasicNode};
use parking_lot::Mutex;
use walrus_common::types::NodeId;
use walrus_peer::Peers;
use walrus_peer::control::{CallError, Control};

use super::types::{RaftId, TypeConfig, node_of};
use crate::rpc;
use crate::rpc::{Reply, Request};

/// Delay before retrying an unreachable node. It is short, so that a restarted node hears from the cluster quickly.
const BACKOFF: Duration = Duration::from_millis(100);

/// Minimum timeout for a reply. A lost connection fails a request immediately, so this matters only for slow nodes. A
/// vote is fsynced before it is sent, which may take almost a second before the disk counts as stalled.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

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

impl RaftNetworkFactory<TypeConfig> for RaftConnections {
    type Network = RaftClient;

    async fn new_client(&mut self, target: RaftId, _node: &BasicNode) -> RaftClient {
        RaftClient { target, control: self.control(node_of(target)), peers: self.peers.clone() }
    }
}

/// openraft's client for one Raft id.
pub(crate) struct RaftClient {
    target: RaftId,
    control: Control,
    peers: Peers,
}

type Failed<E = Infallible> = RPCError<RaftId, BasicNode, RaftError<RaftId, E>>;

impl RaftClient {
    /// Sends a request and waits for the reply.
    async fn ask<T, E: std::error::Error>(
        &self,
        request: Request,
        option: RPCOption,
        unpack: impl FnOnce(Reply) -> Option<Result<T, RaftError<RaftId, E>>>,
    ) -> Result<T, Failed<E>> {
        let timeout = self.peers.backoff().scale(REPLY_TIMEOUT).max(option.hard_ttl());
        let Ok(reply) = tokio::time::timeout(timeout, rpc::call(&self.control, request)).await else {
            return Err(NetworkError::new(&AnyError::error("the request timed out")).into());
        };
        let reply = match reply {
            Err(error @ CallError::NotSent(_)) => return Err(Unreachable::new(&error).into()),
            Err(error @ CallError::Lost) => return Err(NetworkError::new(&error).into()),
            Ok(reply) => reply,
        };
        match unpack(reply) {
            Some(result) => result.map_err(|error| RemoteError::new(self.target, error).into()),
            // Most likely the node has rejoined under another Raft id, and the target no longer exists.
            None => Err(Unreachable::new(&AnyError::error("unexpected reply")).into()),
        }
    }
}

impl RaftNetwork<TypeConfig> for RaftClient {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<RaftId>, Failed> {
        let prev_log_id = request.prev_log_id;
        let response = self.ask(Request::Append { target: self.target, request }, option, |reply| match reply {
            Reply::Append(result) => Some(result),
            _ => None,
        });
        match response.await? {
            // Only an error makes openraft release the entries in flight and back off. See `flow_control`.
            AppendEntriesResponse::PartialSuccess(matching) if matching == prev_log_id => {
                Err(Unreachable::new(&AnyError::error("the follower's log is full")).into())
            }
            response => Ok(response),
        }
    }

    async fn install_snapshot(
        &mut self,
        piece: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<RaftId>, Failed<InstallSnapshotError>> {
        let unpack = |reply| if let Reply::Snapshot(result) = reply { Some(result) } else { None };
        self.ask(Request::Snapshot { target: self.target, piece }, option, unpack).await
    }

    async fn vote(&mut self, request: VoteRequest<RaftId>, option: RPCOption) -> Result<VoteResponse<RaftId>, Failed> {
        let unpack = |reply| if let Reply::Vote(result) = reply { Some(result) } else { None };
        self.ask(Request::Vote { target: self.target, request }, option, unpack).await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(BACKOFF))
    }
}
