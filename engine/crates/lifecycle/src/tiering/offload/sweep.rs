//! Deletes the objects that no manifest can name again. The Raft leader does this for the whole cluster.
//!
//! A sweep *observes* the metadata of each partition that has objects. The next one, `--remote-delete-delay-ms` later,
//! deletes what was unused by then. The delay lets readers finish with an older manifest, and lets a copy of the
//! cluster find the token that came with the observation.
//!
//! The sweeper also [audits](audit) each folder that it lists, and all of them when it starts.
//!
//! *Invariant:* an object is deleted only if, at the time of the observation, the attempt that wrote it had ended, and
//! the current manifest named neither it nor an earlier upload of its segment. No later manifest names such an object.
//! That includes a rebuilt manifest, unless the newer uploads of the segment are damaged.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::Instant;
use walrus_bucket::{ObjectName, SegmentObject};
use walrus_common::collections::CollectOrdered;
use walrus_common::counts::skip_gaps;
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::records::RecordFormat;
use walrus_common::types::PartitionId;
use walrus_context::error::BrokerError;
use walrus_metadata::state::{Offloaded, PartitionInfo, State};
use walrus_partitions::Log;
use walrus_partitions::bucket_cache::RemoteStorage;
use walrus_partitions::failures::Attempt;

use super::pass::VERSION_MAX;
use super::{check_interval, cluster_token};

/// Maximum number of deletions or audits in flight.
const REQUESTS_MAX: usize = 8;
/// Interval at which a node checks whether it has become the Raft leader.
const LEADER_CHECK: Duration = Duration::from_millis(200);

/// A partition at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Observed {
    /// The attempts with a lower version have ended.
    ended_below: u64,
    manifest: Option<Offloaded>,
    /// See [`walrus_metadata::state::PartitionInfo::before_loss`].
    before_loss: Option<Offloaded>,
}

/// Returns `None` for an id that the cluster has not assigned yet.
fn observe(state: &State, id: PartitionId) -> Option<Observed> {
    match state.partition_by_id(id) {
        Some(info) => Some(Observed {
            ended_below: info.compaction.steps,
            manifest: info.offloaded.as_deref().copied(),
            before_loss: info.before_loss.as_deref().copied(),
        }),
        None => state.is_deleted(id).then_some(Observed { ended_below: u64::MAX, manifest: None, before_loss: None }),
    }
}

/// What a Raft leader remembers between its sweeps.
#[derive(Default)]
struct Sweeper {
    /// The partitions to sweep next, as they were at the last sweep.
    due: BTreeMap<PartitionId, Observed>,
    /// The partitions that were swept, so that an unchanged one costs no request.
    clean: BTreeMap<PartitionId, Observed>,
    has_audited_all: bool,
}

