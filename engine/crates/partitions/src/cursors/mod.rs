//! Cursors: the durable read positions of the text protocol's groups.
//!
//! The leader of a partition owns its cursors:
//!
//! ```text
//! GET, SEEK ──────▶ get ──▶ read-ahead buffer, or log::read
//!                    │ moved, also by redeliver (the unread records of a broken connection)
//!                    ▼
//!                 checkpoint (at most five per second) ──▶ metadata ◀── expiry (of unused groups)
//! ```

pub mod checkpoint;
pub mod expiry;
pub mod get;
pub mod redeliver;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use walrus_common::platform::clock::now_ms;
use walrus_common::types::{Offset, split_partition};
use walrus_context::budget::{Budget, may_grow};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{CursorInfo, PartitionInfo};

use self::checkpoint::Committer;
use crate::Log;
use crate::ends::Ends;
use crate::partition::Partition;
use crate::partition::activity::Watcher;
use crate::partition::cursors::{Cursor, Cursors, SHARED_GROUP};

/// The state that all cursors on a node share.
pub struct NodeCursors {
    pub log: Arc<Log>,
    pub committer: Committer,
    /// Memory for records that cursors have read ahead.
    pub read_ahead: Arc<Budget>,
}

impl NodeCursors {
    /// Creates the shared state. No task runs yet.
    pub fn new(log: Arc<Log>, read_ahead: Arc<Budget>) -> Self {
        NodeCursors { log, committer: Committer::default(), read_ahead }
    }

    /// Returns the cursor of a group, and creates it if `--max-cursors` allows that. The shared cursor is exempt.
    fn cursor(&self, cursors: &Cursors, partition: &Partition, group: &str) -> Result<Arc<Cursor>, BrokerError> {
        if let Some(cursor) = cursors.find(group) {
            return Ok(cursor);
        }
        let limit = self.log.context().config.max_cursors;
        // Only committed cursors count, so a burst of new groups can exceed the limit slightly.
        let count = self.log.context().metadata.view(|state| state.partitions.totals().cursors());
        if group != SHARED_GROUP && count >= limit {
            let text = format!("the cluster is limited to {limit} cursors; use DELETE-GROUP, or raise --max-cursors");
            return Err(BrokerError::new(ErrorKind::Overloaded, text));
        }
        if group != SHARED_GROUP && !self.is_within_share(partition, count, limit - count) {
            let text = "this topic or its owner has its share of the cursors; use DELETE-GROUP, or raise --max-cursors";
            return Err(BrokerError::new(ErrorKind::Overloaded, text));
        }
        let cursor = cursors.get(&self.log.context().metadata, partition.id, group)?;
        // Notify the expiry task of the new cursor. If the request fails before it moves the cursor, the cursor is
        // never committed, and only that task removes it from memory.
        partition.activity().notify(Watcher::CursorExpiry);
        Ok(cursor)
    }

    /// Returns true if the partition may have another cursor, while the cluster has `count` and room for `free` more.
    /// A forwarded request names no user, so cursors count against the topic's owner, or else against the topic.
    fn is_within_share(&self, partition: &Partition, count: usize, free: usize) -> bool {
        let context = self.log.context();
        if context.config.security_dir.is_none() || may_grow(count, 1, free, None) {
            return true;
        }
        let topic = split_partition(&partition.name).0;
        let held: usize = match &partition.config().owner {
            Some(owner) => context.owners.held(owner).cursors,
            None => context.metadata.view(|state| state.partitions_of(topic).map(|info| info.cursors.len()).sum()),
        };
        may_grow(held, 1, free, None)
    }
}

/// One row of the `GROUPS` response: a group's position in one partition.
#[derive(Debug, Serialize, Deserialize)]
pub struct GroupStatus {
    pub group: String,
    /// The partition's index, if the request names a topic with several partitions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition: Option<usize>,
    /// The committed offset.
    pub offset: Offset,
    pub lag: u64,
    /// The age of the oldest unread record. The node that answers the client fills it in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    #[serde(flatten)]
    pub kind: GroupKind,
}

/// The fields of a [`GroupStatus`] that depend on the kind of group.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum GroupKind {
    Kafka { members: usize },
    Cursor { idle_ms: Option<u64> },
}

/// Returns the status of each cursor of a partition.
pub fn describe(log: &Log, partition: &Partition) -> Result<Vec<GroupStatus>, BrokerError> {
    let cursors = partition.cursors();
    let now_ms = now_ms();
    let ends = Ends::from_reports(log, Vec::new());
    let describe = |info: &PartitionInfo, (group, at): (&String, &CursorInfo)| {
        let used_ms = cursors.used_ms(group).max(at.used_ms);
        GroupStatus {
            group: group.clone(),
            partition: None,
            offset: at.offset,
            lag: ends.get(info).records_from(at.offset),
            lag_ms: None,
            kind: GroupKind::Cursor { idle_ms: (used_ms > 0).then(|| now_ms.saturating_sub(used_ms)) },
        }
    };
    let groups = log.context().metadata.view(|state| {
        let info = state.partition_by_id(partition.id)?;
        Some(info.cursors.iter().map(|cursor| describe(info, cursor)).collect())
    });
    groups.ok_or_else(|| BrokerError::unknown_topic(&partition.name))
}
