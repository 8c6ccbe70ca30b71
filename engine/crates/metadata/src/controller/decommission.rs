//! The last step of decommissioning: removing a leaving node from the metadata.
//!
//! The log layer does the earlier steps. It rolls over the node's open segments, re-replicates its sealed segments and
//! drops the node from their replica sets. [`super::voters`] then demotes the node from voter to learner.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::raft::RaftNode;
use crate::raft::types::raft_id;
use crate::state::Command;

/// How often to check for removable nodes when no entry is applied.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying the removal of a node.
const RETRY: Duration = Duration::from_millis(200);

/// Removes leaving nodes as they become removable, while this node is the Raft leader.
pub(crate) async fn run(raft_node: Arc<RaftNode>) {
    let mut applied = raft_node.view.index();
    loop {
        applied.borrow_and_update();
        let commands = if raft_node.leads() { removals(&raft_node) } else { Vec::new() };
        let idle = commands.is_empty();
        for command in commands {
            if let Err(error) = raft_node.propose(command).await {
                tracing::debug!(%error, "failed to remove a leaving node; retrying");
                sleep(RETRY).await;
            }
        }
        // Poll as well: the metrics show a voter's demotion slightly after it is applied.
        if idle && timeout(CHECK_INTERVAL, applied.changed()).await.is_ok_and(|changed| changed.is_err()) {
            return;
        }
    }
}

/// Returns a `RemoveNode` command for each leaving node that holds no replica and no longer votes. An operator may stop
/// a node as soon as it has been removed.
fn removals(raft_node: &RaftNode) -> Vec<Command> {
    raft_node.view.read(|state| {
        let free = state.nodes.iter().filter(|(node_id, info)| {
            state.is_removable(**node_id) && !raft_node.may_vote(raft_id(info.generation, **node_id))
        });
        free.map(|(node_id, info)| Command::RemoveNode { node_id: *node_id, generation: info.generation }).collect()
    })
}
