//! How openraft reaches the other nodes: requests on the control connection to each.

use std::collections::HashMap;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::error::{InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
    VoteResponse,
};
use openraft::{AnyError, BasicNode};
use walrus_common::platform::lock::lock;
use walrus_peer::Peers;
use walrus_peer::control::{CallError, Control};

use super::types::{NodeId, TypeConfig, node_of};
use crate::rpc;
use crate::rpc::{Reply, Request};

/// How long a node that cannot be reached is left alone. Short, because a restarted node wants to
/// hear of the cluster at once.
const BACKOFF: Duration = Duration::from_millis(100);

/// The control connections of this node, one a node.
#[derive(Clone)]
pub(crate) struct Nodes {
    peers: Peers,
    controls: Arc<Mutex<HashMap<u64, Control>>>,
}

impl Nodes {
    pub(crate) fn new(peers: Peers) -> Self {
        Nodes { peers, controls: Arc::default() }
    }

    /// The connection to a node. Must be called on the runtime of the Raft thread.
    pub(crate) fn control(&self, node_id: u64) -> Control {
        let mut controls = lock(&self.controls);
        controls.entry(node_id).or_insert_with(|| Control::spawn(self.peers.clone(), node_id)).clone()
    }
}

impl RaftNetworkFactory<TypeConfig> for Nodes {
    type Network = Link;

    async fn new_client(&mut self, target: NodeId, _node: &BasicNode) -> Link {
        Link { target, control: self.control(node_of(target)) }
    }
}

/// openraft's way to one Raft id.
pub(crate) struct Link {
    target: NodeId,
    control: Control,
}

type Failed<E> = RPCError<NodeId, BasicNode, RaftError<NodeId, E>>;

impl Link {
    /// One request and its reply, for which openraft waits as long as it likes.
    async fn ask<T, E: std::error::Error>(
        &self,
        request: Request,
        unpack: impl FnOnce(Reply) -> Option<Result<T, RaftError<NodeId, E>>>,
    ) -> Result<T, Failed<E>> {
        let reply = match rpc::call(&self.control, request).await {
            Err(error @ CallError::NotSent(_)) => return Err(Unreachable::new(&error).into()),
            Err(error @ CallError::Lost) => return Err(NetworkError::new(&error).into()),
            Ok(reply) => reply,
        };
        match unpack(reply) {
            Some(result) => result.map_err(|error| RemoteError::new(self.target, error).into()),
            // Most likely another Raft id answers there: this one is gone.
            None => Err(Unreachable::new(&AnyError::error("the reply does not fit")).into()),
        }
    }
}

// The futures are spelled out because openraft wants them to be `Send`.
impl RaftNetwork<TypeConfig> for Link {
    fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> impl Future<Output = Result<AppendEntriesResponse<NodeId>, RPCError<NodeId, BasicNode, RaftError<NodeId>>>> + Send
    {
        let (target, prev_log_id) = (self.target, request.prev_log_id);
        async move {
            let response = self.ask(Request::Append { target, request }, |reply| match reply {
                Reply::Append(result) => Some(result),
                _ => None,
            });
            match response.await? {
                // Only an error makes openraft release the entries in flight and back off. See `intake`.
                AppendEntriesResponse::PartialSuccess(matching) if matching == prev_log_id => {
                    Err(Unreachable::new(&AnyError::error("the follower's log is full")).into())
                }
                response => Ok(response),
            }
        }
    }

    fn install_snapshot(
        &mut self,
        piece: InstallSnapshotRequest<TypeConfig>,
        _option: RPCOption,
    ) -> impl Future<
        Output = Result<
            InstallSnapshotResponse<NodeId>,
            RPCError<NodeId, BasicNode, RaftError<NodeId, InstallSnapshotError>>,
        >,
    > + Send {
        let target = self.target;
        async move {
            self.ask(Request::Snapshot { target, piece }, |reply| match reply {
                Reply::Snapshot(result) => Some(result),
                _ => None,
            })
            .await
        }
    }

    fn vote(
        &mut self,
        request: VoteRequest<NodeId>,
        _option: RPCOption,
    ) -> impl Future<Output = Result<VoteResponse<NodeId>, RPCError<NodeId, BasicNode, RaftError<NodeId>>>> + Send {
        let target = self.target;
        async move {
            self.ask(Request::Vote { target, request }, |reply| match reply {
                Reply::Vote(result) => Some(result),
                _ => None,
            })
            .await
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(BACKOFF))
    }
}
