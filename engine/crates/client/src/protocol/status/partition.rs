//! The state of one partition.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use walrus_common::counts::{Holes, Loss, records_between};
use walrus_common::level::is_default;
use walrus_common::types::{NodeId, Offset};

/// How well a partition is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// It has a leader, and all its replicas are in sync.
    Healthy,
    /// It is served, but by fewer replicas than it should have.
    UnderReplicated,
    /// It has no leader, or some of its records are on no node that responds.
    Unavailable,
}

impl Condition {
    /// Judges a partition by its leader, unless that node is down, and by its in-sync replicas.
    pub fn of(leader: Option<NodeId>, in_sync: &[NodeId], fully_replicated: bool) -> Self {
        if leader.is_none() || in_sync.is_empty() {
            Condition::Unavailable
        } else if fully_replicated {
            Condition::Healthy
        } else {
            Condition::UnderReplicated
        }
    }
}

/// One row of the reply to `TOPICS`. The console derives its rows from it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are independent facts")]
pub struct PartitionRow {
    /// The name of the partition: `orders` for the first one, then `orders/1`.
    #[serde(rename = "topic")]
    pub name: String,
    /// The log start offset.
    pub first_offset: Offset,
    /// The high watermark. It may be too low while the partition has no leader.
    pub next_offset: Offset,
    /// Number of records between those offsets.
    pub records: u64,
    /// The partition has had a transaction.
    pub transactional: bool,
    /// `None` unless the partition is transactional and its leader knows the offset.
    pub last_stable_offset: Option<Offset>,
    /// Before this offset, each key has at most one record. `None` unless the topic is compacted.
    pub compacted_offset: Option<Offset>,
    /// The source of a mirror that has not been promoted.
    pub mirror_of: Option<String>,
    /// `None` during a recovery, or if the leader does not respond.
    pub leader_node: Option<NodeId>,
    /// Number of segments on the nodes' disks.
    pub segments: usize,
    /// The in-sync replicas.
    pub in_sync: Vec<NodeId>,
    /// The partition has as many in-sync replicas as it should have.
    pub fully_replicated: bool,
    /// The node that answers has no lease, so that this row may be out of date.
    pub stale: bool,
    /// The gaps that losses have left.
    pub possible_loss: Vec<Loss>,
    /// An operator has accepted those losses, or has deleted the offsets up to their end.
    #[serde(default, skip_serializing_if = "is_default")]
    pub loss_accepted: bool,
    /// The other offsets that have no record.
    #[serde(default, skip_serializing_if = "Holes::is_empty")]
    pub holes: Holes,
    /// Size of the partition's segments in the bucket.
    #[serde(default, skip_serializing_if = "is_default")]
    pub remote_bytes: u64,
    /// The offsets of the groups of `GET`.
    pub cursors: BTreeMap<String, Offset>,
}

impl PartitionRow {
    /// Returns how well the partition is served.
    pub fn condition(&self) -> Condition {
        Condition::of(self.leader_node, &self.in_sync, self.fully_replicated)
    }

    /// Returns true if the partition has a gap that no operator has accepted.
    pub fn has_open_loss(&self) -> bool {
        !self.possible_loss.is_empty() && !self.loss_accepted
    }

    /// Returns the number of retained records in `offsets`.
    pub fn records_in(&self, offsets: Range<Offset>) -> u64 {
        records_between(offsets.start.max(self.first_offset)..offsets.end, &self.possible_loss, &self.holes)
    }

    /// Returns the number of retained records from `offset` on.
    pub fn records_from(&self, offset: Offset) -> u64 {
        self.records_in(offset..self.next_offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_holes_and_deleted_records_do_not_count() {
        let row = PartitionRow {
            first_offset: Offset(10),
            next_offset: Offset(1105),
            holes: serde_json::from_str("[[1003, 1103, 0]]").expect("valid holes"),
            possible_loss: vec![Loss { from: Offset(20), next: Offset(1000), exact: false }],
            ..PartitionRow::default()
        };
        assert_eq!([0, 15, 500, 1002, 2000].map(|offset| row.records_from(Offset(offset))), [15, 10, 5, 3, 0]);
    }

    #[test]
    fn a_partition_needs_a_leader_and_a_replica_with_all_its_records() {
        let (leader, in_sync) = (Some(NodeId(1)), [NodeId(1)]);
        assert_eq!(Condition::of(leader, &in_sync, true), Condition::Healthy);
        assert_eq!(Condition::of(leader, &in_sync, false), Condition::UnderReplicated);
        assert_eq!(Condition::of(leader, &[], false), Condition::Unavailable);
        assert_eq!(Condition::of(None, &in_sync, true), Condition::Unavailable);
    }
}
