//! Describes the progress of the Raft group, for operators.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use serde::{Deserialize, Serialize};
use walrus_common::types::NodeId;

use crate::raft::RaftNode;
use crate::raft::clock::RaftClock;
use crate::raft::types::{LogId, Metrics, RaftId, StoredMembership, Vote};
use crate::{Metadata, node_of};

/// One node's view of the group. The ids are Raft ids: see [`node_of`].
///
/// The fields are those that the original Walrus's clients expect in the reply to `METRICS`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RaftMetrics {
    /// The reason if Raft has stopped.
    pub running_state: Result<(), String>,
    pub id: RaftId,
    pub current_term: u64,
    pub vote: Vote,
    pub last_log_index: Option<u64>,
    pub last_applied: Option<LogId>,
    pub snapshot: Option<LogId>,
    pub purged: Option<LogId>,
    /// A voter that asks for pre-votes counts as a candidate without a leader.
    pub state: ServerState,
    pub current_leader: Option<RaftId>,
    /// Time since a quorum last acknowledged this leader. It is measured by the Raft clock, which runs slowly during a
    /// backoff.
    pub millis_since_quorum_ack: Option<u64>,
    pub membership_config: Arc<StoredMembership>,
    /// On the leader: the last entry that each member is known to hold.
    pub replication: Option<BTreeMap<RaftId, Option<LogId>>>,
}

impl RaftMetrics {
    /// Returns the metrics of a node without a log.
    #[cfg(feature = "testing")]
    pub fn new_initial(id: RaftId) -> Self {
        RaftMetrics::new(&Metrics::new_initial(id), false, None)
    }

    fn new(metrics: &Metrics, is_campaigning: bool, clock: Option<&RaftClock>) -> Self {
        let is_candidate = is_campaigning && metrics.state == ServerState::Follower;
        RaftMetrics {
            running_state: metrics.running_state.as_ref().copied().map_err(ToString::to_string),
            id: metrics.id,
            current_term: metrics.current_term,
            vote: metrics.vote,
            last_log_index: metrics.last_log_index,
            last_applied: metrics.last_applied,
            snapshot: metrics.snapshot,
            purged: metrics.purged,
            state: if is_candidate { ServerState::Candidate } else { metrics.state },
            current_leader: metrics.current_leader.filter(|_| !is_candidate),
            millis_since_quorum_ack: metrics
                .last_quorum_acked
                .zip(clock)
                .map(|(at, clock)| clock.since(*at).as_millis() as u64),
            membership_config: Arc::clone(&metrics.membership_config),
            replication: metrics.replication.clone(),
        }
    }
}

/// The Raft leader's view of the group. In the field names, "end" means the index after the last entry.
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
    pub fn raft_metrics(&self) -> RaftMetrics {
        let RaftNode { raft, election, raft_clock, .. } = &*self.raft_node;
        RaftMetrics::new(&raft.metrics().borrow_watched(), election.is_campaigning(), Some(raft_clock))
    }

    /// Returns `None` unless this node is the Raft leader, which alone knows how far the others are.
    pub fn quorum_status(&self) -> Option<QuorumStatus> {
        let metrics = self.raft_metrics();
        let matched = metrics.replication.as_ref()?;
        let membership = metrics.membership_config.membership();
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