pub(super) async fn run(log: &Log, storage: &RemoteStorage) {
    let is_leader = || log.context().metadata.leader() == Some(log.context().config.node_id);
    let delay = Duration::from_millis(log.context().config.remote_delete_delay_ms);
    loop {
        let mut sweeper = Sweeper::default();
        // Sweep at once. The first sweep deletes nothing, but it writes a new token. If this cluster is a copy of
        // another, that token reveals the conflict right after the start.
        let mut next = Instant::now();
        while is_leader() {
            if sweeper.has_audited_all && storage.status().has_conflict {
                // Start over after a conflict. The other cluster may have written to the folders, so the earlier
                // observations and audits are no longer valid.
                (sweeper, next) = (Sweeper::default(), Instant::now());
            }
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
            match delete_unused(log, storage, id, &observed).await {
                // Do not remember a deleted partition as clean. Its folder is gone now, and if a late upload creates it
                // again, the next sweep must delete that object too.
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
        let observed: BTreeMap<PartitionId, Observed> = log
            .context()
            .metadata
            .view(|state| ids.iter().filter_map(|id| Some((*id, observe(state, *id)?))).collect_ordered());
        // Renew the token after the observation. A copy of the cluster that was taken before the observation may still
        // need the objects that the next sweep deletes. Such a copy cannot know the new token, so it finds the token
        // foreign and reports a conflict, which stops the deletion.
        if !cluster_token::renew(log, storage).await? {
            return Ok(false);
        }
        self.clean.retain(|id, clean| observed.get(id) == Some(clean));
        self.due = observed.into_iter().filter(|(id, _)| !self.clean.contains_key(id)).collect_ordered();
        if !std::mem::replace(&mut self.has_audited_all, true) {
            let audits: Vec<_> = self.due.iter().map(|(id, observed)| audit(log, storage, *id, observed)).collect();
            // The next sweep repeats an audit that has failed.
            stream::iter(audits).buffer_unordered(REQUESTS_MAX).for_each(async |_| ()).await;
        }
        Ok(true)
    }
}

/// Lists a partition's objects and compares them with its observed manifest. Requests a repair if the manifest is lost,
/// if the object of a segment that is still on disk is missing, or if the folder has newer objects that this cluster
/// did not install. Reports a missing evicted segment as a failed read.
///
/// Returns the objects that the manifest has no use for.
async fn audit(
    log: &Log,
    storage: &RemoteStorage,
    id: PartitionId,
    observed: &Observed,
) -> Result<Vec<ObjectName>, BrokerError> {
    let mut names = storage.folder().list(id).await?;
    let current = log.context().metadata.view(|state| state.partition_by_id(id).cloned());
    let mut segments = Vec::new();
    if let Some(offloaded) = &observed.manifest {
        // Read the manifest from the bucket, not from the cache, in order to notice damage. If it is damaged, the audit
        // must fail, so that nothing is deleted: its replacement is rebuilt from the other objects in the folder.
        let read = storage.read_manifest(id, offloaded).await.inspect_err(|error| {
            if error.is_damage() && current.as_ref().is_some_and(|info| info.offloaded.as_deref() == Some(offloaded)) {
                storage.report_lost_manifest(id, error);
            }
        });
        segments = read?.segments;
    }
    let missing: Vec<_> = segments.iter().filter(|segment| names.binary_search(&segment.name()).is_err()).collect();
    if let Some(info) = current.filter(|info| info.offloaded.as_deref() == observed.manifest.as_ref()) {
        if has_other_history(&info, &names) {
            storage.request_repair(id, None);
        }
        missing.iter().for_each(|segment| report_missing(log, storage, &info, segment));
    }
    // Keep two kinds of objects that the manifest does not name. If a listed object is missing, another upload of its
    // segment may be the only copy. And an upload that is later than the listed one is what a rebuilt list may name.
    let is_spare = |name: &ObjectName| {
        let ObjectName::Segment(attempt, number) = *name else { return false };
        let listed = segments.binary_search_by_key(&number, |segment| segment.number).map(|index| &segments[index]);
        listed.is_ok_and(|listed| listed.attempt < attempt || missing.contains(&listed))
    };
    let used = used_by(observed.manifest, &segments);
    names.retain(|name| !used.contains(name) && !is_spare(name));
    Ok(names)
}

/// Returns true if a restore would prefer objects that this cluster has not written, or has never installed.
fn has_other_history(info: &PartitionInfo, names: &[ObjectName]) -> bool {
    let is_rival = |name: &ObjectName| match (name, info.offloaded.as_deref()) {
        (ObjectName::Manifest(attempt), Some(current)) => *attempt > current.attempt && info.compaction.claim.is_none(),
        _ => false,
    };
    let is_future = |name: &ObjectName| name.attempt().version > info.compaction.steps;
    names.iter().any(|name| name.attempt().version < VERSION_MAX && (is_future(name) || is_rival(name)))
}

fn report_missing(log: &Log, storage: &RemoteStorage, info: &PartitionInfo, segment: &SegmentObject) {
    let Range { start, end } = segment.offsets();
    let offset = skip_gaps(start.max(info.first_offset()), &info.lost);
    let Some(partition) = log.partitions().by_id(info.id).filter(|_| offset < end) else { return };
    let error = storage.folder().missing(info.id, segment);
    if offset < info.first_local_offset() {
        let read = Attempt::Read { offset, format: RecordFormat::Kafka, reads_committed: false };
        log.failures().record(&partition, read, &error);
    } else if partition.config().tiering().is_some() {
        tracing::warn!(partition = %partition.name, %error, "an offloaded segment is lost; uploading it again");
        storage.request_repair(info.id, None);
    }
}

fn used_by(manifest: Option<Offloaded>, segments: &[SegmentObject]) -> BTreeSet<ObjectName> {
    segments
        .iter()
        .map(SegmentObject::name)
        .chain(manifest.map(|it| ObjectName::Manifest(it.attempt)))
        .collect_ordered()
}

async fn delete_unused(
    log: &Log,
    storage: &RemoteStorage,
    id: PartitionId,
    observed: &Observed,
) -> Result<(), BrokerError> {
    let folder = storage.folder();
    let mut unused = audit(log, storage, id, observed).await?;
    let mut used = BTreeSet::new();
    if let Some(kept) = &observed.before_loss {
        used = used_by(observed.before_loss, &storage.read_manifest(id, kept).await?.segments);
    }
    let has_ended = |name: &ObjectName| {
        name.attempt().version < observed.ended_below || injected_bugs::is_on(Bug::SweepIgnoresAttempts)
    };
    unused.retain(|name| has_ended(name) && !used.contains(name));
    // Delete the manifests before the segments, and the oldest manifest first, because a restore uses the newest one
    // that it finds. If segments went first, that manifest could name deleted objects. If newer manifests went first,
    // the restore could find an outdated state of the partition.
    let (manifests, segments) = unused.split_at(unused.partition_point(|name| matches!(name, ObjectName::Manifest(_))));
    for (names, at_once) in [(manifests, 1), (segments, REQUESTS_MAX)] {
        let keys: Vec<String> = names.iter().map(|name| folder.key(id, *name)).collect();
        let deletions = stream::iter(keys).map(|key| folder.objects().delete(&key));
        deletions.buffer_unordered(at_once).try_collect::<()>().await?;
        storage.update_status(|status| status.deleted_objects += names.len() as u64);
    }
    Ok(())
}
