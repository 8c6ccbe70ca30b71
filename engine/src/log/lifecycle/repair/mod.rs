//! Keeps sealed segments at full strength, in the background and throttled: each node looks after
//! its own copies.
//!
//! | what it finds | what it does |
//! |---|---|
//! | a copy that metadata name here is short or missing | fetches the rest from another node; if no copy has it any more, the loss is recorded |
//! | records in it are damaged | puts another node's bytes in their place |
//! | a segment has fewer sound copies than its topic asks for, and none here | fetches a whole one, flushes it, and has itself named by `SetReplicas` |
//!
//! Copies are checked batch by batch as they come. Nodes that could take a copy take turns: the
//! first one in the ring at once, the next one only if that has not happened for a while.
//!
//! The segments of a round are repaired concurrently, within [`limits`]. A segment gives up its slot once its bytes
//! are written, so the store fsyncs many files together and the Raft leader puts many `SetReplicas` into one entry.

mod limits;
mod transfer;

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::exec;
use walrus_common::types::SegmentUid;
use walrus_metadata::state::{Command, NodeInfo, Outcome, PartitionInfo, Phase, Replica, SegmentInfo, State};
use walrus_store::{Segment, StoreError};

use self::limits::Limits;
use self::transfer::{blocking, mend, mend_damage, open, pull};
use super::{data_loss, decommission, removal};
use crate::log::Log;
use crate::log::partition::Partition;

/// How often it looks.
const INTERVAL: Duration = Duration::from_secs(1);
/// How often a node that has just started looks whether its leftovers are gone.
const CLEANED_CHECK: Duration = Duration::from_millis(10);
/// Delay before a failed repair is retried, and before the next node in turn adds a missing replica. (The simulation
/// is over after some seconds, and wants to see repairs among other troubles.)
const GRACE: Duration = if cfg!(feature = "sim") { Duration::from_millis(300) } else { Duration::from_secs(5) };
/// How long a follower waits for the last batches of a newly sealed segment before it repairs the replica instead.
const TRAILING_TIMEOUT: Duration = Duration::from_millis(if cfg!(feature = "sim") { 50 } else { 1_000 });
/// Least number of topics and segments to remember at which it is worth to look for those that are gone.
const FORGET_AT_MIN: usize = 1024;
/// A node takes no further copy if that would leave less than another segment and this.
const ROOM_BYTES: u64 = 4 << 20;
/// Segments that are worked on in one round.
const JOBS_MAX: usize = 128;

/// What this node knows from earlier rounds.
#[derive(Default)]
struct Memory {
    /// Copies that were found whole in this run.
    whole: HashSet<SegmentUid>,
    /// Since when segments lack copies.
    lacking_since: HashMap<SegmentUid, Instant>,
    /// Segments that another node was first to take, of which something was perhaps fetched here.
    declared_dead: Vec<SegmentUid>,
    /// When a repair failed last. All others come first then: it may be in vain for long.
    failed_at: HashMap<SegmentUid, Instant>,
    /// Topics in which there was nothing to do, with the change of the chain that was looked at.
    settled: HashMap<u64, u64>,
    /// Nodes when that was, and whether they were to leave.
    nodes: Vec<(u64, String, bool)>,
    /// With so many entries those of what is gone are looked for.
    forget_at: usize,
}

impl Memory {
    /// Forgets topics and segments that are gone, once they may be most of what is remembered.
    fn forget_gone(&mut self, state: &State) {
        if self.whole.len() + self.settled.len() + self.lacking_since.len() < self.forget_at {
            return;
        }
        let exists = |uid: &SegmentUid| {
            let topic = state.partition_by_id(uid.partition_id);
            topic.is_some_and(|(_, topic)| topic.segments.binary_search_by_key(&uid.number, |info| info.number).is_ok())
        };
        self.whole.retain(exists);
        self.lacking_since.retain(|uid, _| exists(uid));
        self.failed_at.retain(|uid, _| exists(uid));
        self.settled.retain(|id, _| state.partition_by_id(*id).is_some());
        let left = self.whole.len() + self.settled.len() + self.lacking_since.len();
        self.forget_at = (2 * left).max(FORGET_AT_MIN);
        self.whole.shrink_to(self.forget_at);
        self.settled.shrink_to(self.forget_at);
    }
}

/// A sealed segment to work on.
struct Job {
    partition_id: u64,
    info: SegmentInfo,
    /// The copies on disks that exist.
    sound: Vec<Replica>,
    kind: Kind,
}

impl Job {
    fn uid(&self) -> SegmentUid {
        SegmentUid { partition_id: self.partition_id, number: self.info.number }
    }

