//! openraft's state machine: applies entries to [`State`], and builds and installs snapshots.
//!
//! ```text
//! metadata/snapshot   ┌──────────┬─────────┬───────┬────────┬───────────────────────────────┐
//!                     │ WALRSNAP │ version │ CRC32 │ length │ meta and state as packed JSON │
//!                     │          │ u32     │ u32   │ u64    │ `length` bytes                │
//!                     └──────────┴─────────┴───────┴────────┴───────────────────────────────┘
//! ```
//! Integers are little-endian. The CRC covers the length and the JSON. Any bytes after that are left over from an older
//! snapshot (see [`walrus_common::platform::atomic_file`]). Snapshots are sent to other nodes as the same packed JSON
//! (see [`crate::raft::compression`]).

#[cfg(test)]
mod golden;
mod legacy;
pub(crate) mod stored;

use std::cell::Cell;
use std::fs;
use std::io::{self, Cursor};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::storage::RaftStateMachine;
use openraft::{
    LogId, OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StorageError, StorageIOError, StoredMembership,
};
use parking_lot::{Mutex, RwLock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use walrus_common::level::{Level, LevelTracker, Levels, UnsupportedLevel};
use walrus_common::platform::{atomic_file, exec};
use walrus_security::access::AccessSnapshot;

use super::compression::{pack_large, unpack};
use super::log::file::{VERSION, check_version, crc, u32_at, u64_at};
use super::types::{Batch, Entry, EntryPayload, RaftId, TypeConfig, node_of};
use crate::MetadataError;
use crate::events::{Change, Events};
use crate::state::{Outcome, State};

const MAGIC: &[u8; 8] = b"WALRSNAP";
const HEADER_BYTES: usize = 24;
/// Minimum space preallocated for the next snapshot, so that the log can still be purged when the disk is full.
const RESERVED_BYTES_MIN: u64 = if cfg!(feature = "sim") { 16 << 10 } else { 1 << 20 };

/// The body of a placeholder file that only reserves space.
const PLACEHOLDER: &[u8] = b"";
/// Delay before retrying a snapshot write that failed for lack of space.
const SPACE_RETRY: Duration = Duration::from_millis(500);

type Meta = SnapshotMeta<RaftId, openraft::BasicNode>;

thread_local! {
    /// True while this thread is inside [`View::read`]. Checked only in debug builds.
    static IS_READING: Cell<bool> = const { Cell::new(false) };
}

/// The result of all applied entries.
#[derive(Default)]
struct Applied {
    state: State,
    last: Option<LogId<RaftId>>,
    membership: StoredMembership<RaftId, openraft::BasicNode>,
}

/// The applied state, shared with all readers on this node.
pub(crate) struct View {
    applied: RwLock<Applied>,
    /// Index of the last entry applied.
    index: watch::Sender<u64>,
    /// Last index covered by a durable snapshot.
    snapshot_index: watch::Sender<u64>,
    /// The last attempt to write a snapshot failed.
    snapshot_failed: AtomicBool,
    /// Follows the level of the applied state.
    pub(crate) level: Arc<LevelTracker>,
    /// The applied index at which this process last saw the level rise, or 0.
    raised_index: AtomicU64,
    pub(crate) events: Events,
    /// Follows [`State::access`].
    access: watch::Sender<Arc<AccessSnapshot>>,
}

impl View {
    /// Reads the state. Calls must not nest: the inner lock would wait for a writer that waits for the outer lock.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        if cfg!(debug_assertions) {
            assert!(!IS_READING.replace(true), "nested `View::read` can deadlock");
        }
        let result = read(&self.applied.read().state);
        if cfg!(debug_assertions) {
            IS_READING.set(false);
        }
        result
    }

    /// Subscribes to the index of the last applied entry.
    pub(crate) fn index(&self) -> watch::Receiver<u64> {
        self.index.subscribe()
    }

    /// Subscribes to the users, ACLs and quotas.
    pub(crate) fn access(&self) -> watch::Receiver<Arc<AccessSnapshot>> {
        self.access.subscribe()
    }

    /// Returns the last index covered by a durable snapshot. The log may be purged up to it.
    pub(crate) fn snapshot_index(&self) -> u64 {
        *self.snapshot_index.borrow()
    }

    /// Subscribes to [`View::snapshot_index`].
    pub(crate) fn snapshots(&self) -> watch::Receiver<u64> {
        self.snapshot_index.subscribe()
    }

    /// Returns true if the last attempt to write a snapshot failed. The log cannot be purged until one succeeds.
    pub(crate) fn snapshot_failed(&self) -> bool {
        self.snapshot_failed.load(Ordering::Acquire)
    }

    /// Returns true if no durable snapshot has the current feature level. An older release can read the level from any
    /// snapshot, whereas it may fail to decode the log.
    pub(crate) fn has_unsaved_level(&self) -> bool {
        self.snapshot_index() < self.raised_index.load(Ordering::Acquire)
    }

    /// Waits until a durable snapshot covers more than `index`.
    pub(crate) async fn wait_snapshot(&self, index: u64) {
        // An error means that the state machine is gone, and the callers with it.
        let _ = self.snapshots().wait_for(|held| *held > index).await;
    }

    fn change<R>(&self, change: impl FnOnce(&mut Applied) -> R) -> R {
        let mut applied = self.applied.write();
        let result = change(&mut applied);
        let index = applied.last.map_or(0, |id| id.index);
        if applied.state.level != self.level.applied() {
            self.level.set_applied(applied.state.level);
            self.raised_index.store(index, Ordering::Release);
        }
        if applied.state.access.version != self.access.borrow().version {
            self.access.send_replace(Arc::new(AccessSnapshot::new(applied.state.access.clone())));
        }
        // Publish under the lock, so that the index never runs ahead of the readable state.
        self.index.send_replace(index);
        result
    }
}

