//! The openraft type configuration, and the mapping between node ids and Raft ids.

use std::io::Cursor;

use serde::{Deserialize, Serialize};
use walrus_common::types::NodeId;

use super::runtime::TolerantRuntime;
use crate::state::{Command, Outcome};

openraft::declare_raft_types!(
    /// The types of the metadata Raft group.
    pub TypeConfig:
        D = Batch,
        R = Vec<Outcome>,
        NodeId = RaftId,
        Node = openraft::BasicNode,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = TolerantRuntime,
);

/// A Raft id: `generation * 65536 + node id`. A node that rejoins with an empty directory gets a new one, because it
/// has lost its vote and log.
pub(crate) type RaftId = u64;
pub(crate) type Entry = openraft::Entry<TypeConfig>;
pub(crate) type EntryPayload = openraft::EntryPayload<TypeConfig>;
pub(crate) type Raft = openraft::Raft<TypeConfig>;
/// openraft's metrics. The ids in them are Raft ids: see [`node_of`].
pub type RaftMetrics = openraft::RaftMetrics<RaftId, openraft::BasicNode>;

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
    /// If set and different from the entry's term, every command is stale.
    pub term: Option<u64>,
    pub commands: Vec<Command>,
    /// Sequence number, starting at 1, by which the proposing process can tell whether the batch reached its log.
    /// Neither stored nor sent.
    #[serde(skip)]
    pub number: u64,
}
