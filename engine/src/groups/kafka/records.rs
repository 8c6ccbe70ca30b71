//! The durable state of groups, stored as events in their internal partition. Each event carries a new value rather
//! than a delta, so the latest one wins and repeating one is harmless.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use walrus_common::types::PartitionId;

/// A durable change to a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Event {
    /// Offsets were committed or deleted.
    Committed {
        group: String,
        /// Committed offsets by partition id.
        offsets: Vec<(PartitionId, Committed)>,
    },
    /// A rebalance has completed, or the group has become empty.
    Assigned { group: String, assignment: Assignment },
    /// The group was deleted.
    Deleted { group: String },
}

/// A group's committed offset in one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The next offset to read, or −1 to delete the committed offset.
    pub offset: i64,
    /// Opaque client metadata, returned with the offset.
    #[serde(rename = "note")]
    pub metadata: String,
}

impl Committed {
    /// The tombstone that deletes a committed offset.
    pub(super) const NONE: Committed = Committed { offset: -1, metadata: String::new() };

    pub(super) fn is_none(&self) -> bool {
        self.offset < 0
    }
}

/// The members of a group generation and their assignments.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Assignment {
    pub(super) generation: i32,
    pub(super) protocol_type: String,
    pub(super) protocol: String,
    pub(super) leader: String,
    pub(super) members: Vec<Assigned>,
}

/// One member of an [`Assignment`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Assigned {
    pub(super) id: String,
    pub(super) instance_id: Option<String>,
    pub(super) client_id: String,
    /// The client's address. Missing in records from older versions.
    pub(super) address: Option<IpAddr>,
    pub(super) session_ms: u64,
    pub(super) rebalance_ms: u64,
    /// The member's metadata for the selected protocol.
    pub(super) metadata: Vec<u8>,
    /// The member's assignment, as encoded by the group leader.
    pub(super) partitions: Vec<u8>,
}
