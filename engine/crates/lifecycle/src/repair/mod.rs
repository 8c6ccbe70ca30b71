//! Restores the replicas of sealed segments in the background. Each node repairs its own replicas.
//!
//! | problem | action |
//! |---|---|
//! | the local replica is incomplete or missing | fetch the rest from another node or the bucket |
//! | the local replica has corrupt records | overwrite them with the bytes of such a copy |
//! | no copy has some records | record a gap, and write placeholders for them: see [`super::data_loss`] |
//! | a segment is under-replicated and has no replica here | fetch it, fsync it, and propose `SetReplicas` |
//! | a reassignment lists this node, and a segment has no replica here | the same |
//! | this node stores less than the others | fetch it in place of another node's replica: see [`mover`] |
//!
//! Each batch is verified on arrival, and a copy that replaces another is [read back](crate::verification). Candidates for a new replica take turns in the order of
//! [placement](Turns): the first starts at once, and each further one waits another [`GRACE`].
//!
//! Segments are repaired concurrently, within [`limits`]. A segment gives up its slot once its bytes
//! are written, so the store fsyncs many files together and the Raft leader puts many `SetReplicas` into one entry.

mod adopt;
mod damage;
mod fetch;
pub mod limits;
pub mod mover;
mod pending;
mod transfer;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::platform::exec;
use walrus_common::types::{PartitionId, SegmentUid};
use walrus_context::jobs::{self, BoxFuture, Job, JobKind, JobResult, Pace, Subject};
use walrus_metadata::placement::sealed::Turns;
use walrus_metadata::state::{Command, Outcome, Replica, SegmentInfo, State};
use walrus_partitions::Log;
use walrus_partitions::claim::Pin;
use walrus_partitions::partition::Partition;
use walrus_store::{Segment, StoreError};

use self::adopt::adopt;
use self::limits::Limits;
use self::pending::Pending;
use self::transfer::{Repaired, blocking, open, pull, repair_ranges};
use super::removal;

/// Interval between rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks of whether the startup cleanup has finished.
const CLEANED_CHECK: Duration = Duration::from_millis(10);
/// Delay before the next node in turn adds a missing replica. It is shorter in the simulation, whose runs last only
/// seconds.
const GRACE: Duration = if cfg!(feature = "sim") { Duration::from_millis(300) } else { Duration::from_secs(5) };
/// A node whose writers need all of its disk's speed lets this many later candidates go first.
const TURNS_YIELDED: u32 = 2;
/// How long a follower waits for the last batches of a newly sealed segment before it repairs the replica instead.
#[cfg_attr(feature = "testing", visibility::make(pub))]
const TRAILING_TIMEOUT: Duration = Duration::from_millis(if cfg!(feature = "sim") { 50 } else { 1_000 });
/// Minimum number of remembered segments at which deleted ones are pruned.
const FORGET_AT_MIN: usize = 1024;
/// Maximum number of segments per round, not counting those whose repair has failed before.
const SEGMENTS_MAX: usize = 128;

/// What the repairs of a node share.
struct Repairs {
    log: Arc<Log>,
    limits: Limits,
    /// Lock order: the metadata first.
    state: Mutex<RepairState>,
}

#[derive(Default)]
struct RepairState {
    verified: HashSet<SegmentUid>,
    /// When each segment was first seen under-replicated, which determines when it is this node's turn to adopt it. The
    /// key is the segment's number, not its uid, because compaction changes the uid. Each pass would otherwise restart
    /// the wait, and a node that is late in the order might never get its turn.
    lacking_since: HashMap<(PartitionId, u64), Instant>,
    /// The indices of the records whose reads have failed, until they are repaired.
    damaged: BTreeSet<(SegmentUid, u64)>,
    /// When the device first failed to read a replica that it has not read since.
    unreadable_since: HashMap<SegmentUid, Instant>,
    /// Number of entries at which the next pruning happens.
    forget_at: usize,
}

