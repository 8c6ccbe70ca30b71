//! The durable state of groups, stored as events in their internal partition. Each event carries a new value rather
//! than a delta, so the latest one wins and repeating one is harmless. The exception is the patch of a share
//! partition, which a checkpoint replaces with a snapshot.

mod consumer;
mod encoding;

use std::net::IpAddr;

use walrus_common::types::PartitionId;
use walrus_metadata::state::State;
use walrus_partitions::transactions::TransactionNumber;

pub use self::consumer::{Assignor, GroupEpochs, PartitionRef, PartitionsVersion, StoredMember, Subscription};
pub(super) use self::encoding::{put_string, subscribed_topics};
use super::share::ShareEvent;

/// A durable change to a group. Each is one record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Event {
    /// An offset was committed, or deleted if it is `None`. This also clears the partition's pending offsets.
    Offset { group: String, partition: TopicPartition, offset: Option<StoredOffset> },
    /// The offsets that open transactions have written for a partition, oldest first.
    Pending { group: String, partition: TopicPartition, list: Vec<PendingOffset> },
    /// A rebalance has completed, or the group has become empty.
    Assigned { group: String, assignment: Assignment },
    /// A member that uses the consumer protocol has changed, or is gone if `None`.
    Member { group: String, id: String, member: Option<Box<StoredMember>> },
    /// The epochs of a group that uses the consumer protocol have changed.
    Epochs { group: String, epochs: GroupEpochs },
    /// The group counts against this user until it is deleted.
    Owner { group: String, owner: String },
    /// A share group has changed.
    Share { group: String, event: ShareEvent },
    /// The group was deleted.
    Deleted { group: String },
}

impl Event {
    pub(super) fn of_share_group(name: &str, events: impl IntoIterator<Item = ShareEvent>) -> Vec<Event> {
        events.into_iter().map(|event| Event::Share { group: name.to_owned(), event }).collect()
    }

    /// Returns the name of the group that has changed.
    pub(super) fn group(&self) -> &str {
        match self {
            Event::Offset { group, .. }
            | Event::Pending { group, .. }
            | Event::Assigned { group, .. }
            | Event::Member { group, .. }
            | Event::Epochs { group, .. }
            | Event::Owner { group, .. }
            | Event::Share { group, .. }
            | Event::Deleted { group } => group,
        }
    }
}

/// A partition as Kafka names it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct TopicPartition {
    pub(super) topic: String,
    pub(super) index: u32,
}

impl TopicPartition {
    /// Returns the name of the partition with this id, if it exists.
    pub(super) fn of(metadata: &State, id: PartitionId) -> Option<Self> {
        metadata.partition_by_id(id).map(|info| TopicPartition { topic: info.topic.clone(), index: info.index })
    }
}

/// A committed offset as the coordinator keeps it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredOffset {
    /// The id of the partition, so that the offset does not apply to a later partition with the same name.
    pub(super) partition_id: PartitionId,
    pub(super) committed: Committed,
    /// When it was committed, in milliseconds since the Unix epoch by the coordinator's clock.
    pub(super) time_ms: u64,
}

impl StoredOffset {
    /// Returns `None` for a negative offset, which deletes the committed one.
    pub(super) fn new(partition_id: PartitionId, committed: Committed, time_ms: u64) -> Option<Self> {
        (committed.offset >= 0).then_some(StoredOffset { partition_id, committed, time_ms })
    }
}

/// An offset that takes effect if its transaction commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PendingOffset {
    pub(super) producer_id: i64,
    pub(super) number: TransactionNumber,
    /// A negative offset deletes the committed one.
    pub(super) offset: StoredOffset,
}

/// A group's committed offset in one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// The next offset to read, or −1 to delete the committed offset.
    pub offset: i64,
    /// The leader epoch that the client has sent with the offset (KIP-320).
    pub leader_epoch: Option<i32>,
    /// Opaque client metadata, returned with the offset.
    pub metadata: String,
}

/// The members of a group generation and their assignments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Assignment {
    pub(super) generation: i32,
    pub(super) protocol_type: String,
    pub(super) protocol: String,
    pub(super) leader: String,
    /// When the assignment was made, in milliseconds since the Unix epoch.
    pub(super) time_ms: u64,
    pub(super) members: Vec<Assigned>,
}

/// One member of an [`Assignment`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Assigned {
    pub(super) id: String,
    pub(super) instance_id: Option<String>,
    pub(super) client_id: String,
    /// The client's address.
    pub(super) address: Option<IpAddr>,
    pub(super) session_ms: u64,
    pub(super) rebalance_ms: u64,
    /// The member's metadata for the selected protocol.
    pub(super) metadata: Vec<u8>,
    /// The member's assignment, as encoded by the group leader.
    pub(super) partitions: Vec<u8>,
}
