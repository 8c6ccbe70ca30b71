//! What lasts of a group: events in the log of its internal partition. Each says how something is from then on, so the last
//! one counts, and writing one again changes nothing.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A change that must last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Event {
    /// Positions of a group.
    Committed {
        /// The group.
        group: String,
        /// Partition ids with their positions.
        offsets: Vec<(u64, Committed)>,
    },
    /// The members have their partitions, or there are none any more.
    Assigned {
        /// The group.
        group: String,
        /// Who reads what.
        assignment: Assignment,
    },
    /// The group is deleted.
    Deleted {
        /// The group.
        group: String,
    },
}

/// How far a group has read a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The next offset to read; −1: the group has none any more.
    pub offset: i64,
    /// Whatever the client wants to have back with it.
    pub note: String,
}

impl Committed {
    /// No position.
    pub(super) const NONE: Committed = Committed { offset: -1, note: String::new() };

    pub(super) fn is_none(&self) -> bool {
        self.offset < 0
    }
}

/// The members of a group and what each reads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Assignment {
    pub(super) generation: i32,
    pub(super) protocol_type: String,
    pub(super) protocol: String,
    pub(super) leader: String,
    pub(super) members: Vec<Assigned>,
}

/// One member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Assigned {
    pub(super) id: String,
    pub(super) instance_id: Option<String>,
    pub(super) client_id: String,
    /// From where it joined; older records do not tell.
    pub(super) address: Option<IpAddr>,
    pub(super) session_ms: u64,
    pub(super) rebalance_ms: u64,
    /// What it said of itself when it joined.
    pub(super) metadata: Vec<u8>,
    /// What the group's leader has given it.
    pub(super) partitions: Vec<u8>,
}