impl RepairState {
    /// Prunes deleted segments each time the number of entries has doubled.
    fn forget_gone(&mut self, state: &State) {
        if self.verified.len() + self.lacking_since.len() < self.forget_at {
            return;
        }
        let exists = |uid: &SegmentUid| state.segment(*uid).is_some();
        self.verified.retain(exists);
        let is_listed = |id, number| state.partition_by_id(id).and_then(|it| it.segments.by_number(number)).is_some();
        self.lacking_since.retain(|(id, number), _| is_listed(*id, *number));
        self.damaged.retain(|(uid, _)| exists(uid));
        self.unreadable_since.retain(|uid, _| exists(uid));
        let left = self.verified.len() + self.lacking_since.len();
        self.forget_at = (2 * left).max(FORGET_AT_MIN);
        self.verified.shrink_to(self.forget_at);
    }
}

/// The repair of one sealed segment.
#[cfg_attr(feature = "testing", visibility::make(pub))]
struct Repair {
    pub partition_id: PartitionId,
    pub info: SegmentInfo,
    /// The replicas that stay in the set: those whose disks still exist, except one that is being moved.
    pub surviving: Vec<Replica>,
    pub kind: Kind,
    /// Keeps compaction from replacing the segment during the copy. Set after the first fetch, if `needs_pin` is true.
    pub pin: OnceLock<Pin>,
}

impl Repair {
    fn uid(&self) -> SegmentUid {
        self.info.uid(self.partition_id)
    }

    fn bytes(&self) -> u64 {
        self.info.sealed_bytes()
    }

    /// Returns false if this is an adoption that the segment can do without, as after a cancelled reassignment.
    fn is_wanted(&self, log: &Log) -> bool {
        let Kind::Adopt { .. } = self.kind else { return true };
        log.context()
            .metadata
            .view(|state| {
                let (partition, info) = state.partition_by_id(self.partition_id).zip(state.segment(self.uid()))?;
                Turns::new(BTreeSet::new()).of(state, partition, info, log.context().config.node_id)
            })
            .is_some()
    }
}

/// What a sealed segment needs from this node.
enum Need {
    Nothing,
    /// A replica, but it is not this node's turn to add it, or its disk is blocked.
    Later,
    Repair(Box<Repair>),
    /// Another node has adopted it first, or it is gone. A partial replica may be left here.
    Discard,
}

#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
enum Kind {
    /// Verify the local replica, and complete it if necessary.
    Check,
    /// Add a local replica to a segment. With `may_yield`, another node with room could do so as well.
    Adopt { may_yield: bool },
    /// Add a local replica in the place of another node's.
    Move,
}

/// The job that finds the replicas to repair.
pub struct RepairJob {
    repairs: Arc<Repairs>,
    /// `None` until the first round.
    pending: Option<Pending>,
}

impl RepairJob {
    pub fn new(log: Arc<Log>) -> Self {
        let limits = Limits::new(log.context().config.repair_bytes_per_second);
        RepairJob { repairs: Arc::new(Repairs { log, limits, state: Mutex::default() }), pending: None }
    }

    fn submit_due(&mut self, state: &State, turns: &mut Turns) {
        let RepairJob { repairs, pending } = self;
        let log = &repairs.log;
        let pending = pending.get_or_insert_with(|| {
            log.incomplete_segments().initialize(state, log.local_replica(), log.context().metadata.incarnation_id());
            Pending::default()
        });
        repairs.state.lock().forget_gone(state);
        let jobs = &log.context().jobs;
        let mut submitted = 0;
        pending.inspect(state, |partition, info| {
            let uid = info.uid(partition.id);
            let subject = Subject::Segment(uid);
            if jobs.is_retrying(JobKind::Repair, &subject) {
                return Some(false);
            }
            match need(repairs, state, turns, uid) {
                Need::Nothing => return Some(true),
                Need::Later => {}
                Need::Repair(_) | Need::Discard => {
                    jobs.submit(JobKind::Repair, subject, (Arc::clone(repairs), uid), attend_to);
                    submitted += 1;
                }
            }
            (submitted < SEGMENTS_MAX).then_some(false)
        });
    }
}

