//! Storage for the Raft log and vote. Reads are served from memory, and [`LogFile`] makes changes durable.
//!
//! ```text
//! openraft ──append, vote, truncate, purge──▶ memory + queue ──▶ writer thread ──▶ file
//!    ▲                                                              │
//!    └────────────── durable: all of the queue at once ◀────────────┘
//! ```
//! The writer makes all queued operations durable with one write (group commit). When the current half of the file is
//! full, it writes a checkpoint of the entire log, including the queued operations, to the other half.

pub(crate) mod file;
mod memory;
pub(crate) mod stored;
mod writer;

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{AnyError, LogId, OptionalSend, RaftLogReader, StorageError, StorageIOError, Vote};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot, watch};
use walrus_common::platform::clock::Instant;
use walrus_store::StallDetector;

use self::file::{Kind, LogFile};
use self::memory::{Log, encode, encode_entry};
use self::writer::{Waiter, Writer};
use super::election_timeout::ElectionTimer;
use super::types::{Entry, EntryPayload, RaftId, TypeConfig};
use crate::MetadataError;

/// A handle to this node's Raft log. Clones share the log.
#[derive(Clone)]
pub(crate) struct RaftLog {
    shared: Arc<Shared>,
}

struct Shared {
    log: Mutex<Log>,
    /// Wakes the writer.
    queued: Condvar,
    #[cfg(feature = "sim")]
    queued_in_sim: Notify,
    /// Highest [`crate::raft::types::Batch::number`] that was appended here.
    appended_batch: AtomicU64,
    /// Wakes the compaction task.
    grown: Notify,
    /// Last index covered by a durable snapshot.
    snapshots: OnceLock<watch::Receiver<u64>>,
    /// Times each vote write.
    election_timer: Arc<ElectionTimer>,
    /// Detects stalled writes to the file.
    writes: Arc<StallDetector>,
    writer: Mutex<Option<JoinHandle<()>>>,
}

impl Shared {
    /// Returns true if a durable snapshot covers all purged entries.
    fn is_covered(&self, log: &Log) -> bool {
        let held = self.snapshots.get().map_or(u64::MAX, |snapshots| *snapshots.borrow());
        log.purged.is_none_or(|purged| purged.index <= held)
    }

    fn wake_writer(&self) {
        self.queued.notify_all();
        #[cfg(feature = "sim")]
        self.queued_in_sim.notify_one();
    }
}

impl RaftLog {
    /// Opens or creates the log at `path` and starts its writer.
    pub(crate) fn open(path: &Path) -> Result<Self, MetadataError> {
        let mut log = Log::default();
        let mut is_intact = false;
        let file = LogFile::open(path, |kind, body| log.replay(kind, body).inspect_err(|_| is_intact = true));
        let file = file.map_err(|error| match error {
            // The checksum has matched, so the bytes are what some release wrote.
            MetadataError::Corrupt { path, reason } if is_intact => MetadataError::Undecodable { path, reason },
            error => error,
        })?;
        log.capacity_bytes = file.capacity_bytes() as usize;
        let shared = Arc::new(Shared {
            log: Mutex::new(log),
            queued: Condvar::new(),
            #[cfg(feature = "sim")]
            queued_in_sim: Notify::new(),
            appended_batch: AtomicU64::new(0),
            grown: Notify::new(),
            snapshots: OnceLock::new(),
            election_timer: Arc::default(),
            writes: Arc::default(),
            writer: Mutex::new(None),
        });
        let writer = Writer { shared: Arc::clone(&shared), file };
        *shared.writer.lock() =
            writer.start().map_err(|error| MetadataError::io("start the writer of", path, error))?;
        Ok(RaftLog { shared })
    }

    /// Returns true if no vote and no entry was ever written.
    pub(crate) fn is_pristine(&self) -> bool {
        let log = self.log();
        log.vote.is_none() && log.last_id().is_none()
    }

    /// Registers the index of the durable snapshot. Nothing may be written after a purge until a durable snapshot
    /// covers it.
    pub(crate) fn track_snapshots(&self, snapshots: watch::Receiver<u64>) {
        // Only the first call takes effect; a node has one state machine.
        let _ = self.shared.snapshots.set(snapshots);
    }

    /// Returns the controller of this node's election timer.
    pub(crate) fn election_timer(&self) -> &Arc<ElectionTimer> {
        &self.shared.election_timer
    }

    /// Returns the index of the last purged entry, or 0.
    pub(crate) fn purged_index(&self) -> u64 {
        self.log().purged.map_or(0, |id| id.index)
    }

    /// Returns true if the batch with this number has been appended since the process started.
    pub(crate) fn has_appended(&self, batch: u64) -> bool {
        self.shared.appended_batch.load(Ordering::Acquire) >= batch
    }

    /// Returns true if a write is in progress and none completes. See [`StallDetector::is_stalled`].
    pub(crate) fn is_stalled(&self, now: Instant, backlog_bytes: u64) -> bool {
        self.shared.writes.is_stalled(now, backlog_bytes)
    }

    /// Returns the index of the last entry, or 0.
    pub(crate) fn last_index(&self) -> u64 {
        self.log().last_id().map_or(0, |id| id.index)
    }

    /// Returns true if the log is large enough to be worth a snapshot and a purge.
    pub(crate) fn wants_snapshot(&self) -> bool {
        self.log().wants_snapshot()
    }

    /// Waits until an append leaves the log in need of a snapshot, or [`RaftLog::wake_compaction`] is called.
    pub(crate) async fn grown(&self) {
        self.shared.grown.notified().await;
    }

    /// Wakes the task that waits in [`RaftLog::grown`].
    pub(crate) fn wake_compaction(&self) {
        self.shared.grown.notify_one();
    }

    /// Returns true if new commands must be rejected until the log is purged.
    pub(crate) fn is_full(&self) -> bool {
        self.log().is_full()
    }

    /// Returns how many leading `entries` a follower can accept. See [`Log::count_that_fit`].
    pub(crate) fn count_that_fit(&self, entries: &[Entry]) -> usize {
        self.log().count_that_fit(entries)
    }

    /// Returns the index to purge up to, given a snapshot at index `snapshot`. See [`Log::purge_upto`].
    pub(crate) fn purge_upto(&self, snapshot: u64) -> Option<u64> {
        self.log().purge_upto(snapshot)
    }

    /// Completes the writes that have waiters, then stops the writer.
    #[cfg_attr(feature = "sim", allow(dead_code, reason = "simulated nodes have no Raft thread to stop"))]
    pub(crate) fn shutdown(&self) {
        self.log().stopping = true;
        self.shared.wake_writer();
        let thread = self.shared.writer.lock().take();
        if let Some(thread) = thread {
            // A panic on that thread has already been printed.
            let _ = thread.join();
        }
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.shared.log.lock()
    }
}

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
