//! The state machine as Raft drives it: applies entries, builds and installs snapshots.
//!
//! ```text
//! metadata/snapshot   ┌──────────┬─────────┬───────┬────────┬───────────────────────────────┐
//!                     │ WALRSNAP │ version │ CRC32 │ length │ meta and state as packed JSON │
//!                     │          │ u32     │ u32   │ u64    │ `length` bytes                │
//!                     └──────────┴─────────┴───────┴────────┴───────────────────────────────┘
//! ```
//! Little-endian; the CRC covers everything after it, up to the end of the JSON. What may lie behind that is
//! of an older snapshot ([`walrus_common::platform::atomic_file`]). A snapshot travels to other nodes as the same packed JSON
//! ([`crate::raft::compression`]).

use std::cell::Cell;
use std::fs;
use std::io::{self, Cursor};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock};
use std::time::Duration;

use openraft::storage::RaftStateMachine;
use openraft::{
    LogId, OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StorageError, StorageIOError, StoredMembership,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use walrus_common::platform::lock::lock;
use walrus_common::platform::{atomic_file, exec, lock};

use super::compression::{pack, unpack};
use super::log::file::{VERSION, check_version, crc, u32_at, u64_at};
use super::types::{Batch, Entry, EntryPayload, NodeId, TypeConfig};
use crate::MetadataError;
use crate::state::{Outcome, State};

const MAGIC: &[u8; 8] = b"WALRSNAP";
const HEADER_BYTES: usize = 24;
/// Space that is taken for the next snapshot, at least: on a full disk the log could not be purged without.
const ROOM_BYTES_MIN: u64 = if cfg!(feature = "sim") { 16 << 10 } else { 1 << 20 };

/// The body of a file that only takes space.
const NONE_YET: &[u8] = b"";
/// Between two tries to store a snapshot for which there is no space.
const SPACE_RETRY: Duration = Duration::from_millis(500);

type Meta = SnapshotMeta<NodeId, openraft::BasicNode>;

thread_local! {
    /// Whether this thread is within [`View::read`]. Only looked at in debug builds.
    static IS_READING: Cell<bool> = const { Cell::new(false) };
}

/// What has been applied.
#[derive(Default)]
struct Applied {
    state: State,
    last: Option<LogId<NodeId>>,
    membership: StoredMembership<NodeId, openraft::BasicNode>,
}

/// The state as everyone on the node reads it.
pub(crate) struct View {
    applied: RwLock<Applied>,
    /// Index of the last entry applied.
    index: watch::Sender<u64>,
    /// Last index that a durable snapshot holds.
    snapshot_index: watch::Sender<u64>,
    /// The last attempt to write a snapshot failed.
    snapshot_failed: AtomicBool,
}

impl View {
    /// Reads the state. The closure must not call this again: its second lock would wait for a writer that waits for the
    /// first one.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        if cfg!(debug_assertions) {
            assert!(!IS_READING.replace(true), "a closure that reads the state reads it again");
        }
        let result = read(&lock::read(&self.applied).state);
        if cfg!(debug_assertions) {
            IS_READING.set(false);
        }
        result
    }

    /// Moves after each apply.
    pub(crate) fn index(&self) -> watch::Receiver<u64> {
        self.index.subscribe()
    }

    /// Last index that a durable snapshot holds; the log may be purged up to it.
    pub(crate) fn snapshot_index(&self) -> u64 {
        *self.snapshot_index.borrow()
    }

    /// The same, to wait for.
    pub(crate) fn snapshots(&self) -> watch::Receiver<u64> {
        self.snapshot_index.subscribe()
    }

    /// Returns true if the last attempt to write a snapshot failed. The log cannot be purged until one succeeds.
    pub(crate) fn snapshot_failed(&self) -> bool {
        self.snapshot_failed.load(Ordering::Acquire)
    }

    /// Returns once a durable snapshot holds more than `index`.
    pub(crate) async fn wait_snapshot(&self, index: u64) {
        // An error means that the state machine is gone, and with it everyone who asks.
        let _ = self.snapshots().wait_for(|held| *held > index).await;
    }

    fn change<R>(&self, change: impl FnOnce(&mut Applied) -> R) -> R {
        let mut applied = lock::write(&self.applied);
        let result = change(&mut applied);
        // Within the lock, so that nobody sees the index of a state that is not there yet.
        self.index.send_replace(applied.last.map_or(0, |id| id.index));
        result
    }
}