impl Job for RepairJob {
    fn pace(&self) -> Pace {
        // Leave room for reported damage, which blocks readers, beside a full round of throttled copies.
        Pace::every(INTERVAL, 2 * SEGMENTS_MAX).without_delay()
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        Box::pin(async move {
            let log = Arc::clone(&self.repairs.log);
            // Wait for the startup cleanup, which would delete a fetched replica that the metadata does not list yet.
            while !log.is_cleaned() {
                tokio::time::sleep(CLEANED_CHECK).await;
            }
            damage::submit_reported(&self.repairs);
            let mut turns = Turns::new(log.context().metadata.unreachable_nodes());
            log.context().metadata.view(|state| self.submit_due(state, &mut turns));
            Ok(jobs::Outcome::Done)
        })
    }
}

/// Does whatever a sealed segment needs now.
async fn attend_to((repairs, uid): (Arc<Repairs>, SegmentUid)) -> JobResult {
    let log = &repairs.log;
    let _file = log.replicas().lock_file(uid).await;
    let mut turns = Turns::new(log.context().metadata.unreachable_nodes());
    let needed = log.context().metadata.view(|state| need(&repairs, state, &mut turns, uid));
    // If a segment was sealed without this node's replica, the reconciler deletes that replica. Wait until it has done
    // so. Otherwise it could delete the file after the repair has begun to fetch the segment into it.
    log.wait_reconciled().await;
    let performed = match needed {
        Need::Nothing => return Ok(jobs::Outcome::Done),
        Need::Later => return Ok(jobs::Outcome::Postponed),
        Need::Repair(repair) => Some(perform(log, &repairs.limits, &repair).await),
        Need::Discard => None,
    };
    if log.context().metadata.view(|state| state.segment(uid).is_none()) {
        // The repair may have created the file again after compaction or retention removed it.
        return discard(log, uid).await;
    }
    match performed.transpose().map_err(|error| format!("segment {uid}: {error}"))? {
        Some(false) => return Ok(jobs::Outcome::Postponed),
        Some(true) => {
            repairs.state.lock().verified.insert(uid);
            log.incomplete_segments().remove(uid);
        }
        None => _ = discard(log, uid).await?,
    }
    repairs.state.lock().lacking_since.remove(&(uid.partition_id, uid.position()));
    Ok(jobs::Outcome::Progressed)
}

/// Deletes a partial replica that is no longer needed. It would otherwise stay until the next start.
async fn discard(log: &Arc<Log>, uid: SegmentUid) -> JobResult {
    let is_listed = |state: &State| state.segment(uid).is_some_and(|info| log.replicas().is_named(&info.replicas));
    if !log.context().metadata.view(is_listed) {
        let log = Arc::clone(log);
        exec::spawn_blocking(move || removal::discard(&log, &[uid])).await?;
    }
    Ok(jobs::Outcome::Progressed)
}

fn need(repairs: &Repairs, state: &State, turns: &mut Turns, uid: SegmentUid) -> Need {
    let log = &repairs.log;
    let me = log.context().config.node_id;
    let Some((partition, info)) = state.partition_by_id(uid.partition_id).zip(state.segment(uid)) else {
        return Need::Discard;
    };
    let mut memory = repairs.state.lock();
    let surviving: Vec<Replica> = info.replicas.iter().filter(|replica| state.exists(replica)).cloned().collect();
    let kind = if log.replicas().is_named(&info.replicas) {
        if memory.verified.contains(&uid) && !info.incomplete.contains(&me) {
            return Need::Nothing;
        }
        Kind::Check
    } else if let Some(turn) = turns.of(state, partition, info, me) {
        let since = memory.lacking_since.entry((partition.id, info.number)).or_insert_with(Instant::now);
        let health = log.store().health();
        let may_yield = turn.has_substitute;
        let position = turn.position + if may_yield && health.pressure().is_high() { TURNS_YIELDED } else { 0 };
        if health.write_error().is_some() || (may_yield && !turn.has_room) || since.elapsed() < GRACE * position {
            return Need::Later;
        }
        Kind::Adopt { may_yield }
    } else {
        // If no other replica exists, the local file may be all that is left, so keep it.
        let may_have_begun = memory.lacking_since.contains_key(&(partition.id, info.number));
        return if may_have_begun && !surviving.is_empty() { Need::Discard } else { Need::Nothing };
    };
    let pin = OnceLock::new();
    Need::Repair(Box::new(Repair { partition_id: partition.id, info: info.clone(), surviving, kind, pin }))
}