/// A snapshot's metadata and encoded body.
type StoredSnapshot = (Meta, Vec<u8>);

/// The body of a snapshot, as stored and sent.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Content {
    meta: Meta,
    /// 32 hex digits.
    #[serde(default)]
    cluster_id: Option<String>,
    state: State,
}

/// The fields of [`Content`] that are needed before the state is decoded.
#[derive(Deserialize)]
struct OnlyMeta {
    meta: Meta,
    #[serde(default)]
    cluster_id: Option<String>,
    state: OnlyLevel,
}

/// The one field of [`State`] that every release can decode, whichever release wrote it.
#[derive(Deserialize)]
struct OnlyLevel {
    #[serde(default)]
    level: Level,
}

/// Applies entries to a [`View`] and builds its snapshots.
#[derive(Clone)]
pub(crate) struct StateMachine {
    path: PathBuf,
    /// The cluster that the state belongs to, once known.
    cluster_id: Arc<OnceLock<String>>,
    view: Arc<View>,
    current: Arc<Mutex<Option<StoredSnapshot>>>,
    /// Serializes snapshot writes, because a locally built snapshot can race with one from the leader.
    write_lock: Arc<Mutex<()>>,
}

impl StateMachine {
    /// Loads the snapshot at `path`, or starts empty if there is none. Fails if its level is above `supported`.
    pub(crate) fn open(path: &Path, supported: Levels) -> Result<Self, MetadataError> {
        let level = Arc::new(LevelTracker::new(supported));
        let (current, cluster_id) = read_snapshot(path, &level)?;
        if let Err(error) = reserve_space(path) {
            tracing::warn!(%error, "failed to reserve space for metadata snapshots");
        }
        let mut applied = Applied::default();
        if let Some((meta, body)) = &current {
            let content = decode_content(body).map_err(|error| MetadataError::corrupt(path, &error.to_string()))?;
            (applied.state, applied.last) = (content.state, meta.last_log_id);
            applied.membership = meta.last_membership.clone();
        }
        let index = applied.last.map_or(0, |id| id.index);
        level.set_applied(applied.state.level);
        let view = View {
            access: watch::Sender::new(Arc::new(AccessSnapshot::new(applied.state.access.clone()))),
            applied: RwLock::new(applied),
            index: watch::Sender::new(index),
            snapshot_index: watch::Sender::new(index),
            snapshot_failed: AtomicBool::new(false),
            level,
            raised_index: AtomicU64::new(0),
            events: Events::default(),
        };
        Ok(StateMachine {
            path: path.to_owned(),
            cluster_id: Arc::new(cluster_id.map_or_else(OnceLock::new, OnceLock::from)),
            view: Arc::new(view),
            current: Arc::new(Mutex::new(current)),
            write_lock: Arc::default(),
        })
    }

    /// Returns true if the state belongs to this cluster. A state that has no cluster yet adopts this one.
    pub(crate) fn belongs_to(&self, cluster_id: &str) -> bool {
        self.cluster_id.get_or_init(|| cluster_id.to_owned()) == cluster_id
    }

