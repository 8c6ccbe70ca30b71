//! The applied state, and the values that readers can subscribe to.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::watch;
use walrus_common::level::LevelTracker;
use walrus_metadata::events::Events;
use walrus_metadata::state::State;
use walrus_security::access::AccessSnapshot;

use super::snapshot_file::{Content, StoredSnapshot, decode};
use crate::MetadataError;
use crate::raft::types::{LogId, RaftId, SnapshotMeta, StoredMembership};

thread_local! {
    /// True while this thread is inside [`View::read`]. Checked only in debug builds.
    static IS_READING: Cell<bool> = const { Cell::new(false) };
}

/// The result of all applied entries.
#[derive(Default)]
pub(super) struct Applied {
    pub(super) state: State,
    pub(super) last: Option<LogId>,
    pub(super) membership: StoredMembership,
}

impl Applied {
    /// Returns the state that a snapshot with this `meta` holds.
    pub(super) fn at(meta: &SnapshotMeta, state: State) -> Self {
        Applied { state, last: meta.last_log_id, membership: meta.last_membership.clone() }
    }

    /// Decodes the snapshot that was read from `path`, or starts empty if there was none.
    pub(super) fn restore(path: &Path, snapshot: Option<&StoredSnapshot>) -> Result<Self, MetadataError> {
        let Some((meta, body)) = snapshot else { return Ok(Applied::default()) };
        let content = decode::<Content>(body).map_err(|error| MetadataError::corrupt(path, &error.to_string()))?;
        Ok(Applied::at(meta, content.state))
    }

    /// Returns the index of the last applied entry, or 0.
    #[inline]
    pub(super) fn index(&self) -> u64 {
        self.last.map_or(0, |id| id.index)
    }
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
    /// The applied index at which this process last saw the level rise or secure mode become final, or 0.
    raised_index: AtomicU64,
    pub(crate) events: Events,
    /// Follows [`State::access`].
    access: watch::Sender<Arc<AccessSnapshot>>,
    /// True if this node has `--migrate-security`.
    allows_half_open: AtomicBool,
}

impl View {
    /// Creates a view of the state in the durable snapshot.
    pub(super) fn new(applied: Applied, level: Arc<LevelTracker>) -> Self {
        level.set_applied(applied.state.level);
        View {
            access: watch::Sender::new(Arc::new(AccessSnapshot::new(applied.state.access.clone()))),
            index: watch::Sender::new(applied.index()),
            snapshot_index: watch::Sender::new(applied.index()),
            applied: RwLock::new(applied),
            snapshot_failed: AtomicBool::new(false),
            level,
            raised_index: AtomicU64::new(0),
            events: Events::default(),
            allows_half_open: AtomicBool::new(false),
        }
    }

    #[inline]
    pub(super) fn applied(&self) -> RwLockReadGuard<'_, Applied> {
        self.applied.read()
    }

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

    /// Returns the index of the last applied entry.
    pub(crate) fn applied_index(&self) -> u64 {
        *self.index.borrow()
    }

    /// Subscribes to the index of the last applied entry.
    pub(crate) fn index(&self) -> watch::Receiver<u64> {
        self.index.subscribe()
    }

    /// Returns true if the applied membership lists `id` without a vote.
    pub(crate) fn is_learner(&self, id: RaftId) -> bool {
        self.applied.read().membership.membership().non_write_voter_ids().any(|learner| learner == id)
    }

    /// Subscribes to the users, ACLs and quotas.
    pub(crate) fn access(&self) -> watch::Receiver<Arc<AccessSnapshot>> {
        self.access.subscribe()
    }

    /// Makes this node half open, as `--migrate-security` requests: it publishes the relaxed access rules for a
    /// migration until secure mode is final.
    pub(crate) fn allow_half_open(&self) {
        self.allows_half_open.store(true, Ordering::Relaxed);
        self.read(|state| self.publish_access(state));
    }

    fn publish_access(&self, state: &State) {
        let is_half_open = self.allows_half_open.load(Ordering::Relaxed) && !state.security.is_final();
        let published = Arc::clone(&self.access.borrow());
        if state.access.version != published.version || is_half_open != published.is_half_open() {
            self.access.send_replace(Arc::new(AccessSnapshot::new(state.access.clone()).with_half_open(is_half_open)));
        }
    }

    /// Returns the last index covered by a durable snapshot. The log may be purged up to it.
    pub(crate) fn snapshot_index(&self) -> u64 {
        *self.snapshot_index.borrow()
    }

    /// Returns true if the last attempt to write a snapshot failed. The log cannot be purged until one succeeds.
    pub(crate) fn snapshot_failed(&self) -> bool {
        self.snapshot_failed.load(Ordering::Acquire)
    }

    /// Returns true if the feature level has risen, or secure mode has become final, since the last durable snapshot.
    ///
    /// A new level needs a snapshot so that an older release refuses to start with a clear error. It can read the level
    /// from any snapshot, whereas it may fail to decode the log.
    ///
    /// A final secure mode needs one because the commit index is saved only with the next entry. In an idle cluster, a
    /// node could otherwise restart without applying that change, and run in open mode.
    pub(crate) fn needs_snapshot(&self) -> bool {
        self.snapshot_index() < self.raised_index.load(Ordering::Acquire)
    }

    /// Waits until a durable snapshot covers more than `index`.
    pub(crate) async fn wait_snapshot(&self, index: u64) {
        // The wait fails only if the state machine is gone. The callers are then stopping too, so the error can be
        // ignored.
        let _ = self.snapshot_index.subscribe().wait_for(|held| *held > index).await;
    }

    /// Records an attempt to write a snapshot.
    pub(super) fn record_snapshot(&self, meta: &SnapshotMeta, is_durable: bool) {
        self.snapshot_failed.store(!is_durable, Ordering::Release);
        if is_durable {
            self.snapshot_index.send_replace(meta.last_log_id.map_or(0, |id| id.index));
        }
    }

    pub(super) fn change<R>(&self, change: impl FnOnce(&mut Applied) -> R) -> R {
        let mut applied = self.applied.write();
        let was_final = applied.state.security.is_final();
        let result = change(&mut applied);
        let index = applied.index();
        if applied.state.level != self.level.applied() || applied.state.security.is_final() != was_final {
            self.level.set_applied(applied.state.level);
            self.raised_index.store(index, Ordering::Release);
        }
        self.publish_access(&applied.state);
        // Publish under the lock, so that the index never runs ahead of the readable state.
        self.index.send_replace(index);
        result
    }
}