    fn bytes(&self) -> u64 {
        if let Phase::Sealed { bytes, .. } = self.info.phase { bytes } else { 0 }
    }
}

/// The work of one round, at most [`JOBS_MAX`] of each.
#[derive(Default)]
struct Jobs {
    fresh: Vec<Job>,
    /// What has failed before.
    again: Vec<Job>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Named here, not looked at in this run.
    Check,
    /// Lacks a copy, and this node is to hold one.
    Adopt,
}

/// Runs until the broker stops.
pub async fn run(log: Arc<Log>) {
    let stopping = log.shutdown.stopping();
    tokio::pin!(stopping);
    // A copy that is fetched before the metadata name it must not pass for a leftover.
    while !log.cleaned.load(Ordering::Acquire) {
        tokio::select! {
            () = tokio::time::sleep(CLEANED_CHECK) => {}
            () = &mut stopping => return,
        }
    }
    log.metadata.view(|state| log.backlog.initialize(state, &log.copies.me, log.metadata.incarnation_id()));
    let limits = Arc::new(Limits::new(log.config.repair_bytes_per_second));
    let mut memory = Memory::default();
    let rounds = async {
        loop {
            let more = round(&log, &limits, &mut memory).await;
            tokio::time::sleep(if more { Duration::ZERO } else { INTERVAL }).await;
        }
    };
    tokio::select! {
        () = rounds => {}
        () = stopping => {}
    }
}

/// Repairs up to [`JOBS_MAX`] segments. Returns whether the next round should start at once.
async fn round(log: &Arc<Log>, limits: &Arc<Limits>, memory: &mut Memory) -> bool {
    mend_damage(log, limits).await;
    let jobs = log.metadata.view(|state| plan(log, state, memory));
    // The reconciler removes a replica that a seal has left out. That must not hit the one fetched in its place.
    log.in_step().await;
    discard(log, std::mem::take(&mut memory.declared_dead)).await;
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
        match done {
            Ok(true) => {
                memory.whole.insert(uid);
                memory.lacking_since.remove(&uid);
                log.backlog.remove(uid);
            }
            Ok(false) => {}
            Err(error) => {
                tracing::info!(segment = %uid, %error, "failed to repair a replica; will retry");
                memory.failed_at.insert(uid, Instant::now());
            }
        }
    }
    decommission::round(log, &memory.whole).await;
    is_full && progressed
}

/// Removes what was fetched in vain: it would stay until the next start.
async fn discard(log: &Arc<Log>, declared_dead: Vec<SegmentUid>) {
    if !declared_dead.is_empty() {
        let log = Arc::clone(log);
        // What had to stay, or could not be removed, goes with the leftovers.
        let _ = exec::spawn_blocking(move || removal::discard(&log, &declared_dead)).await;
    }
}

fn plan(log: &Log, state: &State, memory: &mut Memory) -> Vec<Job> {
    let disk = |(id, info): (&u64, &NodeInfo)| (*id, info.disk_id.clone(), state.leaving.contains(id));
    let nodes: Vec<(u64, String, bool)> = state.nodes.iter().map(disk).collect();
    if memory.nodes != nodes {
        memory.settled.clear();
        memory.nodes = nodes;
    }
    memory.forget_gone(state);
    let mut jobs = Jobs::default();
    for topic in state.topics.values() {
        if memory.settled.get(&topic.id) == Some(&topic.changed) {
            continue;
        }
        if plan_topic(log, state, topic, memory, &mut jobs) {
            memory.settled.insert(topic.id, topic.changed);
        }
        if jobs.fresh.len() >= JOBS_MAX {
            break;
        }
    }
    jobs.fresh.into_iter().chain(jobs.again).take(JOBS_MAX).collect()
}