/// Repairs one segment. Returns whether the local replica is complete; if not, the segment has changed.
async fn perform(log: &Arc<Log>, limits: &Limits, repair: &Repair) -> io::Result<bool> {
    let Some(partition) = log.partitions().by_id(repair.partition_id) else {
        return Err(io::ErrorKind::NotFound.into());
    };
    match repair.kind {
        Kind::Check => {
            let segment = partition.segment(repair.uid()).ok_or(io::ErrorKind::NotFound)?;
            match check(log, limits, &partition, segment, repair).await {
                Ok(true) if repair.info.incomplete.contains(&log.context().config.node_id) => {
                    record_complete(log, repair).await
                }
                checked => checked,
            }
        }
        Kind::Adopt { .. } | Kind::Move => adopt(log, limits, &partition, repair).await,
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
    repair: &Repair,
) -> io::Result<bool> {
    let uid = repair.uid();
    let is_known_to_lag =
        log.incomplete_segments().contains(uid) || repair.info.incomplete.contains(&log.context().config.node_id);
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

    let slot = limits.admit(repair.bytes()).await;
    let handle = segment.clone();
    let is_complete = blocking(move || handle.is_complete()).await;
    if matches!(is_complete, Ok(true)) {
        return Ok(true);
    }

    // Readiness waits for this replica only if there is another one to repair it from.
    if repair.surviving.iter().any(|replica| replica.node_id != log.context().config.node_id) {
        log.incomplete_segments().insert(uid);
    } else {
        log.incomplete_segments().remove(uid);
    }

    if let Some(corrupt) = interior_corruption(&segment).await? {
        // The next round verifies that the whole replica is on disk.
        return repair_ranges(log, limits, partition, &segment, &repair.info, corrupt).await.map(|_| false);
    }

    tracing::info!(partition = %partition.name, segment = %uid, "the local replica is incomplete; fetching the rest");
    let mut replica = segment;
    if !replica.has_other_replicas() || replica.failure().is_some() || is_complete.is_err() {
        // This handle assumed a complete replica, or has failed. Reopen the file to see what it really holds.
        log.replicas().close(uid);
        let fresh = open(log, partition, &repair.info).await?;
        partition.change(|chain| {
            if let Some(entry) = chain.entry_mut(uid) {
                entry.segment = Some(fresh.clone());
            }
        });
        replica = fresh;
    }

    let completed = complete(log, limits, partition, &replica, repair).await;
    drop(slot);
    match completed? {
        Repaired::Shortened | Repaired::Unwanted => Ok(false),
        Repaired::Done if replica.finished().await => Ok(true),
        Repaired::Done => Err(not_ended()),
    }
}

/// Records in the metadata that the local replica is complete. Returns false if the replica set changed meanwhile.
async fn record_complete(log: &Log, repair: &Repair) -> io::Result<bool> {
    let uid = repair.uid();
    let replicas = &repair.info.replicas;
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
    repair: &Repair,
) -> io::Result<Repaired> {
    if pull(log, limits, partition, segment, repair).await? == Repaired::Shortened {
        return Ok(Repaired::Shortened);
    }
    let handle = segment.clone();
    let corrupt = blocking(move || handle.corrupt_ranges()).await?;
    repair_ranges(log, limits, partition, segment, &repair.info, corrupt).await
}

/// Returns the corrupt ranges, or `None` if there are none or the end of the replica is affected.
async fn interior_corruption(segment: &Segment) -> io::Result<Option<Vec<std::ops::Range<u64>>>> {
    let count = segment.sealed_count().unwrap_or(0);
    let segment = segment.clone();
    let corrupt = blocking(move || match segment.corrupt_ranges() {
        // The file does not exist.
        Err(StoreError::Io { .. }) => Ok(Vec::new()),
        corrupt => corrupt,
    })
    .await?;
    let inside = corrupt.last().is_some_and(|range| range.end < count);
    Ok(inside.then_some(corrupt))
}

#[cfg(test)]
mod tests;
