//! `GET` advances a cursor, and `SEEK` sets it.
//!
//! A cursor advances in memory at once, and [`checkpoint`](super::checkpoint) commits it later. A crash can therefore
//! redeliver records, but only those of the last 200 ms: a cursor with an older uncommitted move stops delivering until
//! a commit succeeds.
//!
//! Cursors read ahead within a shared memory budget. A cursor that stays idle during a commit releases its share.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use walrus_common::level::Level;
use walrus_common::platform::clock::now_ms;
use walrus_common::records::RecordFormat;
use walrus_common::types::Offset;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{Command, CursorInfo, CursorMove, Outcome};

use super::NodeCursors;
use crate::partition::activity::Watcher;
use crate::partition::cursors::{COMMIT_INTERVAL, Cursor, Cursors, Position, in_metadata};
use crate::partition::read_ahead::ReadAhead;
use crate::partition::{Offsets, Partition};
use crate::read::{ReadError, ReadRequest, ReadResult, Records};

/// Number of bytes that a cursor reads ahead.
const READ_AHEAD_BYTES: usize = 64 << 10;
/// Maximum number of cursor moves per command. With the longest group names, that is under half the command size limit.
pub(crate) const MOVES_MAX: usize = 1000;

/// The reason why a cursor operation failed.
#[derive(Debug)]
pub enum CursorError {
    /// This node does not own the partition's cursors. The request must go to the leader.
    NotHere,
    /// The next record exceeds the response size limit. The cursor has not moved.
    TooLarge {
        /// Size of the record.
        bytes: usize,
    },
    /// The request was rejected.
    Rejected(BrokerError),
}

impl From<BrokerError> for CursorError {
    fn from(rejection: BrokerError) -> Self {
        CursorError::Rejected(rejection)
    }
}

/// Returns a group's next record and its offset if it is read ahead, without waiting or I/O. A record larger than
/// `bytes_max` is left for [`next`], because memory for its response must be reserved first.
pub fn try_next(
    node: &NodeCursors,
    partition: &Arc<Partition>,
    group: &str,
    bytes_max: usize,
) -> Option<(Offset, Bytes)> {
    let cursors = partition.cursors();
    let cursor = cursors.find(group)?;
    let mut position = cursor.position.try_lock().ok()?;
    if position.is_stale() || !owns(node, partition, &cursors) {
        return None;
    }
    position.drop_deleted(partition.offsets().log_start_offset);
    let offset = position.at.offset;
    let record = (position.ahead.next_bytes() <= bytes_max).then(|| position.take_ahead())??;
    node.committer.record_move(partition, &mut position);
    partition.consumed.add(1, record.len());
    Some((offset, record))
}

/// Returns true if `cursors` are the partition's current cursors and this node may move them.
///
/// Call this with the position locked. A rollover first clears `cursors_here` and then locks each position to collect
/// it, so it cannot miss a move.
pub(super) fn owns(node: &NodeCursors, partition: &Partition, cursors: &Arc<Cursors>) -> bool {
    partition.owns_cursors() && Arc::ptr_eq(&partition.cursors(), cursors) && node.log.context().lease.is_valid()
}

/// Returns how long a request waits for a commit before it fails with `NotReady`. This is the request timeout, because
/// both depend on the Raft leader, but at least two commit intervals.
fn commit_wait(node: &NodeCursors) -> Duration {
    node.log.context().request_timeout().max(2 * COMMIT_INTERVAL)
}

/// Returns a group's next record and its offset, or `None` at the high watermark or an open transaction. Fails with
/// [`CursorError::TooLarge`] if the record exceeds `reply_bytes_max`.
pub async fn next(
    node: &Arc<NodeCursors>,
    partition: &Arc<Partition>,
    group: &str,
    reply_bytes_max: usize,
) -> Result<Option<(Offset, Bytes)>, CursorError> {
    let cursors = partition.cursors();
    let cursor = node.cursor(&cursors, partition, group)?;
    let deadline = Instant::now() + commit_wait(node);

    loop {
        let mut committed = std::pin::pin!(node.committer.committed.notified());
        committed.as_mut().enable();
        match take_turn(node, partition, &cursors, &cursor, reply_bytes_max, deadline).await? {
            Turn::Record(offset, record) => {
                partition.consumed.add(1, record.len());
                return Ok(Some((offset, record)));
            }
            Turn::Nothing { may_be_new } => {
                drop(cursor);
                if may_be_new {
                    cursors.forget_new(&node.log.context().metadata, partition.id, group);
                }
                return Ok(None);
            }
            Turn::Stale => {}
        }

        if tokio::time::timeout_at(deadline, committed).await.is_err() {
            let text = "the cursor's position is not committed yet; try again";
            return Err(BrokerError::not_ready(text).into());
        }
    }
}

/// The result of one attempt to deliver a record.
enum Turn {
    Record(Offset, Bytes),
    /// The cursor is at the high watermark or at an open transaction.
    Nothing {
        may_be_new: bool,
    },
    /// Delivery is paused until a commit succeeds.
    Stale,
}