/// Adds what there is to do for a topic; true if that is nothing, and nothing is waiting for its time.
fn plan_topic(log: &Log, state: &State, topic: &PartitionInfo, memory: &mut Memory, jobs: &mut Jobs) -> bool {
    let (mut settled, me) = (true, log.config.node_id);
    let stays = |copies: &[Replica]| copies.iter().filter(|copy| !state.leaving.contains(&copy.node_id)).count();
    for info in &topic.segments {
        if !matches!(info.phase, Phase::Sealed { .. }) || jobs.fresh.len() >= JOBS_MAX {
            continue;
        }
        let uid = SegmentUid { partition_id: topic.id, number: info.number };
        let failed_at = memory.failed_at.get(&uid);
        if failed_at.is_some_and(|at| at.elapsed() < GRACE || jobs.again.len() >= JOBS_MAX) {
            settled = false;
            continue;
        }
        let jobs = if failed_at.is_some() { &mut jobs.again } else { &mut jobs.fresh };
        let sound: Vec<Replica> = info.replicas.iter().filter(|replica| state.exists(replica)).cloned().collect();
        let kind = if log.copies.is_named(&info.replicas) {
            if memory.whole.contains(&uid) && !info.short.contains(&me) {
                continue;
            }
            Kind::Check
        } else if stays(&sound) < state.wanted_copies(&topic.config) && !state.leaving.contains(&me) {
            settled = false;
            let since = memory.lacking_since.entry(uid).or_insert_with(Instant::now);
            // A full disk is not a place for one more copy.
            let takes_records = log.store.health().refusal().is_none();
            if !takes_records || since.elapsed() < GRACE * turn(log, state, &sound, uid) {
                continue;
            }
            Kind::Adopt
        } else {
            // Without any other copy, what is here may be all that is left.
            if memory.lacking_since.remove(&uid).is_some() && !sound.is_empty() {
                memory.declared_dead.push(uid);
            }
            continue;
        };
        settled = false;
        jobs.push(Job { partition_id: topic.id, info: info.clone(), sound, kind });
    }
    settled
}

/// Whose turn it is to take a copy: 0 for the first node in the ring that has none.
fn turn(log: &Log, state: &State, sound: &[Replica], uid: SegmentUid) -> u32 {
    let has = |node_id: &&u64| sound.iter().any(|replica| replica.node_id == **node_id);
    let takes = |node_id: &&u64| !has(node_id) && !state.leaving.contains(*node_id);
    let others: Vec<u64> = state.nodes.keys().filter(takes).copied().collect();
    let first = (uid.partition_id + uid.number) as usize % others.len().max(1);
    let mut ring = others.iter().cycle().skip(first).take(others.len());
    ring.position(|node_id| *node_id == log.config.node_id).unwrap_or(0) as u32
}

/// Repairs one segment. Returns whether the local replica is complete; if not, the segment has changed.
async fn perform(log: &Arc<Log>, limits: &Limits, job: &Job) -> io::Result<bool> {
    let Some(topic) = log.partitions.by_id(job.partition_id) else { return Err(io::ErrorKind::NotFound.into()) };
    match job.kind {
        Kind::Check => {
            let segment = topic.segment(job.info.number).ok_or(io::ErrorKind::NotFound)?;
            match check(log, limits, &topic, segment, job).await {
                Ok(true) if job.info.short.contains(&log.config.node_id) => say_whole(log, job).await,
                checked => checked,
            }
        }
        Kind::Adopt => match adopt(log, limits, &topic, job).await {
            // No replica could supply it. If none holds it, recording the loss ends the wait.
            Err(error)
                if error.kind() == io::ErrorKind::NotFound && data_loss::record(log, &topic, &job.info).await? =>
            {
                Ok(false)
            }
            adopted => adopted.map(|()| true),
        },
    }
}

/// Completes a copy that metadata name here. False: the segment has changed, and is to be looked at again.
async fn check(
    log: &Arc<Log>,
    limits: &Limits,
    topic: &Arc<Partition>,
    segment: Segment,
    job: &Job,
) -> io::Result<bool> {
    let uid = job.uid();
    let is_known_to_lag = log.backlog.contains(uid) || job.info.short.contains(&log.config.node_id);
    if !is_known_to_lag && segment.sealed_count().is_some_and(|count| segment.local_end() < count) {
        // A quorum seals a segment, so a healthy follower may still be receiving it. That must not make it unready.
        let _ = tokio::time::timeout(TRAILING_TIMEOUT, segment.finished()).await;
    }
    if segment.is_being_finished() {
        // Until its fsync has succeeded, it may look complete and not be.
        segment.finished().await;
    }
    let slot = limits.admit(job.bytes()).await;
    let looked_at = segment.clone();
    let is_whole = blocking(move || looked_at.is_whole()).await;
    if matches!(is_whole, Ok(true)) {
        return Ok(true);
    }
    // Readiness waits for this replica only if there is another one to repair it from.
    if job.sound.iter().any(|replica| replica.node_id != log.config.node_id) {
        log.backlog.insert(uid);
    } else {
        log.backlog.remove(uid);
    }
    if let Some(damaged) = damaged_only(&segment).await? {
        // The next look finds out whether the rest is on the device.
        return mend(log, limits, topic, &segment, &job.info, damaged).await.map(|()| false);
    }
    tracing::info!(segment = %uid, "this node's copy is not whole; the rest is fetched");
    let mut copy = segment;
    if !copy.has_other_replicas() || copy.failure().is_some() || is_whole.is_err() {
        // This handle assumed a complete copy, or has failed. Reopen the file to see what it really holds.
        log.copies.close(uid);
        let fresh = open(log, topic, &job.info).await?;
        topic.change(|chain| {
            if let Some(link) = chain.segments.iter_mut().find(|link| link.number == job.info.number) {
                link.segment = Some(fresh.clone());
            }
        });
        copy = fresh;
    }
    let completed = complete(log, limits, topic, &copy, job).await;
    drop(slot);
    match completed {
        Err(_) if data_loss::record(log, topic, &job.info).await? => Ok(false),
        Ok(()) if copy.finished().await => Ok(true),
        Ok(()) => Err(not_ended()),
        Err(error) => Err(error),
    }
}

