//! The openraft type configuration, and the mapping between node ids and Raft ids.

use std::fmt;

use openraft::type_config::alias;
use serde::{Deserialize, Serialize};
use walrus_common::types::NodeId;
use walrus_metadata::state::{Command, Outcome};

use super::clock::RaftRuntime;
use super::state_machine::StateMachine;

openraft::declare_raft_types!(
    /// The types of the metadata Raft group.
    pub TypeConfig:
        D = Batch,
        R = Vec<Outcome>,
        NodeId = RaftId,
        Node = openraft::BasicNode,
        AsyncRuntime = RaftRuntime,
);

/// A Raft id: `generation * 65536 + node id`. A node that rejoins with an empty directory gets a new one, because it
/// has lost its vote and log.
pub(crate) type RaftId = u64;
pub(crate) type Entry = alias::EntryOf<TypeConfig>;
pub(crate) type EntryPayload = alias::EntryPayloadOf<TypeConfig>;
pub(crate) type LeaderId = alias::LeaderIdOf<TypeConfig>;
pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Metrics = openraft::RaftMetrics<TypeConfig>;
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;
/// A snapshot, whose data is the body of a [snapshot file](super::state_machine).
pub(crate) type Snapshot = alias::SnapshotOf<TypeConfig, Vec<u8>>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type Vote = alias::VoteOf<TypeConfig>;

/// Exclusive upper bound on node ids.
const NODE_IDS: u64 = 65_536;

/// Returns the Raft id of a node in the given generation.
pub(crate) fn raft_id(generation: u64, node_id: NodeId) -> RaftId {
    generation * NODE_IDS + node_id.0
}

/// Returns the node id within a Raft id.
pub fn node_of(raft_id: RaftId) -> NodeId {
    NodeId(raft_id % NODE_IDS)
}

/// The payload of one Raft entry: concurrent commands, batched to share one disk write and one round trip.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Batch {
    /// The term in which the commands were decided, if they are valid only in that term. If the entry is appended in
    /// another term, no command is applied and each has the outcome `Stale`.
    pub term: Option<u64>,
    pub commands: Vec<Command>,
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} commands", self.commands.len())
    }
}
