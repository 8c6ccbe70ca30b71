//! openraft's state machine: applies entries to [`State`], and builds and installs snapshots.

#[cfg(test)]
mod golden;
mod snapshot_file;
pub(crate) mod stored;
mod view;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use walrus_common::level::{LevelTracker, Levels, UnsupportedLevel};
use walrus_common::platform::exec;
use walrus_metadata::events::{Change, Events};
use walrus_metadata::state::{Outcome, State};

use self::snapshot_file::{Content, OnlyMeta, StoredSnapshot, decode, read_snapshot, reserve_space, write_snapshot};
use self::view::Applied;
pub(crate) use self::view::View;
use super::compression::pack_large;
use super::messages::SnapshotHeader;
use super::types::{Batch, Entry, EntryPayload, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, node_of};
use crate::MetadataError;

/// Delay before retrying a snapshot write that failed for lack of space.
const SPACE_RETRY: Duration = Duration::from_millis(500);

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
        let view = View::new(Applied::restore(path, current.as_ref())?, level);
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

    /// Applies the entries under one lock, and returns the outcomes of each.
    fn apply_all(&self, entries: impl IntoIterator<Item = Entry>) -> Result<Vec<Vec<Outcome>>, UnsupportedLevel> {
        self.view.change(|applied| {
            entries.into_iter().map(|entry| apply_entry(applied, entry, &self.view.level, &self.view.events)).collect()
        })
    }

    /// Makes a snapshot current and writes it to disk, unless a newer one exists.
    fn persist(&self, meta: &SnapshotMeta, body: &[u8]) -> io::Result<()> {
        let _guard = self.write_lock.lock();
        {
            let mut current = self.current.lock();
            if current.as_ref().is_some_and(|(kept, _)| kept.last_log_id > meta.last_log_id) {
                return Ok(());
            }
            *current = Some((meta.clone(), body.to_vec()));
        }
        let written = write_snapshot(&self.path, body);
        self.view.record_snapshot(meta, written.is_ok());
        written
    }

    /// Like [`StateMachine::persist`], but retries while the disk is full, because any error would stop Raft on this
    /// node. The node's lease expires meanwhile.
    async fn persist_with_retry(&self, meta: &SnapshotMeta, body: Vec<u8>) -> io::Result<()> {
        let kept = Arc::new((meta.clone(), body));
        loop {
            let this = self.clone();
            let kept = Arc::clone(&kept);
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
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (meta, state) = {
            let applied = self.view.applied();
            // Refuse to build a snapshot if the state has reached an unsupported level. `apply_batch` has then stopped
            // in the middle of an entry, so the state matches no log index.
            self.view.level.check_reached(applied.state.level).map_err(io::Error::other)?;
            let meta = SnapshotMeta { last_log_id: applied.last, last_membership: applied.membership.clone() };
            (meta, applied.state.clone())
        };
        let this = self.clone();
        let built = blocking(move || {
            let header = SnapshotHeader::from(meta.clone());
            let body = pack_large(&Content { meta: header, cluster_id: this.cluster_id.get().cloned(), state })?;
            if let Err(error) = this.persist(&meta, &body) {
                // Not fatal: the log is purged only up to the last durable snapshot.
                tracing::warn!(%error, "failed to write a metadata snapshot");
            }
            Ok(Snapshot { meta, snapshot: body })
        });
        built.await
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.view.applied();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;
        for (responder, outcomes) in responders.into_iter().zip(self.apply_all(entries).map_err(io::Error::other)?) {
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, body: Vec<u8>) -> io::Result<()> {
        let level = Arc::clone(&self.view.level);
        let read = blocking(move || {
            level.check_reached(decode::<OnlyMeta>(&body)?.state.level).map_err(io::Error::other)?;
            Ok((decode::<Content>(&body)?, body))
        });
        let (content, body) = read.await?;
        self.persist_with_retry(meta, body).await?;
        self.view.change(|applied| *applied = Applied::at(meta, content.state));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.current.lock().clone().map(|(meta, snapshot)| Snapshot { meta, snapshot }))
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
            walrus_metadata::sim::applied(state, command, &outcome);
        }
        level.check_reached(state.level).map(|()| outcome)
    };
    batch.commands.iter().map(apply).collect()
}

#[cfg(test)]
mod tests;
