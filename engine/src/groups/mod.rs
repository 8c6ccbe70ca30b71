//! Groups of readers and their positions, on the node that leads the topic.
//!
//! ```text
//! next record ──▶ cursors ──▶ read ahead, or log::read
//!                    │ has moved
//!                    ▼
//!                 commits (at most five a second) ──▶ metadata ◀── expiry (of unused groups)
//! ```
//! [`consumers`] has those of Kafka's clients, which share partitions among their members.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use tokio::time::Instant;

pub mod cursors;
pub mod kafka;

use walrus_common::platform::clock::now_ms;
use walrus_common::platform::lock::lock;
use walrus_metadata::state::{CursorInfo, PartitionInfo};

use self::cursors::checkpoint::Committer;
use crate::error::{BrokerError, ErrorKind};
use crate::log::Log;
use crate::log::partition::Partition;
use crate::log::partition::cursors::{COMMIT_INTERVAL, Cursor, Cursors, SHARED_GROUP};
use crate::memory::MemoryBudget;

/// What reading in groups needs beside the log.
pub struct Groups {
    /// The log.
    pub log: Arc<Log>,
    /// Commits positions.
    pub committer: Committer,
    /// Memory for records that cursors have read ahead.
    pub read_ahead: Arc<MemoryBudget>,
    /// The number of cursors in the cluster, and when they were counted.
    cursor_count: Mutex<Option<(usize, Instant)>>,
}

impl Groups {
    /// Creates the shared state. No task runs yet.
    pub fn new(log: Arc<Log>, read_ahead: Arc<MemoryBudget>) -> Self {
        Groups { log, committer: Committer::default(), read_ahead, cursor_count: Mutex::default() }
    }

    /// Returns the cursor of a group, and creates it if `--max-cursors` allows that. The shared cursor is exempt.
    fn cursor(&self, cursors: &Cursors, topic: &Partition, group: &str) -> Result<Arc<Cursor>, BrokerError> {
        if let Some(cursor) = cursors.find(group) {
            return Ok(cursor);
        }
        let limit = self.log.config.max_cursors;
        if group != SHARED_GROUP && self.count_cursors() >= limit {
            let text = format!("the cluster is limited to {limit} cursors; use DELETE-GROUP, or raise --max-cursors");
            return Err(BrokerError::new(ErrorKind::Overloaded, text));
        }
        cursors.get(&self.log.metadata, topic.id, group)
    }

    /// Returns the number of committed cursors. Counting visits every partition, so the result is cached for one commit
    /// interval, and a burst of new groups can exceed the limit slightly.
    fn count_cursors(&self) -> usize {
        let mut cached = lock(&self.cursor_count);
        cached.take_if(|(_, counted_at)| counted_at.elapsed() >= COMMIT_INTERVAL);
        let count = || self.log.metadata.view(|state| state.topics.values().map(|info| info.cursors.len()).sum());
        cached.get_or_insert_with(|| (count(), Instant::now())).0
    }
}

/// `GROUPS`: each group with its committed offset, what it has not read yet, and since when it is idle.
pub fn describe(log: &Log, topic: &Partition) -> Result<Vec<u8>, BrokerError> {
    let (cursors, now_ms, (first, tail)) = (topic.cursors(), now_ms(), topic.acknowledged_bounds());
    let describe = |info: &PartitionInfo, (group, at): (&String, &CursorInfo)| -> Value {
        let used_ms = cursors.used_ms(group).max(at.used_ms);
        json!({
            "group": group,
            "offset": at.offset,
            "lag": info.records_between(at.offset.max(first), tail),
            "idle_ms": (used_ms > 0).then(|| now_ms.saturating_sub(used_ms)),
        })
    };
    let groups = log.metadata.view(|state| {
        let (_, info) = state.partition_by_id(topic.id)?;
        Some(info.cursors.iter().map(|cursor| describe(info, cursor)).collect::<Value>())
    });
    groups.map(|groups| groups.to_string().into_bytes()).ok_or_else(|| BrokerError::unknown_topic(&topic.name))
}
