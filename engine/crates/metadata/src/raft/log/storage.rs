//! The operations through which openraft reads and changes the log.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::atomic::Ordering;

use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{AnyError, LogId, OptionalSend, RaftLogReader, StorageError, StorageIOError, Vote};
use tokio::sync::oneshot;

use super::RaftLog;
use super::file::Kind;
use super::memory::{encode, encode_entry};
use super::writer::Waiter;
use crate::raft::types::{Entry, EntryPayload, RaftId, TypeConfig};

type StorageResult<T> = Result<T, StorageError<RaftId>>;

impl RaftLogReader<TypeConfig> for RaftLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> StorageResult<Vec<Entry>> {
        Ok(self.log().read(&range))
    }

    /// Returns at most the entries that fit in one message.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> StorageResult<Vec<Entry>> {
        let log = self.log();
        // openraft may request purged entries for a follower that was unreachable. Returning later entries would leave
        // a gap in that follower's log. An empty result makes openraft send the snapshot.
        if log.purged.is_some_and(|purged| start <= purged.index) {
            return Ok(Vec::new());
        }
        let end = log.end_of_message(start).min(end);
        Ok(log.read(&(start..end)))
    }
}

impl RaftLogStorage<TypeConfig> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> StorageResult<LogState<TypeConfig>> {
        let log = self.log();
        Ok(LogState { last_purged_log_id: log.purged, last_log_id: log.last_id() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<RaftId>) -> StorageResult<()> {
        let body = encode(vote).map_err(|error| StorageIOError::write_vote(&error))?;
        let (sender, durable) = oneshot::channel();
        {
            let mut log = self.log();
            debug_assert!(self.shared.is_covered(&log), "vote written after a purge whose snapshot is not durable");
            log.vote = Some(*vote);
            log.queue.push(Kind::Vote, &body);
            log.waiting.push(Waiter::Vote(sender));
        }
        self.shared.wake_writer();
        let result = self.shared.election_timer.vote(vote.committed, durable).await;
        let result = result.unwrap_or_else(|_| Err(io::Error::other("the metadata log was closed")));
        Ok(result.map_err(|error| StorageIOError::write_vote(&error))?)
    }

    async fn read_vote(&mut self) -> StorageResult<Option<Vote<RaftId>>> {
        Ok(self.log().vote)
    }

    /// Queues the commit index for the next write. Losing it only makes the state after a restart temporarily older.
    async fn save_committed(&mut self, committed: Option<LogId<RaftId>>) -> StorageResult<()> {
        let body = encode(&committed).map_err(|error| StorageIOError::write(&error))?;
        let mut log = self.log();
        log.committed = committed;
        log.queue.push(Kind::Committed, &body);
        Ok(())
    }

    async fn read_committed(&mut self) -> StorageResult<Option<LogId<RaftId>>> {
        Ok(self.log().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> StorageResult<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut encoded = Vec::new();
        for entry in entries {
            let body = encode_entry(&entry).map_err(|error| StorageIOError::write_log_entry(entry.log_id, &error))?;
            encoded.push((entry, body));
        }
        {
            let mut log = self.log();
            debug_assert!(self.shared.is_covered(&log), "append after a purge whose snapshot is not durable");
            if let (Some(last), Some((first, _))) = (log.last_id(), encoded.first())
                && first.log_id.index > last.index + 1
            {
                let gap = AnyError::error("the preceding entries are missing");
                return Err(StorageIOError::write_log_entry(first.log_id, gap).into());
            }
            for (entry, body) in encoded {
                if let EntryPayload::Normal(batch) = &entry.payload {
                    self.shared.appended_batch.fetch_max(batch.number, Ordering::AcqRel);
                }
                log.queue.push(Kind::Entry, &body);
                log.push(entry, body);
            }
            log.waiting.push(Waiter::Append(callback));
            if log.wants_snapshot() {
                self.shared.grown.notify_one();
            }
        }
        self.shared.wake_writer();
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId<RaftId>) -> StorageResult<()> {
        let mut log = self.log();
        log.truncate(log_id.index);
        log.queue.push(Kind::Truncate, &log_id.index.to_le_bytes());
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId<RaftId>) -> StorageResult<()> {
        let body = encode(&log_id).map_err(|error| StorageIOError::write_logs(&error))?;
        // openraft purges while a snapshot from the leader is still being written, which can take hours on a full disk.
        // This is safe: the purge reaches the file only with the next append or vote, and openraft issues those only
        // after the snapshot is durable.
        let is_covered = {
            let mut log = self.log();
            log.purge(log_id);
            log.queue.push(Kind::Purge, &body);
            self.shared.is_covered(&log)
        };
        if let Some(mut snapshots) = self.shared.snapshots.get().filter(|_| !is_covered).cloned() {
            let durable = async move { snapshots.wait_for(|held| *held >= log_id.index).await.is_ok() };
            self.shared.election_timer.await_snapshot(durable);
        }
        Ok(())
    }
}
