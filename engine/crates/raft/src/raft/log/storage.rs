//! The operations through which openraft reads and changes the log.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{LogIdOptionExt, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use super::RaftLog;
use super::file::Kind;
use super::memory::{encode, encode_entry};
use super::writer::Waiter;
use crate::raft::types::{Entry, LogId, TypeConfig, Vote};

impl RaftLogReader<TypeConfig> for RaftLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.log().read(&range))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.log().vote)
    }

    /// Returns at most the entries that fit in one message.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let log = self.log();
        let end = log.end_of_message(start).min(end);
        Ok(log.read(&(start..end)))
    }
}

impl RaftLogStorage<TypeConfig> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let log = self.log();
        Ok(LogState { last_purged_log_id: log.purged, last_log_id: log.last_id() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let body = encode(vote)?;
        let (sender, durable) = oneshot::channel();
        {
            let mut log = self.log();
            log.vote = Some(*vote);
            log.queue.push(Kind::Vote, &body);
            log.waiting.push(Waiter::Vote(sender));
        }
        self.shared.wake_writer();
        let result = self.shared.election_timer.vote(vote.committed, durable).await;
        result.unwrap_or_else(|_| Err(io::Error::other("the metadata log was closed")))
    }

    /// Queues the commit index for the next write. Losing it only makes the state after a restart temporarily older.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let body = encode(&committed)?;
        let mut log = self.log();
        log.committed = committed;
        log.queue.push(Kind::Committed, &body);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.log().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut encoded = Vec::new();
        for entry in entries {
            let body = encode_entry(&entry)?;
            encoded.push((entry, body));
        }
        {
            let mut log = self.log();
            if let (Some(last), Some((first, _))) = (log.last_id(), encoded.first())
                && first.log_id.index > last.index + 1
            {
                return Err(io::Error::other(format!("the entries before {} are missing", first.log_id)));
            }
            for (entry, body) in encoded {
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

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let mut log = self.log();
        log.truncate(last.next_index());
        log.queue.push(Kind::Truncate, &last.next_index().to_le_bytes());
        Ok(())
    }

    /// Purges the entries in memory. The purge is queued, and is written to the file with the next append or vote.
    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let body = encode(&log_id)?;
        let mut log = self.log();
        log.purge(log_id);
        log.queue.push(Kind::Purge, &body);
        Ok(())
    }
}
