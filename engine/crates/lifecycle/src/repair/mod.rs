//! Restores the replicas of sealed segments in the background. Each node repairs its own replicas.
//!
//! | problem | action |
//! |---|---|
//! | the local replica is incomplete or missing | fetch the rest from another node or the bucket |
//! | the local replica has corrupt records | overwrite them with the bytes of such a copy |
//! | no copy has some records | record a gap, and write placeholders for them: see [`super::data_loss`] |
//! | a segment is under-replicated and has no replica here | fetch it, fsync it, and propose `SetReplicas` |
//! | this node stores less than the others | the same, in place of another node's replica: see [`mover`] |
//!
//! Each batch is verified on arrival. Candidates for a new replica take turns in ring order, unused racks first: the
//! first starts at once, and each further one waits another [`GRACE`].
//!
//! The segments of a round are repaired concurrently, within [`limits`]. A segment gives up its slot once its bytes
//! are written, so the store fsyncs many files together and the Raft leader puts many `SetReplicas` into one entry.

pub mod limits;
mod mover;
mod pending;
mod transfer;

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use walrus_common::collections::SortCold;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::exec;
use walrus_common::types::{NodeId, PartitionId, SegmentUid};
use walrus_metadata::state::{Command, Outcome, PartitionIndex, PartitionInfo, Phase, Replica, SegmentInfo, State};
use walrus_partitions::Log;
use walrus_partitions::claim::Pin;
use walrus_partitions::partition::Partition;
use walrus_store::{Segment, StoreError};

use self::limits::Limits;
use self::mover::Mover;
use self::pending::Pending;
use self::transfer::{Repaired, blocking, open, pull, repair_ranges, repair_reported_corruption};
use super::{decommission, removal};

/// Interval between rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks of whether the startup cleanup has finished.
const CLEANED_CHECK: Duration = Duration::from_millis(10);
/// Delay before a failed repair is retried, and before the next node in turn adds a missing replica. It is shorter in
/// the simulation, whose runs last only seconds.
#[cfg_attr(feature = "testing", visibility::make(pub))]
const GRACE: Duration = if cfg!(feature = "sim") { Duration::from_millis(300) } else { Duration::from_secs(5) };
/// How long a follower waits for the last batches of a newly sealed segment before it repairs the replica instead.
#[cfg_attr(feature = "testing", visibility::make(pub))]
const TRAILING_TIMEOUT: Duration = Duration::from_millis(if cfg!(feature = "sim") { 50 } else { 1_000 });
/// Minimum number of remembered segments at which deleted ones are pruned.
const FORGET_AT_MIN: usize = 1024;
/// A node adopts a replica only if enough space remains for another segment plus this many bytes.
const HEADROOM_BYTES: u64 = 4 << 20;
/// Maximum number of segments per round.
#[cfg_attr(feature = "testing", visibility::make(pub))]
const JOBS_MAX: usize = 128;

/// The state that is kept between rounds.
#[derive(Default)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
struct RepairState {
    /// Segments whose local replica has been verified as complete since startup.
    verified: HashSet<SegmentUid>,
    /// When each segment was first seen under-replicated, which determines when it is this node's turn to adopt it. The
    /// key is the segment's number, not its uid, because compaction changes the uid. Each pass would otherwise restart
    /// the wait, and a node that is late in the order might never get its turn.
    lacking_since: HashMap<(PartitionId, u64), Instant>,
    /// Segments that another node adopted first, or that are gone. A partial replica may be left here.
    abandoned: Vec<SegmentUid>,
    /// When each segment's repair last failed. Retries have the lowest priority, because they may keep failing.
    pub failed_at: HashMap<SegmentUid, Instant>,
    /// When the device first failed to read a replica that no other copy has replaced since.
    unreadable: HashMap<SegmentUid, Instant>,
    pending: Pending,
    /// See [`decommission::round`].
    departing: PartitionIndex,
    /// Number of entries at which the next pruning happens.
    forget_at: usize,
}

