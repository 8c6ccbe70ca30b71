//! The reply to `SHARE-GROUP`. The field names are a public interface.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A share group, as its coordinator sees it.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShareGroup {
    /// `Stable`, or `Empty` if the group has no members.
    pub state: String,
    /// The settings under Kafka's names. Empty if the user may not read them.
    pub settings: BTreeMap<String, String>,
    /// The workers of both protocols.
    pub members: Vec<Member>,
    /// Sorted by topic and number.
    pub partitions: Vec<SharePartition>,
}

/// A member of a group.
#[derive(Debug, Serialize, Deserialize)]
pub struct Member {
    /// The member id.
    pub id: String,
    /// The `client.id` of a Kafka client, or `text`.
    pub client_id: String,
    /// The client's IP address, or empty if it is unknown.
    pub host: String,
    /// Partitions by topic.
    pub assignment: BTreeMap<String, Vec<i32>>,
}

/// A share group's progress in one partition.
#[derive(Debug, Serialize, Deserialize)]
pub struct SharePartition {
    /// The name of the topic.
    pub topic: String,
    /// The number of the partition.
    pub partition: i32,
    /// All records below this offset are finished.
    pub start_offset: u64,
    /// The records that are unfinished or were never delivered. `None` if the leader has not answered.
    pub lag: Option<u64>,
    /// The records that were delivered, but are not finished.
    pub unfinished: Unfinished,
    /// Who holds the locked records, for the first 200 ranges.
    pub locks: Vec<Lock>,
}

/// Numbers of unfinished records by state.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Unfinished {
    /// Records that wait for another delivery.
    pub available: u64,
    /// Records that a member holds.
    pub locked: u64,
    /// Records that wait to be copied to the dead-letter topic.
    pub dead: u64,
}

/// Consecutive records that one member holds.
#[derive(Debug, Serialize, Deserialize)]
pub struct Lock {
    /// The offset of the first record.
    pub first_offset: u64,
    /// The offset of the last record.
    pub last_offset: u64,
    /// The holder's index in [`ShareGroup::members`], or `None` if it has left the group.
    pub member: Option<usize>,
    /// How often the records have been delivered.
    pub delivery_count: u32,
    /// Time since the lock was taken or renewed.
    pub age_ms: u64,
}
