//! Reads and creates the snapshot of a stopped node, without a running state machine.

use std::io;
use std::path::Path;

use walrus_common::level::{LevelTracker, Levels, UnsupportedLevel};
use walrus_metadata::events::Events;
use walrus_metadata::state::State;

use super::{Applied, Content, apply_entry, read_snapshot, write_snapshot};
use crate::MetadataError;
use crate::controller::voters;
use crate::raft::compression::pack;
use crate::raft::types::{Entry, LogId, SnapshotMeta, StoredMembership};

/// The state in a snapshot file, and in the entries that were applied to it since it was read.
pub(crate) struct StoredState {
    applied: Applied,
    level: LevelTracker,
    /// The cluster that the snapshot names, if there is one.
    pub(crate) cluster_id: Option<String>,
}

impl StoredState {
    /// Reads and verifies the file without changing it.
    pub(crate) fn read(path: &Path) -> Result<Self, MetadataError> {
        let level = LevelTracker::new(Levels::SUPPORTED);
        let (snapshot, cluster_id) = read_snapshot(path, &level)?;
        Ok(StoredState { applied: Applied::restore(path, snapshot.as_ref())?, level, cluster_id })
    }

    /// Applies those of the consecutive `entries` that the state does not include yet.
    pub(crate) fn apply(&mut self, entries: Vec<Entry>) -> Result<(), UnsupportedLevel> {
        let last = self.applied.last.map(|id| id.index);
        for entry in entries.into_iter().filter(|entry| Some(entry.log_id.index) > last) {
            apply_entry(&mut self.applied, entry, &self.level, &Events::default())?;
        }
        Ok(())
    }

    /// Returns the index of the last applied entry, or 0.
    pub(crate) fn last_index(&self) -> u64 {
        self.applied.index()
    }

    /// Returns the id of the last applied entry.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.applied.last
    }

    pub(crate) fn into_state(self) -> State {
        self.applied.state
    }
}

/// Durably writes the snapshot with which a cluster starts at entry `first`.
pub(crate) fn write_first_snapshot(path: &Path, first: LogId, cluster_id: &str, state: State) -> io::Result<()> {
    let meta = SnapshotMeta {
        last_log_id: Some(first),
        last_membership: StoredMembership::new(Some(first), voters::first_membership(&state)),
    };
    let content = Content { meta: meta.into(), cluster_id: Some(cluster_id.to_owned()), state };
    write_snapshot(path, &pack(serde_json::to_vec(&content)?))
}