/// A snapshot's meta, and its body.
type Kept = (Meta, Vec<u8>);

/// The body of a snapshot, as it is kept and sent.
#[derive(Serialize, Deserialize)]
struct Content {
    meta: Meta,
    /// Whose state it is, 32 hex digits.
    #[serde(default)]
    cluster_id: Option<String>,
    state: State,
}

/// The part of a body that is needed before the state is read.
#[derive(Deserialize)]
struct OnlyMeta {
    meta: Meta,
    #[serde(default)]
    cluster_id: Option<String>,
}

/// Drives a [`View`]; also the builder of its snapshots.
#[derive(Clone)]
pub(crate) struct StateMachine {
    path: PathBuf,
    /// Whose state it is, once that is known.
    cluster_id: Arc<OnceLock<String>>,
    view: Arc<View>,
    current: Arc<Mutex<Option<Kept>>>,
    /// Held while a snapshot is written: one that is built here may be overtaken by one that the leader sends.
    keeping: Arc<Mutex<()>>,
}

impl StateMachine {
    /// Starts with the snapshot at `path`, or empty.
    pub(crate) fn open(path: &Path) -> Result<Self, MetadataError> {
        let (current, cluster_id) = read_snapshot(path)?;
        if let Err(error) = take_room(path) {
            tracing::warn!(%error, "there is no space for a snapshot of the metadata");
        }
        let mut applied = Applied::default();
        if let Some((meta, body)) = &current {
            let content: Content = decode(body).map_err(|error| MetadataError::corrupt(path, &error.to_string()))?;
            (applied.state, applied.last) = (content.state, meta.last_log_id);
            applied.membership = meta.last_membership.clone();
        }
        let index = applied.last.map_or(0, |id| id.index);
        let view = View {
            applied: RwLock::new(applied),
            index: watch::Sender::new(index),
            snapshot_index: watch::Sender::new(index),
            snapshot_failed: AtomicBool::new(false),
        };
        Ok(StateMachine {
            path: path.to_owned(),
            cluster_id: Arc::new(cluster_id.map_or_else(OnceLock::new, OnceLock::from)),
            view: Arc::new(view),
            current: Arc::new(Mutex::new(current)),
            keeping: Arc::default(),
        })
    }

    /// Is it the state of this cluster, or of none yet?
    pub(crate) fn belongs_to(&self, cluster_id: &str) -> bool {
        self.cluster_id.get_or_init(|| cluster_id.to_owned()) == cluster_id
    }

    /// The state.
    pub(crate) fn view(&self) -> Arc<View> {
        Arc::clone(&self.view)
    }

