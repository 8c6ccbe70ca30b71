//! Reader positions: `GET` moves them, `SEEK` sets them, and they survive a restart.
//!
//! A move takes effect immediately. Moves are committed in batches, at most five a second per node. A crash may
//! therefore repeat deliveries, but only those of the last 200 ms: a cursor whose oldest uncommitted move is older
//! delivers nothing more until a commit succeeds.
//!
//! Records are read ahead as long as there is memory set aside for that; a cursor that stands still
//! while a commit is under way gives its own back.

pub mod checkpoint;
pub mod expiry;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use walrus_common::platform::clock::now_ms;
use walrus_common::records::RecordFormat;
use walrus_common::types::{Offset, SeekTo};
use walrus_metadata::state::{Command, CursorInfo, CursorMove, Outcome};

use super::Groups;
use crate::error::{BrokerError, ErrorKind};
use crate::log::partition::Partition;
use crate::log::partition::cursors::{COMMIT_INTERVAL, Cursor, Cursors, Position, in_metadata};
use crate::log::partition::read_ahead::ReadAhead;
use crate::log::partition::reader::{Limits, Read, ReadError};
use crate::log::read::{first_since, read_anywhere};

/// Bytes read ahead for a cursor.
const READ_AHEAD_BYTES: usize = 64 << 10;
/// Moves in one commit: with names as long as they may be its command is less than half of the most
/// that metadata take.
pub const MOVES_MAX: usize = 1000;

/// Why a cursor cannot be moved here.
#[derive(Debug)]
pub enum CursorError {
    /// This node does not own the topic's cursors, or no longer: ask the leader.
    NotHere,
    /// The next record is larger than the reply may be. Nothing has moved.
    TooLarge {
        /// Its bytes.
        bytes: usize,
    },
    /// Refused.
    Refused(BrokerError),
}

impl From<BrokerError> for CursorError {
    fn from(rejection: BrokerError) -> Self {
        CursorError::Refused(rejection)
    }
}

/// The next record of a group, if it was read ahead: no wait, no I/O. A record larger than `bytes_max` is left for
/// [`next`], because its reply needs memory first.
pub fn try_next(groups: &Groups, topic: &Arc<Partition>, group: &str, bytes_max: usize) -> Option<Bytes> {
    let cursors = topic.cursors();
    let cursor = cursors.find(group)?;
    let mut position = cursor.position.try_lock().ok()?;
    if position.is_stale() || !owns(groups, topic, &cursors) {
        return None;
    }
    let record = (position.ahead.next_bytes() <= bytes_max).then(|| position.take_ahead())??;
    groups.committer.note_move(topic, &mut position);
    Some(record)
}

/// Are these the topic's cursors now, and is this node the one that moves them? To be asked with a position locked: the
/// task that ends the segment first says so in the chain, and then takes each position under its lock.
fn owns(groups: &Groups, topic: &Partition, cursors: &Arc<Cursors>) -> bool {
    topic.chain().cursors_here && Arc::ptr_eq(&topic.cursors(), cursors) && groups.log.lease.is_valid()
}

/// How long a request waits for a commit before it answers `NotReady`: as long as a write, since a commit needs the
/// metadata's leader just as a new segment does. Never less than it takes when all is well.
fn commit_wait(groups: &Groups) -> Duration {
    Duration::from_millis(groups.log.config.write_wait_ms).max(2 * COMMIT_INTERVAL)
}

/// The next record of a group, with its offset, if it has at most `reply_bytes_max`, or `None` at the tail.
pub async fn next(
    groups: &Arc<Groups>,
    topic: &Arc<Partition>,
    group: &str,
    reply_bytes_max: usize,
) -> Result<Option<(Offset, Bytes)>, CursorError> {
    let cursors = topic.cursors();
    let cursor = groups.cursor(&cursors, topic, group)?;
    let deadline = Instant::now() + commit_wait(groups);
    loop {
        let mut committed = std::pin::pin!(groups.committer.committed.notified());
        committed.as_mut().enable();
        match take_turn(groups, topic, &cursors, &cursor, reply_bytes_max, deadline).await? {
            Turn::Record(offset, record) => return Ok(Some((offset, record))),
            Turn::Nothing { may_be_new } => {
                drop(cursor);
                if may_be_new {
                    cursors.forget_new(&groups.log.metadata, topic.id, group);
                }
                return Ok(None);
            }
            Turn::Stale => {}
        }
        if tokio::time::timeout_at(deadline, committed).await.is_err() {
            let text = "the cursor's last moves could not be made durable yet";
            return Err(BrokerError::new(ErrorKind::NotReady, text).into());
        }
    }
}

