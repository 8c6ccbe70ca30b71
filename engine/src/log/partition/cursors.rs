//! Positions of groups of readers in a topic, as its leader keeps them between commits. [`crate::groups`] moves them.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;
use walrus_common::platform::clock::now_ms;
use walrus_common::platform::lock::lock;
use walrus_metadata::Metadata;
use walrus_metadata::state::{CursorInfo, CursorMove, PartitionInfo};

use super::read_ahead::ReadAhead;
use crate::error::{BrokerError, ErrorKind};

/// The group of a `GET` that names none.
pub const SHARED_GROUP: &str = "shared";
/// Age of an uncommitted move at which nothing more is delivered; also the time between commits.
pub const COMMIT_INTERVAL: Duration = Duration::from_millis(200);
/// Groups that a topic may have.
const GROUPS_MAX: usize = 10_000;

/// All cursors of a topic, by group.
pub struct Cursors {
    groups: Mutex<HashMap<Arc<str>, Arc<Cursor>>>,
}

/// One group's cursor.
///
/// *Invariant:* no task waits for records while it holds the position. The records may be on a node that does not
/// answer, and the tasks that end the segment or commit positions need it meanwhile.
pub struct Cursor {
    /// Name of the group.
    pub group: Arc<str>,
    /// Held by the request that reads records for the group, and never taken while holding the position: one request
    /// reads, the others find what it has read ahead.
    pub reading: AsyncMutex<()>,
    /// Where it is.
    pub position: AsyncMutex<Position>,
}

/// Where a cursor is, and what it has read ahead.
pub struct Position {
    /// The next offset to deliver.
    pub at: CursorInfo,
    /// Oldest move that no commit holds.
    pub uncommitted_since: Option<Instant>,
    /// Oldest move that no commit, not even one under way, holds.
    pub unsent_since: Option<Instant>,
    /// Records that follow.
    pub ahead: ReadAhead,
}

impl Position {
    /// Nothing moved, nothing read ahead.
    pub fn at(at: CursorInfo) -> Self {
        Position { at, uncommitted_since: None, unsent_since: None, ahead: ReadAhead::default() }
    }

    /// Starts again from what the metadata have ([`in_metadata`]), if that is of a newer generation.
    pub fn reload(&mut self, committed: Option<(CursorInfo, bool)>) {
        let Some((known, is_new)) = committed else { return };
        if known.generation <= self.at.generation {
            return;
        }
        if is_new {
            // Groups were deleted, or this one was at the moment when it was used again: it goes on.
            self.at.generation = known.generation;
        } else {
            *self = Position::at(known);
        }
    }

    /// Takes the next record that was read ahead.
    pub fn take_ahead(&mut self) -> Option<Bytes> {
        let record = self.ahead.take()?;
        self.at.offset += 1;
        Some(record)
    }

    /// It has moved. Returns true if a commit is now due: no commit, not even one under way, holds an earlier move.
    pub fn moved(&mut self) -> bool {
        let now = Instant::now();
        self.uncommitted_since.get_or_insert(now);
        let due = self.unsent_since.is_none();
        self.unsent_since.get_or_insert(now);
        due
    }

    /// Its oldest uncommitted move is so old that nothing more may be delivered.
    pub fn is_stale(&self) -> bool {
        self.uncommitted_since.is_some_and(|since| since.elapsed() >= COMMIT_INTERVAL)
    }
}

/// A group's cursor as the metadata have it, and whether the group is new to them. `None`: the topic is gone.
pub fn in_metadata(metadata: &Metadata, partition_id: u64, group: &str) -> Option<(CursorInfo, bool)> {
    metadata.view(|state| {
        let (_, info) = state.partition_by_id(partition_id)?;
        Some((info.cursor(group), !info.cursors.contains_key(group)))
    })
}

impl Cursors {
    /// The cursors as metadata has them.
    pub fn new(committed: &BTreeMap<String, CursorInfo>) -> Self {
        let groups = committed.iter().map(|(group, at)| (group.as_str().into(), Cursor::new(group, *at))).collect();
        Cursors { groups: Mutex::new(groups) }
    }

