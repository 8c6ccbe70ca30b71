//! The in-memory cursors of a partition, which its leader holds between commits. [`crate::cursors`] moves them.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::{Offset, PartitionId};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{CursorInfo, CursorMove, PartitionInfo};
use walrus_raft::Metadata;

use super::read_ahead::ReadAhead;

/// The group that `GET` uses by default.
pub const SHARED_GROUP: &str = "shared";
/// Interval between cursor commits. A cursor with an uncommitted move of this age stops delivering.
pub(crate) const COMMIT_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of cursors per partition.
const GROUPS_MAX: usize = 10_000;

/// All cursors of a partition, by group name.
pub(crate) struct Cursors {
    groups: Mutex<HashMap<Arc<str>, Arc<Cursor>>>,
}

/// One group's cursor.
///
/// *Invariant:* no task waits for records while it holds `position`. The records may be on an unreachable node, and
/// rollovers and commits need the lock meanwhile.
pub struct Cursor {
    pub group: Arc<str>,
    /// Held while reading records for the group, so that concurrent requests share one read. Never acquire it while
    /// holding `position`.
    pub reading: AsyncMutex<()>,
    pub position: AsyncMutex<Position>,
}

/// A cursor's offset, commit status and read-ahead buffer.
pub struct Position {
    /// The next offset to deliver.
    pub at: CursorInfo,
    /// Time of the oldest uncommitted move.
    pub uncommitted_since: Option<Instant>,
    /// Time of the oldest move that is neither committed nor part of a commit in flight.
    pub unsent_since: Option<Instant>,
    /// Buffered records, starting at the cursor's offset.
    pub ahead: ReadAhead,
    /// The later offsets that the cursor skips, in ascending order. See [`crate::cursors::redeliver`].
    pub delivered: Vec<Range<Offset>>,
}

impl Position {
    /// Creates a position without uncommitted moves or buffered records.
    pub(crate) fn at(at: CursorInfo) -> Self {
        Position { at, uncommitted_since: None, unsent_since: None, ahead: ReadAhead::default(), delivered: Vec::new() }
    }

    /// Returns a group's position according to the metadata.
    fn committed(info: &PartitionInfo, group: &str) -> Self {
        let delivered = info.delivered.get(group).cloned().unwrap_or_default();
        let mut position = Position { delivered, ..Position::at(info.cursor(group)) };
        position.skip_delivered();
        position
    }

    /// Resets the position to the one in the metadata, if that has a newer generation.
    pub(crate) fn reload(&mut self, metadata: &Metadata, partition_id: PartitionId, group: &str) {
        let committed = metadata.view(|state| {
            let info = state.partition_by_id(partition_id)?;
            Some((Position::committed(info, group), !info.cursors.contains_key(group)))
        });
        let Some((known, is_new)) = committed else { return };
        if known.at.generation <= self.at.generation {
            return;
        }
        if is_new {
            // The metadata has no cursor for this group, so `known` is the default for new groups, whose generation
            // rises whenever a group is deleted. This cursor was not reset, so it takes the new generation and keeps
            // its offset.
            self.at.generation = known.at.generation;
        } else {
            *self = known;
        }
    }

    /// Takes the next buffered record and advances the offset.
    pub(crate) fn take_ahead(&mut self) -> Option<Bytes> {
        let record = self.ahead.take()?;
        self.at.offset += 1;
        self.skip_delivered();
        Some(record)
    }

    /// Advances past the offsets that were already delivered. Returns true if the cursor has moved.
    pub(crate) fn skip_delivered(&mut self) -> bool {
        let reached = self.delivered.partition_point(|range| range.start <= self.at.offset);
        if reached == 0 {
            return false;
        }
        let end = self.delivered[reached - 1].end;
        self.delivered.drain(..reached);
        if end <= self.at.offset {
            return false;
        }
        self.at.offset = end;
        self.ahead = ReadAhead::default();
        true
    }

    /// Drops the buffer if it begins with a record that has been deleted since it was read.
    pub(crate) fn drop_deleted(&mut self, log_start_offset: Offset) {
        if self.at.offset < log_start_offset {
            self.ahead = ReadAhead::default();
        }
    }

    /// Records a move. Returns true if the caller must schedule a commit, because no earlier move is waiting for one.
    pub(crate) fn moved(&mut self) -> bool {
        let now = Instant::now();
        self.uncommitted_since.get_or_insert(now);
        let due = self.unsent_since.is_none();
        self.unsent_since.get_or_insert(now);
        due
    }

    /// Returns true if delivery must pause because a move has been uncommitted for [`COMMIT_INTERVAL`].
    pub(crate) fn is_stale(&self) -> bool {
        self.uncommitted_since.is_some_and(|since| since.elapsed() >= COMMIT_INTERVAL)
    }
}

