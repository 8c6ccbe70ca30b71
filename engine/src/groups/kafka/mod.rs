//! Groups of Kafka's consumers: who is a member, who reads which partition, and how far each has come.
//!
//! ```text
//! request ──▶ coordinator (of the internal partition that the group hashes to) ──▶ group: the rules for members
//!                 │ every change that must last is an event in that partition's log
//!                 ▼
//!              log::append ──▶ committed ──▶ the answer          whoever leads next reads the log: the same state
//! ```
//! Members that merely come, go and wait are kept in memory: after a change of the leader they say so again.
//! `tla/Coordinator.tla` specifies what lasts.

mod coordinator;
mod member;
mod messages;
mod rebalance;
mod records;
mod state;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use walrus_common::platform::lock::lock;
use walrus_common::types::{Durability, Rotation, TopicSettings, partition_name, split_partition};

pub use self::coordinator::Coordinator;
pub use self::messages::{Description, JoinRequest, Joined, MemberDescription};
pub use self::records::Committed;
use crate::log::Log;
use crate::log::partition::{Partition, Route};
use crate::memory::MemoryBudget;

/// The topic in whose partitions the coordinators keep what must last. Some clients know it by this name.
pub const TOPIC: &str = "__consumer_offsets";
/// Its partitions: so many nodes can be coordinators. Fixed, since a group would move if it changed.
const PARTITIONS: u32 = 16;
/// Bytes of a segment: the log is written again, and trimmed, with each one.
const SEGMENT_BYTES: u64 = 32 << 20;

/// Memory for the members of all groups that a node coordinates: subscriptions, assignments and pending member ids.
const MEMBERS_BYTES_MAX: usize = 64 << 20;

/// Returns whether `name` is an internal topic or one of its partitions. Clients may read those, but not change them.
pub fn is_internal(name: &str) -> bool {
    split_partition(name).0 == TOPIC
}

/// How that topic is made.
pub fn topic_settings() -> TopicSettings {
    TopicSettings {
        partitions: Some(PARTITIONS),
        rotation: Some(Rotation::Balance),
        durability: Some(Durability::Synced),
        segment_bytes: Some(SEGMENT_BYTES),
        ..TopicSettings::default()
    }
}

/// Why a request of a member is refused. Clients act on each of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupError {
    /// Another node coordinates the group, or soon will.
    NotCoordinator,
    /// The topic of the coordinators does not exist yet.
    NoCoordinator,
    /// There is no such member: it has to join anew.
    UnknownMember,
    /// The member acts on an assignment of before.
    IllegalGeneration,
    /// The members are being asked who reads what: join again.
    Rebalancing,
    /// The member gets this id, and is to join with it.
    MemberIdRequired(String),
    /// Another process has come with the same instance id.
    Fenced,
    /// No way to share the partitions that all members know.
    NoCommonProtocol,
    /// The group still has members.
    NotEmpty,
    /// There is no such group.
    UnknownGroup,
    /// There is no memory for another member, assignment or group.
    TooManyMembers,
    /// There is no memory for another committed offset.
    TooManyOffsets,
    /// The session timeout is outside the configured bounds.
    InvalidSessionTimeout,
}

/// How far a group has read.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Positions {
    /// Its name.
    pub group: String,
    /// How many members it has now.
    pub members: usize,
    /// Offsets of the next records, by partition id.
    pub offsets: HashMap<u64, i64>,
}

/// The coordinators of the internal partitions, as far as this node has been asked for them.
pub struct Coordinators {
    log: Arc<Log>,
    memory: Arc<MemoryBudget>,
    by_partition_id: Mutex<HashMap<u64, Arc<Coordinator>>>,
}

impl Coordinators {
    /// None yet.
    pub fn new(log: Arc<Log>) -> Self {
        let memory = Arc::new(MemoryBudget::new(0, MEMBERS_BYTES_MAX));
        Coordinators { log, memory, by_partition_id: Mutex::default() }
    }

    /// The internal partition that a group belongs to.
    pub fn partition_of(&self, group: &str) -> Result<Arc<Partition>, GroupError> {
        let number = crc_fast::crc32_iscsi(group.as_bytes()) % PARTITIONS;
        self.log.partitions.get(&partition_name(TOPIC, number)).ok_or(GroupError::NoCoordinator)
    }

    /// The coordinator of a group. If that is another node, its methods answer [`GroupError::NotCoordinator`].
    pub fn of(&self, group: &str) -> Result<Arc<Coordinator>, GroupError> {
        self.partition_of(group).map(|partition| self.for_partition(&partition))
    }

    /// The internal partitions; none before the first group.
    pub fn partitions(&self) -> Vec<Arc<Partition>> {
        (0..PARTITIONS).filter_map(|number| self.log.partitions.get(&partition_name(TOPIC, number))).collect()
    }

    /// The coordinators that this node is.
    pub fn here(&self) -> Vec<Arc<Coordinator>> {
        let partitions = self.partitions().into_iter().filter(|partition| partition.is_led_here());
        partitions.map(|partition| self.for_partition(&partition)).collect()
    }

    /// Returns the memory charged for groups and committed offsets.
    pub fn state_bytes(&self) -> usize {
        self.here().iter().map(|coordinator| coordinator.state_bytes()).sum()
    }

    /// Returns the memory charged for members.
    pub fn member_bytes(&self) -> usize {
        self.memory.used_bytes()
    }

    /// Looks after the groups that this node coordinates, until the broker stops.
    pub async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.look_after_all() => {}
            () = self.log.shutdown.stopping() => {}
        }
    }

    async fn look_after_all(&self) {
        loop {
            tokio::time::sleep(Duration::from_millis(self.log.config.monitor_check_ms)).await;
            // Includes the partitions that other nodes lead: their coordinators release the state they still hold.
            for partition in self.partitions().iter().filter(|partition| partition.chain().route() != Route::Wait) {
                let coordinator = self.for_partition(partition);
                // Else another node coordinates them by now, or the next look succeeds.
                let _ = coordinator.look_after().await;
            }
        }
    }

    /// As [`Coordinators::of`], of the groups that hash to an internal partition.
    pub fn for_partition(&self, partition: &Arc<Partition>) -> Arc<Coordinator> {
        let new = || Arc::new(Coordinator::new(Arc::clone(&self.log), Arc::clone(partition), Arc::clone(&self.memory)));
        Arc::clone(lock(&self.by_partition_id).entry(partition.id).or_insert_with(new))
    }
}