impl RepairState {
    /// Prunes deleted segments each time the number of entries has doubled.
    fn forget_gone(&mut self, state: &State) {
        if self.verified.len() + self.failed_at.len() + self.lacking_since.len() < self.forget_at {
            return;
        }
        let exists = |uid: &SegmentUid| state.segment(*uid).is_some();
        self.verified.retain(exists);
        let is_listed = |id, number| state.partition_by_id(id).and_then(|it| it.segments.by_number(number)).is_some();
        self.lacking_since.retain(|(id, number), _| is_listed(*id, *number));
        self.failed_at.retain(|uid, _| exists(uid));
        let left = self.verified.len() + self.failed_at.len() + self.lacking_since.len();
        self.forget_at = (2 * left).max(FORGET_AT_MIN);
        self.verified.shrink_to(self.forget_at);
    }
}

/// The repair of one sealed segment.
#[cfg_attr(feature = "testing", visibility::make(pub))]
struct Job {
    pub partition_id: PartitionId,
    pub info: SegmentInfo,
    /// The replicas that stay in the set: those whose disks still exist, except one that is being moved.
    pub surviving: Vec<Replica>,
    pub kind: Kind,
    /// Keeps compaction from replacing the segment during the copy. Set after the first fetch, if `needs_pin` is true.
    pub pin: OnceLock<Pin>,
}

impl Job {
    fn uid(&self) -> SegmentUid {
        self.info.uid(self.partition_id)
    }

    fn bytes(&self) -> u64 {
        if let Phase::Sealed { bytes, .. } = self.info.phase { bytes } else { 0 }
    }
}

