//! Handles the request to remove a node. `lifecycle/src/decommission.rs` moves its replicas.

use walrus_common::types::NodeId;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{Command, Outcome, State};

use super::Broker;

impl Broker {
    /// Returns the generation of a member, according to this node's copy of the metadata.
    pub fn generation(&self, node_id: NodeId) -> Option<u64> {
        self.context.metadata.view(|state| state.nodes.get(&node_id).map(|node| node.generation))
    }

    /// Starts removing a node, which leaves the cluster once other nodes hold its data. `lost` declares its disk lost
    /// too, so that the cluster does not wait for it. Fails if the node rejoins with a new generation during the
    /// request.
    pub async fn decommission(&self, node_id: NodeId, lost: bool) -> Result<(), BrokerError> {
        let initial_generation = self.generation(node_id);
        self.context.metadata.catch_up().await?;
        let stays = |state: &State| state.members() > usize::from(!state.leaving.contains(&node_id));
        let Some(generation) = self.generation(node_id).filter(|_| self.context.metadata.view(stays)) else {
            let text = format!("node {node_id} does not exist, or is the last node of the cluster");
            return Err(BrokerError::new(ErrorKind::BadRequest, text));
        };
        let command = Command::LeaveNode { node_id, generation, lost };
        if initial_generation == Some(generation) {
            tracing::info!(node = %node_id, disk_lost = lost, "decommissioning a node at a client's request");
        }
        if initial_generation != Some(generation) || self.context.metadata.propose(command).await? == Outcome::Stale {
            let text = "the node has just rejoined with a new generation, or all other nodes are leaving";
            return Err(BrokerError::not_ready(text));
        }
        Ok(())
    }
}
