//! Decides whether this node serves a client for a partition that another node leads.
//!
//! ```text
//!  client ── old route ──▶ former leader ── forwards ──▶ leader
//!     └──────── after its next refresh of the metadata ────▶┘
//! ```
//! *Invariant:* a client at an old route gets the answers that it would get from the leader. A follower's offsets may
//! trail, as they do in Kafka, but only from `Fetch` version 11 on. A node without a replica may answer a fetch before it
//! has `fetch.min.bytes`.
//!
//! There is no time limit, because some clients never refresh their metadata unless a request fails. A node that no
//! `Metadata` has ever named rejects the client, as in Kafka. See `docs/decisions/057-old-routes.md`.

use walrus_partitions::Log;
use walrus_partitions::partition::Partition;

use super::clients::Abilities;

/// Which nodes serve one request without leading its partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldRoutes {
    /// None. The client copes with a rejection.
    Rejected,
    FormerLeaders,
    /// Also the nodes that are or were replicas, because the consumer may have been referred to them.
    FormerReplicas {
        /// The consumer is in this node's rack. A follower that cannot serve it sends it back to the leader, instead of
        /// relaying over the link that has made it fall behind.
        is_same_rack: bool,
    },
}

impl OldRoutes {
    /// Returns the rule for a client's writes and offset lookups.
    pub fn of(client: Abilities) -> Self {
        if client.hints { OldRoutes::Rejected } else { OldRoutes::FormerLeaders }
    }

    /// Returns true if this node serves the partition while another node leads it.
    pub fn covers(self, log: &Log, partition: &Partition) -> bool {
        match self {
            OldRoutes::Rejected => false,
            OldRoutes::FormerLeaders => partition.history().was_leader,
            OldRoutes::FormerReplicas { is_same_rack } => {
                partition.history().was_replica && !(is_same_rack && log.is_follower(partition))
            }
        }
    }
}