/// The candidate jobs for one round, at most [`JOBS_MAX`] per list.
#[derive(Default)]
struct Jobs {
    fresh: Vec<Job>,
    /// Jobs that have failed before.
    again: Vec<Job>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
enum Kind {
    /// Verify the local replica, and complete it if necessary.
    Check,
    /// Add a local replica to an under-replicated segment.
    Adopt,
}

/// Runs repair rounds until the broker stops.
pub async fn run(log: Arc<Log>) {
    let stopping = log.context().shutdown.stopping();
    tokio::pin!(stopping);
    // Wait for the startup cleanup, which would delete a fetched replica that the metadata does not list yet.
    while !log.is_cleaned() {
        tokio::select! {
            () = tokio::time::sleep(CLEANED_CHECK) => {}
            () = &mut stopping => return,
        }
    }
    log.context().metadata.view(|state| {
        log.incomplete_segments().initialize(state, log.local_replica(), log.context().metadata.incarnation_id());
    });
    let limits = Arc::new(Limits::new(log.context().config.repair_bytes_per_second));
    let mut memory = RepairState::default();
    let mut mover = Mover::new(log.context().config.balance_bytes_per_second);
    let rounds = async {
        loop {
            let more = round(&log, &limits, &mut memory).await || mover.round(&log).await;
            tokio::time::sleep(if more { Duration::ZERO } else { INTERVAL }).await;
        }
    };
    tokio::select! {
        () = rounds => {}
        () = stopping => {}
    }
}

/// Repairs up to [`JOBS_MAX`] segments. Returns whether the next round should start at once.
async fn round(log: &Arc<Log>, limits: &Arc<Limits>, memory: &mut RepairState) -> bool {
    repair_reported_corruption(log, limits, &mut memory.unreadable).await;
    let jobs = log.context().metadata.view(|state| plan(log, state, memory));
    // If a segment was sealed without this node's replica, the reconciler deletes that replica. Wait until it has done
    // so. Otherwise it could delete the file after a job has begun to fetch the segment into it.
    log.wait_reconciled().await;
    discard(log, std::mem::take(&mut memory.abandoned)).await;
    let is_full = jobs.len() >= JOBS_MAX;
    let mut running = JoinSet::new();
    for job in jobs {
        let (log, limits) = (Arc::clone(log), Arc::clone(limits));
        running.spawn(async move { (job.uid(), perform(&log, &limits, &job).await) });
    }
    let mut progressed = false;
    // A task is cancelled only when the runtime shuts down, and one that panicked is planned again.
    while let Some(joined) = running.join_next().await {
        let Ok((uid, done)) = joined else { continue };
        progressed |= done.is_ok();
        memory.failed_at.remove(&uid);
        // The repair may have created the file again after compaction or retention removed it.
        memory.abandoned.extend(log.context().metadata.view(|state| state.segment(uid).is_none()).then_some(uid));
        match done {
            Ok(true) => {
                memory.verified.insert(uid);
                memory.lacking_since.remove(&(uid.partition_id, uid.position()));
                log.incomplete_segments().remove(uid);
            }
            Ok(false) => {}
            Err(error) => {
                tracing::info!(
                    partition = %log.partitions().name_of(uid), segment = %uid, %error,
                    "failed to repair a replica; will retry"
                );
                memory.failed_at.insert(uid, Instant::now());
            }
        }
    }
    decommission::round(log, &memory.verified, &mut memory.departing).await;
    is_full && progressed
}

/// Deletes partial replicas that are no longer needed. They would otherwise stay until the next start.
async fn discard(log: &Arc<Log>, abandoned: Vec<SegmentUid>) {
    if !abandoned.is_empty() {
        let log = Arc::clone(log);
        // Files that remain are deleted by the next startup cleanup.
        let _ = exec::spawn_blocking(move || removal::discard(&log, &abandoned)).await;
    }
}

#[cfg_attr(feature = "testing", visibility::make(pub))]
fn plan(log: &Log, state: &State, memory: &mut RepairState) -> Vec<Job> {
    memory.forget_gone(state);
    let mut jobs = Jobs::default();
    let mut pending = std::mem::take(&mut memory.pending);
    pending.inspect(state, |partition, info| {
        (jobs.fresh.len() < JOBS_MAX).then(|| plan_segment(log, state, partition, info, memory, &mut jobs))
    });
    memory.pending = pending;
    jobs.fresh.into_iter().chain(jobs.again).take(JOBS_MAX).collect()
}

/// Adds a sealed segment's repair job if one is due. Returns true if it needs no repair, now or after a delay.
fn plan_segment(
    log: &Log,
    state: &State,
    partition: &PartitionInfo,
    info: &SegmentInfo,
    memory: &mut RepairState,
    jobs: &mut Jobs,
) -> bool {
    let (me, uid) = (log.context().config.node_id, info.uid(partition.id));
    let failed_at = memory.failed_at.get(&uid);
    if failed_at.is_some_and(|at| at.elapsed() < GRACE || jobs.again.len() >= JOBS_MAX) {
        return false;
    }
    let jobs = if failed_at.is_some() { &mut jobs.again } else { &mut jobs.fresh };
    let surviving: Vec<Replica> = info.replicas.iter().filter(|replica| state.exists(replica)).cloned().collect();
    let staying = surviving.iter().filter(|replica| !state.leaving.contains(&replica.node_id)).count();
    let kind = if log.replicas().is_named(&info.replicas) {
        if memory.verified.contains(&uid) && !info.incomplete.contains(&me) {
            return true;
        }
        Kind::Check
    } else if staying < state.target_replicas(&state.topic_of(partition).config) && !state.leaving.contains(&me) {
        let since = memory.lacking_since.entry((partition.id, info.number)).or_insert_with(Instant::now);
        // A node with a blocked disk adopts no replicas.
        let takes_records = log.store().health().write_error().is_none();
        if !takes_records || since.elapsed() < GRACE * turn(log, state, &surviving, uid) {
            return false;
        }
        Kind::Adopt
    } else {
        // If no other replica exists, the local file may be all that is left, so keep it.
        if memory.lacking_since.remove(&(partition.id, info.number)).is_some() && !surviving.is_empty() {
            memory.abandoned.push(uid);
        }
        return true;
    };
    jobs.push(Job { partition_id: partition.id, info: info.clone(), surviving, kind, pin: OnceLock::new() });
    false
}

/// Returns this node's rank among the candidates for a new replica. Rank 0 goes first.
fn turn(log: &Log, state: &State, surviving: &[Replica], uid: SegmentUid) -> u32 {
    let has = |node_id: &&NodeId| surviving.iter().any(|replica| replica.node_id == **node_id);
    let takes = |node_id: &&NodeId| !has(node_id) && !state.leaving.contains(*node_id);
    let mut ring: Vec<NodeId> = state.nodes.keys().filter(takes).copied().collect();
    let first = (uid.partition_id.0 + uid.position()) as usize % ring.len().max(1);
    ring.rotate_left(first);
    let staying: Vec<Replica> = surviving.iter().filter(|one| !state.leaving.contains(&one.node_id)).cloned().collect();
    ring.sort_cold_by_key(|node_id| state.replicas_in_rack_of(*node_id, &staying));
    ring.iter().position(|node_id| *node_id == log.context().config.node_id).unwrap_or(0) as u32
}

/// Repairs one segment. Returns whether the local replica is complete; if not, the segment has changed.
async fn perform(log: &Arc<Log>, limits: &Limits, job: &Job) -> io::Result<bool> {
    let Some(partition) = log.partitions().by_id(job.partition_id) else { return Err(io::ErrorKind::NotFound.into()) };
    match job.kind {
        Kind::Check => {
            let segment = partition.segment(job.uid()).ok_or(io::ErrorKind::NotFound)?;
            match check(log, limits, &partition, segment, job).await {
                Ok(true) if job.info.incomplete.contains(&log.context().config.node_id) => {
                    record_complete(log, job).await
                }
                checked => checked,
            }
        }
        Kind::Adopt => adopt(log, limits, &partition, job).await,
    }
}

/// Verifies the local replica, and completes it if necessary. Returns false if the segment changed and must be checked
/// again.
#[cfg_attr(feature = "testing", visibility::make(pub))]
async fn check(
    log: &Arc<Log>,
    limits: &Limits,
    partition: &Arc<Partition>,
    segment: Segment,
    job: &Job,
) -> io::Result<bool> {
    let uid = job.uid();
    let is_known_to_lag =
        log.incomplete_segments().contains(uid) || job.info.incomplete.contains(&log.context().config.node_id);
    if !is_known_to_lag && segment.sealed_count().is_some_and(|count| segment.local_end() < count) {
        // A segment is sealed as soon as a quorum has its records, so a healthy follower may still be receiving the
        // last batches. Wait briefly for them. Otherwise the replica would count as incomplete, and make this node
        // unready.
        let _ = tokio::time::timeout(TRAILING_TIMEOUT, segment.finished()).await;
    }
    if segment.is_being_finished() {
        // Wait for the replica's final fsync. Until that has succeeded, the file may look complete although its records
        // are not durable.
        segment.finished().await;
    }
    let slot = limits.admit(job.bytes()).await;
    let handle = segment.clone();
    let is_complete = blocking(move || handle.is_complete()).await;
    if matches!(is_complete, Ok(true)) {
        return Ok(true);
    }
    // Readiness waits for this replica only if there is another one to repair it from.
    if job.surviving.iter().any(|replica| replica.node_id != log.context().config.node_id) {
        log.incomplete_segments().insert(uid);
    } else {
        log.incomplete_segments().remove(uid);
    }
    if let Some(corrupt) = interior_corruption(&segment).await? {
        // The next round verifies that the whole replica is on disk.
        return repair_ranges(log, limits, partition, &segment, &job.info, corrupt).await.map(|_| false);
    }
    tracing::info!(partition = %partition.name, segment = %uid, "the local replica is incomplete; fetching the rest");
    let mut replica = segment;
    if !replica.has_other_replicas() || replica.failure().is_some() || is_complete.is_err() {
        // This handle assumed a complete replica, or has failed. Reopen the file to see what it really holds.
        log.replicas().close(uid);
        let fresh = open(log, partition, &job.info).await?;
        partition.change(|chain| {
            if let Some(entry) = chain.entry_mut(uid) {
                entry.segment = Some(fresh.clone());
            }
        });
        replica = fresh;
    }
    let completed = complete(log, limits, partition, &replica, job).await;
    drop(slot);
    match completed? {
        Repaired::Shortened => Ok(false),
        Repaired::Done if replica.finished().await => Ok(true),
        Repaired::Done => Err(not_ended()),
    }
}

/// Records in the metadata that the local replica is complete. Returns false if the replica set changed meanwhile.
async fn record_complete(log: &Log, job: &Job) -> io::Result<bool> {
    let uid = job.uid();
    let replicas = &job.info.replicas;
    let command = Command::SetReplicas {
        incarnation_id: log.context().metadata.incarnation_id(),
        uid,
        from: replicas.clone(),
        to: replicas.clone(),
    };
    Ok(log.context().metadata.propose(command).await.map_err(io::Error::other)? != Outcome::Stale)
}

fn not_ended() -> io::Error {
    io::Error::other("failed to finish and fsync the replica")
}

/// Fetches the missing end of a replica, and then repairs its corrupt records.
async fn complete(
    log: &Arc<Log>,
    limits: &Limits,
    partition: &Arc<Partition>,
    segment: &Segment,
    job: &Job,
) -> io::Result<Repaired> {
    if pull(log, limits, partition, segment, job).await? == Repaired::Shortened {
        return Ok(Repaired::Shortened);
    }
    let handle = segment.clone();
    let corrupt = blocking(move || handle.corrupt_ranges()).await?;
    repair_ranges(log, limits, partition, segment, &job.info, corrupt).await
}

/// Returns the corrupt ranges, or `None` if there are none or the end of the replica is affected.
async fn interior_corruption(segment: &Segment) -> io::Result<Option<Vec<std::ops::Range<u64>>>> {
    let (segment, count) = (segment.clone(), segment.sealed_count().unwrap_or(0));
    let corrupt = blocking(move || match segment.corrupt_ranges() {
        // The file does not exist.
        Err(StoreError::Io { .. }) => Ok(Vec::new()),
        corrupt => corrupt,
    })
    .await?;
    let inside = corrupt.last().is_some_and(|range| range.end < count);
    Ok(inside.then_some(corrupt))
}

/// Fetches a complete replica and adds this node to the replica set. Returns false if a loss has shortened the segment.
async fn adopt(log: &Arc<Log>, limits: &Limits, partition: &Arc<Partition>, job: &Job) -> io::Result<bool> {
    let uid = job.uid();
    let slot = limits.admit(job.bytes()).await;
    // An earlier attempt may already have fetched part of it.
    let fetched_bytes = log.replicas().get(uid).map_or(0, |replica| replica.segment.size_bytes());
    let free_bytes = log.store().free_bytes();
    // Skip the space check if no other replica exists. No replica can be copied then, and a file that is already on
    // this disk may be the last copy, so it must be adopted even if space is short.
    if !job.surviving.is_empty()
        && (1..(2 * job.bytes() + HEADROOM_BYTES).saturating_sub(fetched_bytes)).contains(&free_bytes)
    {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "the remaining disk space is reserved for new records"));
    }
    let segment = open(log, partition, &job.info).await?;
    if !injected_bugs::is_on(Bug::UnfetchedReplicaListed) {
        if pull(log, limits, partition, &segment, job).await? == Repaired::Shortened {
            return Ok(false);
        }
        drop(slot);
        if !segment.finished().await {
            // The next attempt opens a new handle.
            log.replicas().remove(uid);
            return Err(not_ended());
        }
    }
    let mut to = job.surviving.clone();
    to.push(Replica { node_id: log.context().config.node_id, disk_id: log.local_replica().disk_id.clone() });
    let incarnation_id = log.context().metadata.incarnation_id();
    let command = Command::SetReplicas { incarnation_id, uid, from: job.info.replicas.clone(), to };
    // Protect the replica from removal: the proposal may commit before the local metadata shows it.
    let is_first_offer = log.replicas().offer(uid);
    // After an error the protection stays, because the proposal may still commit.
    let outcome = log.context().metadata.propose(command).await.map_err(io::Error::other)?;
    // Keep the protection if the outcome of an earlier proposal is still unknown. That proposal may still take effect:
    // if the replica set later returns to its `from`, its compare-and-set succeeds.
    if is_first_offer {
        log.replicas().withdraw(uid);
    }
    log.replicas().remove(uid);
    if outcome == Outcome::Stale {
        return Err(io::Error::other("the replica set changed during the repair"));
    }
    tracing::info!(partition = %partition.name, segment = %uid, "added a local replica");
    Ok(true)
}

#[cfg(test)]
mod tests;
