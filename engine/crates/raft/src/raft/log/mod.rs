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
mod storage;
pub(crate) mod stored;
mod writer;

use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::{Notify, SetOnce};
use walrus_common::collections::SmallMap;
use walrus_common::platform::clock::Instant;
use walrus_common::types::NodeId;
use walrus_metadata::state::Command;
use walrus_store::StallDetector;

use self::file::LogFile;
use self::memory::Log;
use self::writer::Writer;
use super::election_timeout::ElectionTimer;
use super::types::Entry;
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
    /// Wakes the snapshot task.
    grown: Notify,
    /// Times each vote write.
    election_timer: ElectionTimer,
    /// Detects stalled writes to the file.
    writes: Arc<StallDetector>,
    writer: Mutex<Option<JoinHandle<()>>>,
    /// Set when a write fails. The file is then in an unknown state, so nothing more is written.
    failure: SetOnce<MetadataError>,
}

impl Shared {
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
            // `replay` has rejected a record whose checksum matched. The file is therefore not corrupt, but was written
            // by a release whose format this one cannot decode.
            MetadataError::Corrupt { path, reason } if is_intact => MetadataError::Undecodable { path, reason },
            error => error,
        })?;
        log.capacity_bytes = file.capacity_bytes() as usize;
        let shared = Arc::new(Shared {
            log: Mutex::new(log),
            queued: Condvar::new(),
            #[cfg(feature = "sim")]
            queued_in_sim: Notify::new(),
            grown: Notify::new(),
            election_timer: ElectionTimer::default(),
            writes: Arc::default(),
            writer: Mutex::new(None),
            failure: SetOnce::new(),
        });
        let writer = Writer { shared: Arc::clone(&shared), file };
        *shared.writer.lock() =
            writer.start().map_err(|error| MetadataError::io("start the writer of", path, error))?;
        Ok(RaftLog { shared })
    }

    /// Returns true if a write has failed. Only a restart makes the log usable again.
    pub(crate) fn has_failed(&self) -> bool {
        self.shared.failure.initialized()
    }

    /// Completes with the cause when a write has failed.
    pub(crate) async fn failed(&self) -> &MetadataError {
        self.shared.failure.wait().await
    }

    /// Returns true if no vote and no entry was ever written.
    pub(crate) fn is_pristine(&self) -> bool {
        let log = self.log();
        log.vote.is_none() && log.last_id().is_none()
    }

    /// Returns the controller of this node's election timer.
    pub(crate) fn election_timer(&self) -> &ElectionTimer {
        &self.shared.election_timer
    }

    /// Returns the index of the last purged entry, or 0.
    pub(crate) fn purged_index(&self) -> u64 {
        self.log().purged.map_or(0, |id| id.index)
    }

    /// See [`StallDetector::time_without_progress`].
    pub(crate) fn time_without_progress(&self, now: Instant) -> Duration {
        self.shared.writes.time_without_progress(now)
    }

    /// Returns the index of the last entry, or 0.
    pub(crate) fn last_index(&self) -> u64 {
        self.log().last_id().map_or(0, |id| id.index)
    }

    /// Returns the last peer address that each node registers in the entries after `index`, committed or not.
    pub(crate) fn addresses_after(&self, index: u64) -> SmallMap<NodeId, String> {
        let mut addresses = SmallMap::new();
        for command in self.log().commands_after(index) {
            if let Command::RegisterNode { node_id, info } = command {
                addresses.insert(*node_id, info.peer_address.clone());
            }
        }
        addresses
    }

    /// Returns true if the log is large enough to be worth a snapshot and a purge.
    pub(crate) fn wants_snapshot(&self) -> bool {
        self.log().wants_snapshot()
    }

    /// Waits until an append leaves the log in need of a snapshot, or [`RaftLog::wake_snapshots`] is called.
    pub(crate) async fn grown(&self) {
        self.shared.grown.notified().await;
    }

    /// Wakes the task that waits in [`RaftLog::grown`].
    pub(crate) fn wake_snapshots(&self) {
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

    /// See [`Log::is_held_back_by`].
    pub(crate) fn is_held_back_by(&self, index: u64, snapshot: u64) -> bool {
        self.log().is_held_back_by(index, snapshot)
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