async fn take_turn(
    node: &Arc<NodeCursors>,
    partition: &Arc<Partition>,
    cursors: &Arc<Cursors>,
    cursor: &Cursor,
    reply_bytes_max: usize,
    deadline: Instant,
) -> Result<Turn, CursorError> {
    let mut reading = None;
    let mut read = None;
    loop {
        let mut position = cursor.position.lock().await;
        // This check runs again after each read. An empty read means that there are no more records only if this node
        // still owns the cursors afterwards. Otherwise a new leader may have appended some.
        if !owns(node, partition, cursors) {
            return Err(CursorError::NotHere);
        }
        if position.is_stale() {
            return Ok(Turn::Stale);
        }

        position.drop_deleted(partition.offsets().log_start_offset);
        let is_new = position.ahead.is_empty();
        if is_new {
            if reading.is_none() {
                drop(position);
                // Without a timeout, requests queued behind a slow read would consume records after their clients left.
                let turn = tokio::time::timeout_at(deadline, cursor.reading.lock()).await;
                let waits = |_| BrokerError::not_ready("timed out behind another read of this group");
                reading = Some(turn.map_err(waits)?);
                continue;
            }

            let from = (position.at.offset, position.at.generation);
            // Discard the result if a `SEEK` moved the cursor during the read.
            let Some((_, found)) = read.take().filter(|(read_from, _)| *read_from == from) else {
                drop(position);
                read = Some((from, read_ahead(node, partition, from.0, reply_bytes_max).await));
                continue;
            };
            let Some(found): Option<Records> = found? else {
                position.at.used_ms = now_ms();
                partition.activity().notify(Watcher::CursorExpiry);
                return Ok(Turn::Nothing { may_be_new: position.at.offset == Offset::default() });
            };

            position.at.offset = found.first_offset();
            if position.skip_delivered() || found.count == 0 {
                // The read has found only aborted, compacted or delivered records. Commit the new position anyway, so
                // that those offsets are not read again and do not count as lag.
                node.committer.record_move(partition, &mut position);
                if Instant::now() >= deadline {
                    let text = "the cursor is still skipping aborted or compacted records; try again";
                    return Err(BrokerError::not_ready(text).into());
                }
                continue;
            }
            position.ahead = ReadAhead::new(found.buffers().cloned().collect());
        }

        return deliver(node, partition, &mut position, reply_bytes_max, is_new);
    }
}

/// Reads records from `offset` on, from any replica. Returns `None` at the high watermark or an open transaction,
/// and an empty read if it has only skipped markers, aborted records and compacted offsets.
async fn read_ahead(
    node: &Arc<NodeCursors>,
    partition: &Arc<Partition>,
    offset: Offset,
    reply_bytes_max: usize,
) -> Result<Option<Records>, CursorError> {
    loop {
        // Skip records that retention has deleted.
        let offset = offset.max(partition.offsets().log_start_offset);
        let batches = ReadRequest::batches(offset, u64::MAX, READ_AHEAD_BYTES);
        let request = ReadRequest { reply_bytes_max, format: RecordFormat::Plain, stops_at_loss: true, ..batches };
        return match node.log.read(partition, request).await {
            Ok(ReadResult { records, .. }) => {
                // Skipping only a gap does not count as progress. The cursor stays before a gap until there is a record
                // after it.
                let has_skipped = || records.next_offset > partition.skip_gap(offset).unwrap_or(offset);
                Ok((records.count > 0 || has_skipped()).then_some(records))
            }
            // Make the caller route the request again. For `NotReady`, do so even if this node has become the leader
            // since the read, because a second attempt can then succeed here.
            Err(ReadError::NotHere(rejection)) if rejection.kind == ErrorKind::NotReady || !partition.is_led_here() => {
                Err(CursorError::NotHere)
            }
            Err(ReadError::TooLarge { bytes }) => Err(CursorError::TooLarge { bytes }),
            Err(ReadError::NotHere(rejection) | ReadError::Rejected(rejection)) => match rejection.kind {
                // Retention deleted the offset during the read.
                ErrorKind::OffsetOutOfRange { log_start_offset, .. } if log_start_offset > offset => continue,
                // The offset is valid, but a segment that is being sealed can briefly appear to end before it.
                ErrorKind::OffsetOutOfRange { .. } => Ok(None),
                _ => Err(rejection.into()),
            },
        };
    }
}

/// Sets a cursor to an offset, or else to the oldest record. Returns once that is committed and applied on this node.
pub async fn seek(
    node: &NodeCursors,
    partition: &Arc<Partition>,
    group: &str,
    to: Option<Offset>,
) -> Result<(), CursorError> {
    let cursors = partition.cursors();
    let cursor = node.cursor(&cursors, partition, group)?;
    let mut position = cursor.position.lock().await;
    if !owns(node, partition, &cursors) {
        return Err(CursorError::NotHere);
    }

    let Offsets { log_start_offset, high_watermark, .. } = partition.offsets();
    let offset = to.unwrap_or(log_start_offset);
    if !(log_start_offset..=high_watermark).contains(&offset) {
        return Err(BrokerError::out_of_range(log_start_offset, high_watermark).into());
    }
    set(node, partition, group, &mut position, offset, Vec::new()).await
}