/// What a request for the next record finds.
enum Turn {
    Record(Offset, Bytes),
    /// It is at the tail.
    Nothing {
        may_be_new: bool,
    },
    /// A commit has to succeed first.
    Stale,
}

async fn take_turn(
    groups: &Arc<Groups>,
    topic: &Arc<Partition>,
    cursors: &Arc<Cursors>,
    cursor: &Cursor,
    reply_bytes_max: usize,
    deadline: Instant,
) -> Result<Turn, CursorError> {
    let (mut reading, mut read) = (None, None);
    loop {
        let mut position = cursor.position.lock().await;
        // Also after a read: "nothing there" is true only if no other node had taken over by the time of the look.
        if !owns(groups, topic, cursors) {
            return Err(CursorError::NotHere);
        }
        if position.is_stale() {
            return Ok(Turn::Stale);
        }
        let is_new = position.ahead.is_empty();
        if is_new {
            if reading.is_none() {
                drop(position);
                // Behind a read that fails slowly, requests whose clients have given up would take records later on.
                let turn = tokio::time::timeout_at(deadline, cursor.reading.lock()).await;
                let waits = |_| BrokerError::new(ErrorKind::NotReady, "others of this group wait for the same record");
                reading = Some(turn.map_err(waits)?);
                continue;
            }
            let from = (position.at.offset, position.at.generation);
            // The cursor may have been set meanwhile.
            let Some((_, found)) = read.take().filter(|(read_from, _)| *read_from == from) else {
                drop(position);
                read = Some((from, read_ahead(groups, topic, from.0, reply_bytes_max).await));
                continue;
            };
            let Some(found): Option<Read> = found? else {
                position.at.used_ms = now_ms();
                return Ok(Turn::Nothing { may_be_new: position.at.offset == Offset::default() });
            };
            position.at.offset = found.first_offset();
            position.ahead = ReadAhead::new(found.chunks);
        }
        return deliver(groups, topic, &mut position, reply_bytes_max, is_new);
    }
}

/// Records from `offset` on, wherever they are. `None`: it is the tail.
async fn read_ahead(
    groups: &Arc<Groups>,
    topic: &Arc<Partition>,
    offset: Offset,
    reply_bytes_max: usize,
) -> Result<Option<Read>, CursorError> {
    loop {
        // What retention removed is skipped: it is gone for every reader.
        let offset = offset.max(topic.bounds().0);
        let (max_records, max_bytes, form) = (u64::MAX, READ_AHEAD_BYTES, RecordFormat::Plain);
        let limits = Limits { offset, max_records, max_bytes, reply_bytes_max, form };
        match read_anywhere(&groups.log, topic, limits).await {
            Ok(read) => return Ok(Some(read).filter(|read| read.count > 0)),
            Err(ReadError::TooLarge { bytes }) => return Err(CursorError::TooLarge { bytes }),
            Err(error) => match BrokerError::from(error) {
                // Retention was faster.
                rejection
                    if matches!(rejection.kind, ErrorKind::OffsetOutOfRange { .. }) && topic.bounds().0 > offset => {}
                // It was in range: a segment that is just being closed has its end here for a moment.
                rejection if matches!(rejection.kind, ErrorKind::OffsetOutOfRange { .. }) => return Ok(None),
                rejection => return Err(rejection.into()),
            },
        }
    }
}