    /// Makes a snapshot the one that counts, unless there is a newer one already.
    fn keep(&self, meta: &Meta, body: &[u8]) -> io::Result<()> {
        let _keeping = lock(&self.keeping);
        {
            let mut current = lock(&self.current);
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
    /// As [`StateMachine::keep`], but waits for space if there is none: any error would be the end of this
    /// node. Its lease runs out meanwhile.
    async fn keep_patiently(&self, meta: &Meta, body: Vec<u8>) -> io::Result<()> {
        let kept = Arc::new((meta.clone(), body));
        loop {
            let (this, kept) = (self.clone(), Arc::clone(&kept));
            match blocking(move || this.keep(&kept.0, &kept.1)).await {
                Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                    tracing::warn!(%error, "a snapshot of the metadata waits for space");
                    tokio::time::sleep(SPACE_RETRY).await;
                }
                done => return done,
            }
        }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError<NodeId>> {
        let (meta, state) = {
            let applied = lock::read(&self.view.applied);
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
            let body = pack(serde_json::to_vec(&content)?);
            if let Err(error) = this.keep(&meta, &body) {
                // A full disk is no harm yet: the log is purged only up to what is durable.
                tracing::warn!(%error, "a snapshot of the metadata could not be written");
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
    ) -> Result<(Option<LogId<NodeId>>, StoredMembership<NodeId, openraft::BasicNode>), StorageError<NodeId>> {
        let applied = lock::read(&self.view.applied);
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Vec<Outcome>>, StorageError<NodeId>>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        Ok(self.view.change(|applied| entries.into_iter().map(|entry| apply_entry(applied, entry)).collect()))
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError<NodeId>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &Meta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError<NodeId>> {
        let body = snapshot.into_inner();
        let failed = |error| StorageIOError::write_snapshot(Some(meta.signature()), &error);
        let read = blocking(move || Ok((decode::<Content>(&body)?, body)));
        let (content, body) = read.await.map_err(failed)?;
        self.keep_patiently(meta, body).await.map_err(failed)?;
        self.view.change(|applied| {
            applied.state = content.state;
            applied.last = meta.last_log_id;
            applied.membership = meta.last_membership.clone();
        });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError<NodeId>> {
        let current = lock(&self.current);
        Ok(current
            .as_ref()
            .map(|(meta, body)| Snapshot { meta: meta.clone(), snapshot: Box::new(Cursor::new(body.clone())) }))
    }
}

/// Does what takes long (a flush, a large encoding) elsewhere: heartbeats and leases go on meanwhile.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    exec::spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

fn apply_entry(applied: &mut Applied, entry: Entry) -> Vec<Outcome> {
    applied.last = Some(entry.log_id);
    match entry.payload {
        EntryPayload::Blank => Vec::new(),
        EntryPayload::Normal(batch) => apply_batch(&mut applied.state, &batch, entry.log_id.leader_id.term),
        EntryPayload::Membership(membership) => {
            applied.membership = StoredMembership::new(Some(entry.log_id), membership);
            Vec::new()
        }
    }
}

fn apply_batch(state: &mut State, batch: &Batch, term: u64) -> Vec<Outcome> {
    if batch.term.is_some_and(|wanted| wanted != term) {
        return vec![Outcome::Stale; batch.commands.len()];
    }
    let apply = |command| {
        let outcome = state.apply(command);
        #[cfg(feature = "sim")]
        {
            crate::sim::applied(state, command, &outcome);
        }
        outcome
    };
    batch.commands.iter().map(apply).collect()
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> io::Result<T> {
    Ok(serde_json::from_slice(&unpack(body)?)?)
}

/// Takes space for snapshots, for two of them at the first start.
fn take_room(path: &Path) -> io::Result<()> {
    atomic_file::make_room(path, ROOM_BYTES_MIN)?;
    let is_there = fs::metadata(path).is_ok_and(|file| file.len() > 0);
    if is_there { Ok(()) } else { write_snapshot(path, NONE_YET) }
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
    // It may grow while the disk is full.
    atomic_file::replace(path, &content, ROOM_BYTES_MIN.max(2 * content.len() as u64))
}

/// Meta and body of the snapshot, if there is one, and the cluster that it is of.
fn read_snapshot(path: &Path) -> Result<(Option<Kept>, Option<String>), MetadataError> {
    let mut bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((None, None)),
        Err(error) => return Err(MetadataError::io("read", path, error)),
    };
    // Whether the log reaches back far enough to do without is for the caller to see.
    if bytes.is_empty() {
        return Ok((None, None));
    }
    if bytes.len() < HEADER_BYTES || bytes[..8] != *MAGIC {
        return Err(MetadataError::corrupt(path, "it does not begin as a snapshot does"));
    }
    let found = u32_at(&bytes, 8);
    check_version(path, found)?;
    let whole = u64_at(&bytes, 16) <= (bytes.len() - HEADER_BYTES) as u64;
    if whole {
        bytes.truncate(HEADER_BYTES + u64_at(&bytes, 16) as usize);
    }
    if !whole || crc(&bytes[16..]) != u32_at(&bytes, 12) {
        return Err(MetadataError::corrupt(path, "its checksum does not match"));
    }
    let body = bytes.split_off(HEADER_BYTES);
    if body == NONE_YET {
        return Ok((None, None));
    }
    let content: OnlyMeta = decode(&body).map_err(|error| MetadataError::corrupt(path, &error.to_string()))?;
    Ok((Some((content.meta, body)), content.cluster_id))
}

#[cfg(test)]
mod tests;