/// Returns a group's cursor according to the metadata, and true if the group is not stored there yet. Returns `None` if
/// the partition was deleted.
pub(crate) fn in_metadata(metadata: &Metadata, partition_id: PartitionId, group: &str) -> Option<(CursorInfo, bool)> {
    metadata.view(|state| {
        let info = state.partition_by_id(partition_id)?;
        Some((info.cursor(group), !info.cursors.contains_key(group)))
    })
}

impl Cursors {
    /// Creates the cursors from their committed positions.
    pub(crate) fn new(info: &PartitionInfo) -> Self {
        let cursor = |group: &String| (group.as_str().into(), Cursor::new(group, Position::committed(info, group)));
        let groups = info.cursors.keys().map(cursor).collect();
        Cursors { groups: Mutex::new(groups) }
    }

    /// Returns a group's cursor if it exists.
    pub(crate) fn find(&self, group: &str) -> Option<Arc<Cursor>> {
        self.groups.lock().get(group).cloned()
    }

    /// Returns a group's cursor, creating it at offset 0 if needed. The shared cursor is exempt from [`GROUPS_MAX`].
    pub(crate) fn get(
        &self,
        metadata: &Metadata,
        partition_id: PartitionId,
        group: &str,
    ) -> Result<Arc<Cursor>, BrokerError> {
        if let Some(cursor) = self.find(group) {
            return Ok(cursor);
        }
        let position = metadata.view(|state| Some(Position::committed(state.partition_by_id(partition_id)?, group)));
        let position = position.unwrap_or_else(|| Position::at(CursorInfo::default()));
        let mut groups = self.groups.lock();
        if groups.len() >= GROUPS_MAX && group != SHARED_GROUP && !groups.contains_key(group) {
            let text = format!(
                "a partition can have at most {GROUPS_MAX} groups; list them with GROUPS, and delete those that you \
                 do not need with DELETE-GROUP"
            );
            return Err(BrokerError::new(ErrorKind::Overloaded, text));
        }
        Ok(Arc::clone(groups.entry(group.into()).or_insert_with(|| Cursor::new(group, position))))
    }

    /// Drops a cursor that is not in the metadata, has not moved and is not in use. This way, a request that finds no
    /// record leaves no state behind.
    pub(crate) fn forget_new(&self, metadata: &Metadata, partition_id: PartitionId, group: &str) {
        if in_metadata(metadata, partition_id, group).is_some_and(|(_, is_new)| !is_new) {
            return;
        }
        let mut groups = self.groups.lock();
        let is_unused = |cursor: &Arc<Cursor>| {
            let unmoved = || cursor.position.try_lock().is_ok_and(|position| position.uncommitted_since.is_none());
            Arc::strong_count(cursor) == 1 && unmoved()
        };
        if groups.get(group).is_some_and(is_unused) {
            groups.remove(group);
        }
    }

    /// Applies [`Cursors::forget_new`] to every group that is not in the metadata.
    pub(crate) fn forget_unused(&self, metadata: &Metadata, partition_id: PartitionId) {
        let groups: Vec<Arc<str>> = self.groups.lock().keys().map(Arc::clone).collect();
        let is_new = |info: &PartitionInfo, group: &str| !info.cursors.contains_key(group);
        let new = metadata.view(|state| {
            let info = state.partition_by_id(partition_id);
            groups.into_iter().filter(|group| info.is_some_and(|info| is_new(info, group))).collect::<Vec<_>>()
        });
        new.iter().for_each(|group| self.forget_new(metadata, partition_id, group));
    }

    /// Returns true if some group is not among the `committed` ones.
    pub(crate) fn has_new(&self, committed: &BTreeMap<String, CursorInfo>) -> bool {
        self.groups.lock().keys().any(|group| !committed.contains_key(&**group))
    }

    /// Returns a group's last use on this node in Unix milliseconds, or 0 if it is unknown.
    pub(crate) fn used_ms(&self, group: &str) -> u64 {
        self.find(group).map_or(0, |cursor| {
            // A locked cursor is in use right now.
            cursor.position.try_lock().map_or_else(|_| now_ms(), |position| position.at.used_ms)
        })
    }

    /// Returns all cursors in arbitrary order.
    pub(crate) fn all(&self) -> Vec<Arc<Cursor>> {
        self.groups.lock().values().cloned().collect()
    }

    /// Returns the uncommitted positions, to be committed with the seal of the segment. The caller must have stopped
    /// deliveries, so that the positions are final.
    pub(crate) async fn final_positions(&self) -> Vec<CursorMove> {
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

    /// Releases the read-ahead buffers.
    pub(crate) fn drop_read_ahead(&self) {
        for cursor in self.all() {
            // Skip cursors that are in use, so that commits are never delayed.
            if let Ok(mut position) = cursor.position.try_lock() {
                position.ahead = ReadAhead::default();
            }
        }
    }
}

impl Cursor {
    fn new(group: &str, position: Position) -> Arc<Self> {
        Arc::new(Cursor { group: group.into(), reading: AsyncMutex::default(), position: AsyncMutex::new(position) })
    }
}