/// Has the metadata know that this node's copy lacks nothing any more. False: they have changed meanwhile.
async fn say_whole(log: &Log, job: &Job) -> io::Result<bool> {
    let uid = job.uid();
    let copies = &job.info.replicas;
    let command = Command::SetReplicas {
        incarnation_id: log.metadata.incarnation_id(),
        uid,
        from: copies.clone(),
        to: copies.clone(),
    };
    Ok(log.metadata.propose(command).await.map_err(io::Error::other)? != Outcome::Stale)
}

fn not_ended() -> io::Error {
    io::Error::other("the copy could not be ended and flushed")
}

/// Fetches what a copy lacks at its end, and then puts sound records in the place of damaged ones.
async fn complete(log: &Arc<Log>, limits: &Limits, topic: &Partition, segment: &Segment, job: &Job) -> io::Result<()> {
    pull(log, limits, topic, segment, job).await?;
    let looked_at = segment.clone();
    let damaged = blocking(move || looked_at.damaged()).await?;
    mend(log, limits, topic, segment, &job.info, damaged).await
}

/// The damaged ranges, if damage is all that is wrong with the copy.
async fn damaged_only(segment: &Segment) -> io::Result<Option<Vec<std::ops::Range<u64>>>> {
    let (segment, count) = (segment.clone(), segment.sealed_count().unwrap_or(0));
    let damaged = blocking(move || match segment.damaged() {
        // There is no file at all.
        Err(StoreError::Io { .. }) => Ok(Vec::new()),
        damaged => damaged,
    })
    .await?;
    let inside = damaged.last().is_some_and(|range| range.end < count);
    Ok(inside.then_some(damaged))
}

/// Fetches a whole copy and has this node named.
async fn adopt(log: &Arc<Log>, limits: &Limits, topic: &Arc<Partition>, job: &Job) -> io::Result<()> {
    let uid = job.uid();
    let slot = limits.admit(job.bytes()).await;
    // What an earlier attempt has fetched is there already.
    let fetched_bytes = log.copies.get(uid).map_or(0, |copy| copy.segment.size_bytes());
    let free_bytes = log.store.free_bytes();
    // If no other copy is left, nothing can be fetched, and what is here may be the only one.
    if !job.sound.is_empty() && (1..(2 * job.bytes() + ROOM_BYTES).saturating_sub(fetched_bytes)).contains(&free_bytes)
    {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "new records need the space that is left here"));
    }
    let segment = open(log, topic, &job.info).await?;
    let fetched = async {
        pull(log, limits, topic, &segment, job).await?;
        drop(slot);
        Ok::<bool, io::Error>(segment.finished().await)
    };
    if !injected_bugs::is_on(Bug::UnfetchedCopyNamed) && !fetched.await? {
        // Perhaps with another handle.
        log.copies.remove(uid);
        return Err(not_ended());
    }
    let mut to = job.sound.clone();
    to.push(Replica { node_id: log.config.node_id, disk_id: log.disk_id() });
    let incarnation_id = log.metadata.incarnation_id();
    let command = Command::SetReplicas { incarnation_id, uid, from: job.info.replicas.clone(), to };
    // From now on the metadata may count on this copy, whatever they show here.
    log.copies.offer(uid);
    // Without an outcome it stays offered: the request may still be on its way.
    let outcome = log.metadata.propose(command).await.map_err(io::Error::other)?;
    log.copies.withdraw(uid);
    log.copies.remove(uid);
    if outcome == Outcome::Stale {
        return Err(io::Error::other("the copies have changed meanwhile"));
    }
    tracing::info!(segment = %uid, "this node holds a copy now");
    Ok(())
}

#[cfg(test)]
mod tests;