/// Commits a new generation of a cursor, which is at `offset` and skips `delivered`.
pub(super) async fn set(
    node: &NodeCursors,
    partition: &Partition,
    group: &str,
    position: &mut Position,
    offset: Offset,
    delivered: Vec<Range<Offset>>,
) -> Result<(), CursorError> {
    let metadata = &node.log.context().metadata;
    let generation = position.at.generation;
    // Below that level only this leader skips them, and its successor repeats their records.
    let stored = if metadata.level() >= Level::REDELIVERY { delivered.clone() } else { Vec::new() };
    let segment = partition.last_at();
    let command = Command::Seek { segment, group: group.to_owned(), generation, offset, delivered: stored };
    match metadata.propose(command).await {
        Ok(Outcome::Stale) => {
            // Another command changed this cursor first, or the segment was sealed. The metadata wins.
            position.reload(metadata, partition.id, group);
            let text = "another request moved the cursor concurrently; try again";
            return Err(BrokerError::not_ready(text).into());
        }
        Ok(_) => {}
        Err(error) => {
            // The command may have been applied despite the error. If so, drop the old position.
            position.reload(metadata, partition.id, group);
            return Err(BrokerError::from(error).into());
        }
    }

    let at = CursorInfo { offset, generation: generation + 1, used_ms: now_ms() };
    *position = Position { delivered, ..Position::at(at) };
    partition.activity().notify(Watcher::CursorExpiry);
    Ok(())
}

/// Deletes a group's cursor durably. If the group reads again, it starts from the beginning.
pub async fn delete_group(node: &NodeCursors, partition: &Partition, group: &str) -> Result<(), CursorError> {
    let cursors = partition.cursors();
    let deadline = Instant::now() + commit_wait(node);
    loop {
        let Some(cursor) = cursors.find(group) else {
            let unknown = || {
                let text = format!(
                    "group {group} has no cursor on this topic; `walrus-cli group delete` deletes Kafka groups"
                );
                BrokerError::new(ErrorKind::BadRequest, text)
            };
            return Err(if owns(node, partition, &cursors) { unknown().into() } else { CursorError::NotHere });
        };

        // The lock stops deliveries, but a commit in flight can still change the metadata.
        let mut position = cursor.position.lock().await;
        if !owns(node, partition, &cursors) {
            return Err(CursorError::NotHere);
        }
        let (known, is_new) =
            in_metadata(&node.log.context().metadata, partition.id, group).ok_or(CursorError::NotHere)?;

        tracing::info!(partition = %partition.name, ?group, "deleting a group's cursor at a client's request");
        let deleted = vec![CursorMove { group: group.to_owned(), cursor: known }];
        let command = Command::DeleteGroups { segment: partition.last_at(), groups: deleted };
        let is_deleted = !is_new
            && node.log.context().metadata.propose(command).await.map_err(BrokerError::from)?
                == Outcome::Applied(vec![true]);
        if is_deleted {
            *position =
                Position::at(in_metadata(&node.log.context().metadata, partition.id, group).unwrap_or_default().0);
        }

        drop(position);
        drop(cursor);
        // A cursor that has never moved exists only in memory.
        cursors.forget_new(&node.log.context().metadata, partition.id, group);
        if is_deleted {
            return Ok(());
        }

        if Instant::now() >= deadline {
            let text = "the group is in use; stop its readers or try again";
            return Err(BrokerError::not_ready(text).into());
        }
        tokio::time::sleep(COMMIT_INTERVAL / 4).await;
    }
}

/// Delivers the next read-ahead record. `fresh` means that the buffer was just filled and is not yet charged to the
/// memory budget.
fn deliver(
    node: &NodeCursors,
    partition: &Arc<Partition>,
    position: &mut Position,
    reply_bytes_max: usize,
    fresh: bool,
) -> Result<Turn, CursorError> {
    let bytes = position.ahead.next_bytes();
    if bytes > reply_bytes_max {
        // Drop the buffer. It may not be charged to the memory budget yet, and must not stay in memory while the caller
        // waits to reserve memory for the response. The record is read again afterwards.
        position.ahead = ReadAhead::default();
        return Err(CursorError::TooLarge { bytes });
    }

    let offset = position.at.offset;
    let record = position.take_ahead();
    if fresh {
        position.ahead.keep(&node.read_ahead.share(partition.config().owner.as_deref()));
    }
    node.committer.record_move(partition, position);
    // `record` is always `Some`, because the buffer was not empty.
    Ok(record.map_or(Turn::Nothing { may_be_new: false }, |record| Turn::Record(offset, record)))
}