/// Sets a cursor; durable, and applied here, when this returns.
pub async fn seek(groups: &Groups, topic: &Arc<Partition>, group: &str, to: SeekTo) -> Result<(), CursorError> {
    let cursors = topic.cursors();
    // The search may take a while, and holds nobody up.
    let since = match to {
        SeekTo::Time(ms) => first_since(&groups.log, topic, i64::try_from(ms).unwrap_or(i64::MAX)).await?,
        _ => None,
    };
    let cursor = groups.cursor(&cursors, topic, group)?;
    let mut position = cursor.position.lock().await;
    if !owns(groups, topic, &cursors) {
        return Err(CursorError::NotHere);
    }
    let (first, tail) = topic.acknowledged_bounds();
    let offset = match to {
        SeekTo::First => first,
        SeekTo::Last => tail,
        SeekTo::Offset(offset) => Offset(offset),
        SeekTo::Time(_) => since.map_or(tail, |(_, offset)| offset.max(first)),
    };
    if !(first..=tail).contains(&offset) {
        return Err(BrokerError::out_of_range(first, tail).into());
    }
    let generation = position.at.generation;
    let command = Command::Seek { segment: topic.last_at(), group: group.to_owned(), generation, offset };
    match groups.log.metadata.propose(command).await {
        Ok(Outcome::Stale) => {
            // Another command for this group was first, or the segment has ended: what metadata
            // have counts from now on.
            position.reload(in_metadata(&groups.log.metadata, topic.id, &cursor.group));
            let text = "the cursor was moved by another request meanwhile; try again";
            return Err(BrokerError::new(ErrorKind::NotReady, text).into());
        }
        Ok(_) => {}
        Err(error) => {
            // It may yet be applied: nothing is delivered from the old position.
            position.reload(in_metadata(&groups.log.metadata, topic.id, &cursor.group));
            return Err(BrokerError::from(error).into());
        }
    }
    *position = Position::at(CursorInfo { offset, generation: generation + 1, used_ms: now_ms() });
    Ok(())
}

/// Deletes a group: its cursor begins anew if the group is used again. Durable when this returns.
pub async fn delete_group(groups: &Groups, topic: &Partition, group: &str) -> Result<(), CursorError> {
    let cursors = topic.cursors();
    let deadline = Instant::now() + commit_wait(groups);
    loop {
        let Some(cursor) = cursors.find(group) else {
            let unknown = || {
                let text =
                    format!("no group {group} reads the topic with GET; Kafka's tools delete those of its consumers");
                BrokerError::new(ErrorKind::BadRequest, text)
            };
            return Err(if owns(groups, topic, &cursors) { unknown().into() } else { CursorError::NotHere });
        };
        // Nothing is delivered meanwhile; a commit that is on its way may still change what metadata have.
        let mut position = cursor.position.lock().await;
        if !owns(groups, topic, &cursors) {
            return Err(CursorError::NotHere);
        }
        let (known, is_new) = in_metadata(&groups.log.metadata, topic.id, group).ok_or(CursorError::NotHere)?;
        tracing::info!(topic = %topic.name, ?group, "deleting a group's cursor at a client's request");
        let deleted = vec![CursorMove { group: group.to_owned(), cursor: known }];
        let command = Command::DeleteGroups { segment: topic.last_at(), groups: deleted };
        if !is_new
            && groups.log.metadata.propose(command).await.map_err(BrokerError::from)? == Outcome::Applied(vec![true])
        {
            *position = Position::at(in_metadata(&groups.log.metadata, topic.id, group).unwrap_or_default().0);
            drop(position);
            drop(cursor);
            cursors.forget_new(&groups.log.metadata, topic.id, group);
            return Ok(());
        }
        drop(position);
        drop(cursor);
        // One that has never moved is nowhere but here.
        cursors.forget_new(&groups.log.metadata, topic.id, group);
        if Instant::now() >= deadline {
            let text = "the group is being read; stop its readers first, or try again";
            return Err(BrokerError::new(ErrorKind::NotReady, text).into());
        }
        tokio::time::sleep(COMMIT_INTERVAL / 4).await;
    }
}

/// Delivers the next of the records that were read ahead, which may be `fresh` and not counted yet.
fn deliver(
    groups: &Groups,
    topic: &Arc<Partition>,
    position: &mut Position,
    reply_bytes_max: usize,
    fresh: bool,
) -> Result<Turn, CursorError> {
    let bytes = position.ahead.next_bytes();
    if bytes > reply_bytes_max {
        // The asker reads it again once it has memory for it; until then it must not take other readers' memory.
        position.ahead = ReadAhead::default();
        return Err(CursorError::TooLarge { bytes });
    }
    let (offset, record) = (position.at.offset, position.take_ahead());
    if fresh {
        position.ahead.keep(&groups.read_ahead);
    }
    groups.committer.note_move(topic, position);
    // There is one: what was read has records.
    Ok(record.map_or(Turn::Nothing { may_be_new: false }, |record| Turn::Record(offset, record)))
}