    pub(crate) fn view(&self) -> Arc<View> {
        Arc::clone(&self.view)
    }

    /// Makes a snapshot current and writes it to disk, unless a newer one exists.
    fn persist(&self, meta: &Meta, body: &[u8]) -> io::Result<()> {
        let _guard = self.write_lock.lock();
        {
            let mut current = self.current.lock();
            if current.as_ref().is_some_and(|(kept, _)| kept.last_log_id > meta.last_log_id) {
                return Ok(());
            }
            *current = Some((meta.clone(), body.to_vec()));
        }
        let written = write_snapshot(&self.path, body);
        self.view.snapshot_failed.store(written.is_err(), Ordering::Release);
        written?;
        self.view.snapshot_index.send_replace(meta.last_log_id.map_or(0, |id| id.index));
        Ok(())
    }
}

impl StateMachine {
    /// Like [`StateMachine::persist`], but retries while the disk is full, because any error would stop Raft on this node.
    /// The node's lease expires meanwhile.
    async fn persist_with_retry(&self, meta: &Meta, body: Vec<u8>) -> io::Result<()> {
        let kept = Arc::new((meta.clone(), body));
        loop {
            let (this, kept) = (self.clone(), Arc::clone(&kept));
            match blocking(move || this.persist(&kept.0, &kept.1)).await {
                Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                    tracing::warn!(%error, "failed to write a metadata snapshot; waiting for disk space");
                    tokio::time::sleep(SPACE_RETRY).await;
                }
                done => return done,
            }
        }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError<RaftId>> {
        let (meta, state) = {
            let applied = self.view.applied.read();
            // The state then includes only part of an entry. See `apply_batch`.
            let checked = self.view.level.check_reached(applied.state.level);
            checked.map_err(|error| StorageIOError::write_snapshot(None, &error))?;
            let index = applied.last.map_or(0, |id| id.index);
            let meta = Meta {
                last_log_id: applied.last,
                last_membership: applied.membership.clone(),
                snapshot_id: format!("{index}-{}", applied.state.commands),
            };
            (meta, applied.state.clone())
        };
        let (this, signature) = (self.clone(), meta.signature());
        let built = blocking(move || {
            let content = Content { meta: meta.clone(), cluster_id: this.cluster_id.get().cloned(), state };
            let body = pack_large(&content)?;
            if let Err(error) = this.persist(&meta, &body) {
                // Not fatal: the log is purged only up to the last durable snapshot.
                tracing::warn!(%error, "failed to write a metadata snapshot");
            }
            Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(body)) })
        });
        Ok(built.await.map_err(|error| StorageIOError::write_snapshot(Some(signature), &error))?)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId<RaftId>>, StoredMembership<RaftId, openraft::BasicNode>), StorageError<RaftId>> {
        let applied = self.view.applied.read();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Vec<Outcome>>, StorageError<RaftId>>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let outcomes: Result<_, UnsupportedLevel> = self.view.change(|applied| {
            entries.into_iter().map(|entry| apply_entry(applied, entry, &self.view.level, &self.view.events)).collect()
        });
        Ok(outcomes.map_err(|error| StorageIOError::write_state_machine(&error))?)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError<RaftId>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &Meta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError<RaftId>> {
        let body = snapshot.into_inner();
        let failed = |error| StorageIOError::write_snapshot(Some(meta.signature()), &error);
        let level = Arc::clone(&self.view.level);
        let read = blocking(move || {
            level.check_reached(decode::<OnlyMeta>(&body)?.state.level).map_err(io::Error::other)?;
            Ok((decode_content(&body)?, body))
        });
        let (content, body) = read.await.map_err(failed)?;
        self.persist_with_retry(meta, body).await.map_err(failed)?;
        self.view.change(|applied| {
            applied.state = content.state;
            applied.last = meta.last_log_id;
            applied.membership = meta.last_membership.clone();
        });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError<RaftId>> {
        let current = self.current.lock();
        Ok(current
            .as_ref()
            .map(|(meta, body)| Snapshot { meta: meta.clone(), snapshot: Box::new(Cursor::new(body.clone())) }))
    }
}

/// Runs slow work, such as an fsync or a large encoding, off the Raft thread, so that heartbeats and leases continue.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    exec::spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

fn apply_entry(
    applied: &mut Applied,
    entry: Entry,
    level: &LevelTracker,
    events: &Events,
) -> Result<Vec<Outcome>, UnsupportedLevel> {
    let outcomes = match entry.payload {
        // A new Raft leader starts its term with a blank entry.
        EntryPayload::Blank => {
            let leader = entry.log_id.leader_id;
            events.record(Change::Elected { node: node_of(leader.node_id), term: leader.term }, None);
            Vec::new()
        }
        EntryPayload::Normal(batch) => {
            apply_batch(&mut applied.state, &batch, entry.log_id.leader_id.term, level, events)?
        }
        EntryPayload::Membership(membership) => {
            applied.membership = StoredMembership::new(Some(entry.log_id), membership);
            Vec::new()
        }
    };
    applied.last = Some(entry.log_id);
    Ok(outcomes)
}

/// Applies the commands of one entry. Stops at a level that this release does not support, because the following
/// commands may have another meaning there.
fn apply_batch(
    state: &mut State,
    batch: &Batch,
    term: u64,
    level: &LevelTracker,
    events: &Events,
) -> Result<Vec<Outcome>, UnsupportedLevel> {
    if batch.term.is_some_and(|wanted| wanted != term) {
        return Ok(vec![Outcome::Stale; batch.commands.len()]);
    }
    let apply = |command| {
        let outcome = events.apply(state, command);
        #[cfg(feature = "sim")]
        {
            crate::sim::applied(state, command, &outcome);
        }
        level.check_reached(state.level).map(|()| outcome)
    };
    batch.commands.iter().map(apply).collect()
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> io::Result<T> {
    Ok(serde_json::from_slice(&unpack(body)?)?)
}

fn decode_content(body: &[u8]) -> io::Result<Content> {
    decode(body).or_else(|error| match legacy::convert(decode(body)?) {
        Some(converted) => Ok(serde_json::from_value(converted)?),
        None => Err(error),
    })
}

/// Reserves disk space for snapshots. On the first start that is two files: the current snapshot and the next.
fn reserve_space(path: &Path) -> io::Result<()> {
    atomic_file::reserve_spare(path, RESERVED_BYTES_MIN)?;
    let is_there = fs::metadata(path).is_ok_and(|file| file.len() > 0);
    if is_there { Ok(()) } else { write_snapshot(path, PLACEHOLDER) }
}

fn write_snapshot(path: &Path, body: &[u8]) -> io::Result<()> {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(MAGIC);
    header[8..12].copy_from_slice(&VERSION.to_le_bytes());
    header[16..24].copy_from_slice(&(body.len() as u64).to_le_bytes());
    let mut covered = header[16..].to_vec();
    covered.extend_from_slice(body);
    header[12..16].copy_from_slice(&crc(&covered).to_le_bytes());
    let content = [&header[..16], &covered].concat();
    // Reserve twice the size, because the state may grow while the disk is full.
    atomic_file::replace(path, &content, RESERVED_BYTES_MIN.max(2 * content.len() as u64))
}

/// Reads the snapshot, if there is one, and the id of its cluster.
fn read_snapshot(path: &Path, level: &LevelTracker) -> Result<(Option<StoredSnapshot>, Option<String>), MetadataError> {
    let mut bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((None, None)),
        Err(error) => return Err(MetadataError::io("read", path, error)),
    };
    // The caller checks whether the log is complete without a snapshot.
    if bytes.is_empty() {
        return Ok((None, None));
    }
    if bytes.len() < HEADER_BYTES || bytes[..8] != *MAGIC {
        return Err(MetadataError::corrupt(path, "it is not a metadata snapshot"));
    }
    let found = u32_at(&bytes, 8);
    check_version(path, found)?;
    let whole = u64_at(&bytes, 16) <= (bytes.len() - HEADER_BYTES) as u64;
    if whole {
        bytes.truncate(HEADER_BYTES + u64_at(&bytes, 16) as usize);
    }
    if !whole || crc(&bytes[16..]) != u32_at(&bytes, 12) {
        return Err(MetadataError::corrupt(path, "checksum mismatch"));
    }
    let body = bytes.split_off(HEADER_BYTES);
    if body == PLACEHOLDER {
        return Ok((None, None));
    }
    let content: OnlyMeta = decode(&body).map_err(|error| MetadataError::corrupt(path, &error.to_string()))?;
    level.check_reached(content.state.level)?;
    Ok((Some((content.meta, body)), content.cluster_id))
}

#[cfg(test)]
mod tests;
