//! The last step of decommissioning: removing a leaving node from the metadata.
//!
//! The log layer does the earlier steps. It rolls over the node's open segments, re-replicates its sealed segments and
//! drops the node from their replica sets. [`super::voters`] demotes the node if it is a voter.

use walrus_metadata::state::Command;

use crate::raft::RaftNode;

/// Removes the leaving nodes that have become removable. Call it on the Raft leader.
pub(super) async fn remove_nodes(raft_node: &RaftNode) {
    for command in removals(raft_node) {
        if let Err(error) = raft_node.propose(command).await {
            tracing::debug!(%error, "failed to remove a leaving node; retrying");
            return;
        }
    }
}

/// Returns a `RemoveNode` command for each leaving node that holds no replica and no longer votes. An operator may stop
/// a node as soon as it has been removed.
fn removals(raft_node: &RaftNode) -> Vec<Command> {
    raft_node.view.read(|state| {
        let free =
            state.nodes.iter().filter(|(node_id, _)| state.is_removable(**node_id) && !raft_node.may_vote(**node_id));
        free.map(|(node_id, info)| Command::RemoveNode { node_id: *node_id, generation: info.generation }).collect()
    })
}