    /// The cursor of a group that has one.
    pub fn find(&self, group: &str) -> Option<Arc<Cursor>> {
        lock(&self.groups).get(group).cloned()
    }

    /// The cursor of a group; a new one stands at offset 0. The shared one is always let in.
    pub fn get(&self, metadata: &Metadata, partition_id: u64, group: &str) -> Result<Arc<Cursor>, BrokerError> {
        if let Some(cursor) = self.find(group) {
            return Ok(cursor);
        }
        let (at, _) = in_metadata(metadata, partition_id, group).unwrap_or_default();
        let mut groups = lock(&self.groups);
        if groups.len() >= GROUPS_MAX && group != SHARED_GROUP && !groups.contains_key(group) {
            let text = format!(
                "a topic has at most {GROUPS_MAX} groups; delete some (GROUPS, DELETE-GROUP), or wait until unused \
                 ones expire (--group-retention-ms)"
            );
            return Err(BrokerError::new(ErrorKind::Overloaded, text));
        }
        Ok(Arc::clone(groups.entry(group.into()).or_insert_with(|| Cursor::new(group, at))))
    }

    /// Forgets the cursor of a group that is new to the metadata, unless it has moved or is in use: a request that
    /// found no record leaves nothing behind.
    pub fn forget_new(&self, metadata: &Metadata, partition_id: u64, group: &str) {
        if in_metadata(metadata, partition_id, group).is_some_and(|(_, is_new)| !is_new) {
            return;
        }
        let mut groups = lock(&self.groups);
        let is_unused = |cursor: &Arc<Cursor>| {
            let unmoved = || cursor.position.try_lock().is_ok_and(|position| position.uncommitted_since.is_none());
            Arc::strong_count(cursor) == 1 && unmoved()
        };
        if groups.get(group).is_some_and(is_unused) {
            groups.remove(group);
        }
    }

    /// Forgets the cursors of all groups that the metadata do not have, as [`Cursors::forget_new`].
    pub fn forget_unused(&self, metadata: &Metadata, partition_id: u64) {
        let groups: Vec<Arc<str>> = lock(&self.groups).keys().map(Arc::clone).collect();
        let is_new = |info: &PartitionInfo, group: &str| !info.cursors.contains_key(group);
        let new = metadata.view(|state| {
            let info = state.partition_by_id(partition_id).map(|(_, info)| info);
            groups.into_iter().filter(|group| info.is_some_and(|info| is_new(info, group))).collect::<Vec<_>>()
        });
        new.iter().for_each(|group| self.forget_new(metadata, partition_id, group));
    }

    /// When a group was last used, in milliseconds since 1970, as far as it is known here; 0 if it was not.
    pub fn used_ms(&self, group: &str) -> u64 {
        self.find(group).map_or(0, |cursor| {
            // It is in use now.
            cursor.position.try_lock().map_or_else(|_| now_ms(), |position| position.at.used_ms)
        })
    }

    /// All of them, in no order.
    pub fn all(&self) -> Vec<Arc<Cursor>> {
        lock(&self.groups).values().cloned().collect()
    }

    /// The positions that go into the metadata with the end of the segment: all that no commit is known to hold.
    /// Nothing may be delivered any more when this is called, so that they are final.
    pub async fn final_positions(&self) -> Vec<CursorMove> {
        let mut moves = Vec::new();
        for cursor in self.all() {
            let mut position = cursor.position.lock().await;
            if position.uncommitted_since.is_some() {
                position.at.used_ms = now_ms();
                moves.push(CursorMove { group: cursor.group.to_string(), cursor: position.at });
            }
        }
        moves
    }

    /// Gives back the memory of records that were read ahead.
    pub fn drop_read_ahead(&self) {
        for cursor in self.all() {
            // A read may take long, and no commit may wait for it.
            if let Ok(mut position) = cursor.position.try_lock() {
                position.ahead = ReadAhead::default();
            }
        }
    }
}

impl Cursor {
    fn new(group: &str, at: CursorInfo) -> Arc<Self> {
        Arc::new(Cursor {
            group: group.into(),
            reading: AsyncMutex::default(),
            position: AsyncMutex::new(Position::at(at)),
        })
    }
}
