//! The local Raft node. Its tasks run on the Raft thread and share one [`RaftNode`].

pub(crate) mod clock;
mod compression;
pub(crate) mod election;
mod election_timeout;
pub(crate) mod fast_election;
mod flow_control;
pub(crate) mod log;
pub(crate) mod messages;
pub(crate) mod network;
pub(crate) mod overload;
pub(crate) mod read_index;
mod serve;
pub(crate) mod snapshot_transfer;
pub(crate) mod snapshots;
pub(crate) mod state_machine;
pub(crate) mod types;

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::time::sleep;
use walrus_common::platform::clock::Clock;
use walrus_common::types::NodeId;
use walrus_metadata::state::{NodeInfo, SecurityMode};
use walrus_peer::Peers;
use walrus_peer::control::CallError;

use self::clock::RaftClock;
use self::election::Election;
use self::log::RaftLog;
use self::network::RaftConnections;
use self::read_index::ReadIndex;
use self::snapshot_transfer::IncomingSnapshot;
use self::state_machine::View;
use self::types::{Raft, RaftId, node_of, raft_id};
use crate::controller::proposals::Proposals;
use crate::delays::DelayTable;
use crate::exclusion::Links;
use crate::lease::granter::Granter;
use crate::lease::holder::Holder;
use crate::lease::liveness::Liveness;
use crate::rpc::{Reply, Request};
use crate::{Timeouts, rpc};

/// Delay before repeating a request that no Raft leader has accepted.
pub(crate) const RETRY: Duration = Duration::from_millis(20);
/// Grace period for replies that a deposed leader sent just before it was replaced.
const LATE_REPLY_GRACE: Duration = Duration::from_millis(100);

/// The state shared by the tasks of the Raft thread.
pub(crate) struct RaftNode {
    pub(crate) node_id: NodeId,
    pub(crate) cluster_id: u128,
    /// The registration of this incarnation.
    pub(crate) info: NodeInfo,
    pub(crate) security_mode: SecurityMode,
    pub(crate) timeouts: Timeouts,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) peers: Peers,
    pub(crate) connections: RaftConnections,
    pub(crate) raft: Raft,
    pub(crate) raft_clock: Arc<RaftClock>,
    pub(crate) log: RaftLog,
    pub(crate) view: Arc<View>,
    pub(crate) holder: Holder,
    pub(crate) granter: Granter,
    pub(crate) liveness: Liveness,
    pub(crate) links: Links,
    pub(crate) delays: DelayTable,
    pub(crate) election: Arc<Election>,
    pub(crate) incoming_snapshot: IncomingSnapshot,
    pub(crate) read_index: ReadIndex,
    pub(crate) proposals: Proposals,
}

impl RaftNode {
    pub(crate) fn raft_id(&self) -> RaftId {
        raft_id(self.info.generation, self.node_id)
    }

    /// Returns the node id of the Raft leader, if this node knows one.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.raft.server_metrics().borrow_watched().current_leader.map(node_of)
    }

    /// Returns true if this node believes that it is the leader and has not resigned.
    pub(crate) fn leads(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.state == ServerState::Leader
            && metrics.current_leader == Some(self.raft_id())
            && !self.election.has_resigned()
    }

    /// Returns true if there is no other node that could take over from this one.
    pub(crate) fn is_alone(&self) -> bool {
        self.view.read(|state| state.nodes.len() <= 1)
    }

    /// Sends a request to another node and waits for the reply.
    pub(crate) async fn call(&self, node_id: NodeId, request: Request) -> Result<Reply, CallError> {
        rpc::call(&self.connections.control(node_id), request).await
    }

    /// Completes once a node other than `leader` is the leader and the grace period for late replies has passed.
    pub(crate) async fn replaced(&self, leader: NodeId) {
        let other = |now: Option<RaftId>| now.is_some_and(|now| node_of(now) != leader);
        // The wait fails only if Raft has stopped. The callers are then stopping too, so the error can be ignored.
        let mut metrics = self.raft.server_metrics();
        let _ = metrics.wait_until(|metrics| other(metrics.current_leader)).await;
        sleep(LATE_REPLY_GRACE).await;
    }

    /// Waits until the entry at `index` is applied locally.
    pub(crate) async fn wait_applied(&self, index: u64) {
        // The wait fails only if the state machine is gone. The callers are then stopping too, so the error can be
        // ignored.
        let _ = self.view.index().wait_for(|applied| *applied >= index).await;
    }
}
