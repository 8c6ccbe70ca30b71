//! The applied state, and the values that readers can subscribe to.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use openraft::{LogId, StoredMembership};
use parking_lot::RwLock;
use tokio::sync::watch;
use walrus_common::level::LevelTracker;
use walrus_security::access::AccessSnapshot;

use crate::events::Events;
use crate::raft::types::RaftId;
use crate::state::State;

thread_local! {
    /// True while this thread is inside [`View::read`]. Checked only in debug builds.
    static IS_READING: Cell<bool> = const { Cell::new(false) };
}

/// The result of all applied entries.
#[derive(Default)]
pub(super) struct Applied {
    pub(super) state: State,
    pub(super) last: Option<LogId<RaftId>>,
    pub(super) membership: StoredMembership<RaftId, openraft::BasicNode>,
}

/// The applied state, shared with all readers on this node.
pub(crate) struct View {
    pub(super) applied: RwLock<Applied>,
    /// Index of the last entry applied.
    pub(super) index: watch::Sender<u64>,
    /// Last index covered by a durable snapshot.
    pub(super) snapshot_index: watch::Sender<u64>,
    /// The last attempt to write a snapshot failed.
    pub(super) snapshot_failed: AtomicBool,
    /// Follows the level of the applied state.
    pub(crate) level: Arc<LevelTracker>,
    /// The applied index at which this process last saw the level rise, or 0.
    pub(super) raised_index: AtomicU64,
    pub(crate) events: Events,
    /// Follows [`State::access`].
    pub(super) access: watch::Sender<Arc<AccessSnapshot>>,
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

    pub(super) fn change<R>(&self, change: impl FnOnce(&mut Applied) -> R) -> R {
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
