//! Describes the progress of the Raft group, for operators.

use serde::{Deserialize, Serialize};
use walrus_common::types::NodeId;

use crate::{Metadata, node_of};

/// The Raft leader's view of the group. An end is the index after the last entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuorumStatus {
    pub leader: NodeId,
    pub term: u64,
    /// The end of the entries that the leader has applied, all of which are committed.
    pub committed_end: u64,
    pub members: Vec<QuorumMember>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuorumMember {
    pub node_id: NodeId,
    pub is_voter: bool,
    /// The end of the node's log, or `None` if it has not responded to this leader yet.
    pub log_end: Option<u64>,
}

impl Metadata {
    /// Returns `None` unless this node is the Raft leader, which alone knows how far the others are.
    pub fn quorum_status(&self) -> Option<QuorumStatus> {
        let metrics = self.raft_metrics();
        let (matched, membership) = (metrics.replication.as_ref()?, metrics.membership_config.membership());
        let members = membership.nodes().map(|(id, _)| QuorumMember {
            node_id: node_of(*id),
            is_voter: membership.voter_ids().any(|voter| voter == *id),
            log_end: if *id == metrics.id {
                metrics.last_log_index.map(|index| index + 1)
            } else {
                matched.get(id).copied().flatten().map(|last| last.index + 1)
            },
        });
        Some(QuorumStatus {
            leader: node_of(metrics.id),
            term: metrics.current_term,
            committed_end: metrics.last_applied.map_or(0, |last| last.index + 1),
            members: members.collect(),
        })
    }
}
