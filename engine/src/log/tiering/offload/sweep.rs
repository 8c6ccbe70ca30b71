//! Deletes the objects that no manifest can name again. The Raft leader does this for the whole cluster.
//!
//! A sweep *observes* the metadata of each partition that has objects. The next one, `--remote-delete-delay-ms` later,
//! deletes what was unused by then. The delay lets readers finish with an older manifest, and lets a copy of the
//! cluster find the token that came with the observation.
//!
//! *Invariant:* an object is deleted only if its attempt can no longer succeed, and the manifest that was current then
//! does not name it. A later manifest names only that one's objects and those of later attempts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::Instant;
use walrus_bucket::{ObjectName, SegmentObject};
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::types::PartitionId;
use walrus_metadata::state::{Offloaded, State};

use super::{check_interval, cluster_token};
use crate::error::BrokerError;
use crate::log::Log;
use crate::log::tiering::cache::RemoteStorage;

/// Maximum number of deletions in flight.
const DELETIONS_MAX: usize = 8;
/// Interval at which a node checks whether it has become the Raft leader.
const LEADER_CHECK: Duration = Duration::from_millis(200);

/// A partition at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Observed {
    /// The attempts with a lower version have ended.
    ended_below: u64,
    manifest: Option<Offloaded>,
}

/// Returns `None` for an id that the cluster has not assigned yet.
fn observe(state: &State, id: PartitionId) -> Option<Observed> {
    match state.partition_by_id(id) {
        Some(info) => {
            Some(Observed { ended_below: info.compaction.steps, manifest: info.offloaded.as_deref().copied() })
        }
        None => state.is_deleted(id).then_some(Observed { ended_below: u64::MAX, manifest: None }),
    }
}

/// What a Raft leader remembers between its sweeps.
#[derive(Default)]
struct Sweeper {
    /// The partitions to sweep next, as they were at the last sweep.
    due: BTreeMap<PartitionId, Observed>,
    /// The partitions that were swept, so that an unchanged one costs no request.
    clean: BTreeMap<PartitionId, Observed>,
}

pub(super) async fn run(log: &Log, storage: &RemoteStorage) {
    let is_leader = || log.context.metadata.leader() == Some(log.context.config.node_id);
    let delay = Duration::from_millis(log.context.config.remote_delete_delay_ms);
    loop {
        let mut sweeper = Sweeper::default();
        // The first sweep deletes nothing, but its token exposes a copy of the cluster as soon as that has started.
        let mut next = Instant::now();
        while is_leader() {
            if Instant::now() >= next {
                let swept = sweeper.sweep(log, storage).await.unwrap_or_else(|error| {
                    storage.update_status(|status| status.offload_failures += 1);
                    tracing::warn!(%error, "failed to sweep remote storage; the sweep will be repeated");
                    false
                });
                next = Instant::now() + if swept { delay } else { check_interval(log) };
            }
            tokio::time::sleep(LEADER_CHECK).await;
        }
        tokio::time::sleep(LEADER_CHECK).await;
    }
}

impl Sweeper {
    /// Returns false if the bucket is not usable.
    async fn sweep(&mut self, log: &Log, storage: &RemoteStorage) -> Result<bool, BrokerError> {
        while let Some((id, observed)) = self.due.first_key_value().map(|(id, observed)| (*id, *observed)) {
            if !cluster_token::check(log, storage).await {
                return Ok(false);
            }
            self.due.remove(&id);
            match delete_unused(storage, id, observed).await {
                // A deleted partition has no folder left, unless a late upload has created it again.
                Ok(()) if observed.ended_below == u64::MAX => {}
                Ok(()) => _ = self.clean.insert(id, observed),
                Err(error) => {
                    storage.update_status(|status| status.offload_failures += 1);
                    tracing::warn!(
                        partition_id = %id, %error,
                        "failed to delete unused objects; the next sweep retries"
                    );
                }
            }
        }
        let ids = storage.folder().partitions().await?;
        let observed: BTreeMap<PartitionId, Observed> =
            log.context.metadata.view(|state| ids.iter().filter_map(|id| Some((*id, observe(state, *id)?))).collect());
        // The token must follow the observation. A copy that was taken before the observation may still need what this
        // cluster is about to delete, and such a copy does not know the token.
        if !cluster_token::renew(log, storage).await? {
            return Ok(false);
        }
        self.clean.retain(|id, clean| observed.get(id) == Some(clean));
        self.due = observed.into_iter().filter(|(id, _)| !self.clean.contains_key(id)).collect();
        Ok(true)
    }
}

async fn delete_unused(storage: &RemoteStorage, id: PartitionId, observed: Observed) -> Result<(), BrokerError> {
    let folder = storage.folder();
    let mut used = BTreeSet::new();
    if let Some(offloaded) = &observed.manifest {
        // Not from the cache: if this manifest is damaged, the older ones are what an operator has left.
        let manifest = storage.read_manifest(id, offloaded).await?;
        used.extend(manifest.segments.iter().map(SegmentObject::name));
        used.insert(ObjectName::Manifest(offloaded.attempt));
    }
    let mut unused = folder.list(id).await?;
    let has_ended = |name: &ObjectName| {
        name.attempt().version < observed.ended_below || injected_bugs::is_on(Bug::SweepIgnoresAttempts)
    };
    unused.retain(|name| has_ended(name) && !used.contains(name));
    // Manifests go first, oldest first. A restore takes the newest one, and would otherwise find deleted segments in
    // it, or find a state that is older than the deletion.
    let (manifests, segments) = unused.split_at(unused.partition_point(|name| matches!(name, ObjectName::Manifest(_))));
    for (names, at_once) in [(manifests, 1), (segments, DELETIONS_MAX)] {
        let keys: Vec<String> = names.iter().map(|name| folder.key(id, *name)).collect();
        let deletions = stream::iter(keys).map(|key| folder.objects().delete(&key));
        deletions.buffer_unordered(at_once).try_collect::<()>().await?;
        storage.update_status(|status| status.deleted_objects += names.len() as u64);
    }
    Ok(())
}
