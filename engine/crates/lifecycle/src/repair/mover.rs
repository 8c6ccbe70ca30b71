//! Fetches the sealed segments that the [disk plan](walrus_metadata::balance::disks) assigns to this node.
//!
//! A move is an adoption whose `SetReplicas` also drops one of the old replicas. That node deletes its file once it has
//! applied the command.
//!
//! **Invariant:** a move never lowers the number of intact replicas. The new one is fsynced, and all that stay are
//! [verified](crate::verification), before it replaces the old one in a single compare-and-set.
//!
//! A move locks its file for only one [`SLICE`] at a time, so a large, throttled move does not delay a repair.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_common::platform::exec;
use walrus_common::types::SegmentUid;
use walrus_context::jobs::{BoxFuture, Job, JobKind, JobResult, Outcome, Pace, Subject};
use walrus_metadata::balance::disks::{Layout, SegmentMove, may_move};
use walrus_metadata::state::State;
use walrus_partitions::Log;

use super::fetch::Fetcher;
use super::limits::Limits;
use super::transfer::{Repaired, open, pull_next};
use super::{INTERVAL, Kind, Repair, adopt, complete, discard};
use crate::balancer::pacing::Stability;
use crate::balancer::{all_running, brief_reports, pacing};
use crate::space_report::disk_space;

/// No further fetch starts after this time, until a repair of the same segment has had its turn.
const SLICE: Duration = Duration::from_secs(1);
/// Limits of the moves that run together, so that small segments share fsyncs and Raft entries.
const BATCH_SEGMENTS: usize = 32;
const BATCH_BYTES: u64 = 16 << 20;
/// Planning visits every segment, so large clusters plan less often. Each time the cluster grows by this many segments,
/// the pause between plans grows by one interval.
const SEGMENTS_PER_INTERVAL: usize = 10_000;

/// The job that moves replicas to this node.
pub struct MoveJob {
    moves: Arc<Moves>,
    /// When the plan and the cluster were last checked.
    checked_at: Option<Instant>,
    /// When the plan was made, and the number of applied commands that it is based on.
    planned: Option<(Instant, u64)>,
    /// The moves of this node's part of the plan that have not been submitted.
    queue: VecDeque<SegmentMove>,
    stability: Stability,
    /// The reason for a pause that was logged last.
    obstacle: Option<&'static str>,
}

/// What the job shares with its tasks.
struct Moves {
    log: Arc<Log>,
    /// `None` if moves are turned off.
    limits: Option<Limits>,
    /// The segments that the plan moves to this node.
    planned: Mutex<BTreeSet<SegmentUid>>,
    /// The cluster is stable enough for moves.
    is_allowed: AtomicBool,
}

impl Job for MoveJob {
    fn pace(&self) -> Pace {
        Pace::every(INTERVAL, BATCH_SEGMENTS).without_delay()
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        Box::pin(async move {
            let log = &Arc::clone(&self.moves.log);
            // The startup cleanup would delete a fetched replica that the metadata does not list yet.
            if !log.is_cleaned() {
                return Ok(Outcome::Postponed);
            }
            if self.checked_at.is_none_or(|at| at.elapsed() >= pacing::interval(&log.context().config)) {
                self.plan(log).await;
                let is_allowed = self.check_cluster(log).await;
                self.moves.is_allowed.store(is_allowed, Ordering::Relaxed);
                self.checked_at = Some(Instant::now());
            }
            if self.moves.is_allowed.load(Ordering::Relaxed) && !log.context().jobs.is_busy(JobKind::Move) {
                self.submit_batch(log);
            }
            Ok(Outcome::Done)
        })
    }
}

impl MoveJob {
    pub fn new(log: Arc<Log>) -> Self {
        let bytes_per_second = log.context().config.balance_bytes_per_second;
        let limits = (bytes_per_second > 0).then(|| Limits::new(bytes_per_second));
        MoveJob {
            moves: Arc::new(Moves { log, limits, planned: Mutex::default(), is_allowed: AtomicBool::new(false) }),
            checked_at: None,
            planned: None,
            queue: VecDeque::new(),
            stability: Stability::default(),
            obstacle: None,
        }
    }

    /// Replaces the queue and publishes the progress, if the plan may be outdated.
    async fn plan(&mut self, log: &Log) {
        let interval = pacing::interval(&log.context().config);
        let is_due = |state: &State| {
            let segments = state.partitions.totals().segments();
            let pause = interval * (segments / SEGMENTS_PER_INTERVAL) as u32;
            let is_old = |(at, commands): (Instant, u64)| at.elapsed() >= pause && commands != state.commands;
            self.planned.is_none_or(is_old)
        };
        let found = log.context().metadata.view(|state| is_due(state).then(|| (state.commands, Layout::of(state))));
        let Some((commands, layout)) = found else { return };
        // A panic has already been logged.
        let Ok(plan) = exec::spawn_blocking(move || layout.plan()).await else { return };
        log.balance().update(|progress| progress.disks = plan.usage.into_iter().collect_ordered());
        self.queue = plan.moves.into_iter().filter(|moved| moved.to == log.context().config.node_id).collect();
        *self.moves.planned.lock() = self.queue.iter().map(|moved| moved.uid).collect_ordered();
        self.planned = Some((Instant::now(), commands));
    }

    /// Returns true if there are moves, all members have been running for long enough, none is catching up, and this
    /// node's writers leave room.
    async fn check_cluster(&mut self, log: &Arc<Log>) -> bool {
        let is_idle = self.moves.planned.lock().is_empty() && !log.context().jobs.is_busy(JobKind::Move);
        if self.moves.limits.is_none() || is_idle {
            // There is nothing to move. Reset the timer, so that the next imbalance must last for the full delay too.
            // One that disappears sooner is not worth a move.
            self.stability = Stability::default();
            self.obstacle = None;
            return false;
        }
        let nodes: BTreeMap<_, _> = log
            .context()
            .metadata
            .view(|state| state.nodes.iter().map(|(id, node)| (*id, node.incarnation_id)).collect_ordered());
        // Do not ask the nodes that have failed recently. The running moves would go on until their timeouts.
        let asked = nodes.keys().copied().filter(|node_id| !log.liveness().failed_recently(*node_id)).collect_ordered();
        let reports = brief_reports(log, asked).await;
        let running = all_running(nodes, &reports);
        if running.is_none() {
            self.report_obstacle("a node is down");
        }
        // Under a load that saturates the disks, the pressure comes and goes. It therefore restarts the whole delay. Only
        // this node's counts, or one slow disk would stop all moves for good.
        let is_saturated = log.store().health().backlog_pressure().is_high();
        if is_saturated {
            self.report_obstacle("the writers need all of its disk's speed");
        }
        let running = running.filter(|_| !is_saturated);
        let delay = pacing::long_delay(&log.context().config);
        if self.stability.observe(running, Instant::now()) < delay {
            return false;
        }
        let is_lagging = reports.values().any(|report| !report.lagging.is_empty());
        if is_lagging {
            self.report_obstacle("a node lacks records");
        }
        !is_lagging
    }

    fn report_obstacle(&mut self, reason: &'static str) {
        if self.obstacle.replace(reason) != Some(reason) {
            tracing::info!(reason, "pausing the moves of sealed segments to this node");
        }
    }

    /// Starts the next moves for which the disk has room.
    fn submit_batch(&mut self, log: &Log) {
        let me = log.context().config.node_id;
        let space = disk_space(log);
        // The plan has checked the room, but only if this node has reported its space, and others may have written since.
        let is_reported = log.context().metadata.view(|state| state.spaces.contains_key(&me));
        let fits =
            |bytes| space.is_none_or(|space| space.has_room_for(bytes) && (is_reported || space.is_ample_for(bytes)));

        let mut bytes = 0;
        let mut submitted = 0;
        let jobs = &log.context().jobs;
        while submitted < BATCH_SEGMENTS
            && bytes < BATCH_BYTES
            && let Some(index) = self.queue.iter().position(|next| fits(bytes + next.bytes))
            && let Some(next) = self.queue.remove(index)
        {
            // Skip a move that no longer applies. The plan may have been made just before that move finished.
            let applies = log.context().metadata.view(|state| adoption(state, &next).is_some());
            let subject = Subject::Segment(next.uid);
            if applies && !jobs.is_retrying(JobKind::Move, &subject) {
                bytes += next.bytes;
                submitted += 1;
                jobs.submit(JobKind::Move, subject, (Arc::clone(&self.moves), next), carry_out);
            }
        }
        if submitted == 0 && !self.queue.is_empty() {
            self.report_obstacle("its disk is too full");
        }
    }
}

/// Works on a move until it is done, no longer applies, or must pause.
async fn carry_out((moves, moved): (Arc<Moves>, SegmentMove)) -> JobResult {
    let log = &moves.log;
    let limits = moves.limits.as_ref().expect("no move is submitted while moves are turned off");
    // Check this only once. A plan can change with every rollover, and a large move would then never finish.
    let is_planned = moves.planned.lock().contains(&moved.uid);
    // It outlives a slice, whose end would otherwise waste the responses in flight.
    let mut fetcher = Fetcher::default();
    loop {
        let _file = log.replicas().lock_file(moved.uid).await;
        let repair = log.context().metadata.view(|state| adoption(state, &moved));
        // The reconciler deletes a replica that has moved away from this node. Wait until it has done so. Otherwise, if
        // the same segment is moving back, it could delete the file that is being fetched.
        log.wait_reconciled().await;
        let Some(repair) = repair.filter(|_| is_planned) else { return discard(log, moved.uid).await };
        if !moves.is_allowed.load(Ordering::Relaxed) {
            return Ok(Outcome::Postponed);
        }
        match advance(log, limits, &repair, &mut fetcher, Instant::now() + SLICE).await {
            Ok(false) => {}
            Ok(true) => {
                log.balance().update(|progress| progress.moved_bytes += moved.bytes);
                return Ok(Outcome::Progressed);
            }
            Err(error) => {
                // The other moves wait for the next check of the cluster.
                moves.is_allowed.store(false, Ordering::Relaxed);
                if error.kind() == io::ErrorKind::StorageFull || log.store().health().write_error().is_some() {
                    // New records need the space more than this partial copy does.
                    discard(log, moved.uid).await?;
                }
                return Err(format!("segment {}: {error}", moved.uid).into());
            }
        }
    }
}

/// Returns the adoption that carries out a move, or `None` if the segment has changed since the move was planned.
fn adoption(state: &State, moved: &SegmentMove) -> Option<Repair> {
    let partition = state.partition_by_id(moved.uid.partition_id)?;
    let info = partition.segments.by_file(moved.uid)?;
    let is_unchanged = info.replicas.iter().map(|replica| &replica.node_id).eq(&moved.holders);
    (is_unchanged && may_move(state, partition, info)).then(|| {
        let surviving: Vec<_> = info.replicas.iter().filter(|replica| replica.node_id != moved.from).cloned().collect();
        assert!(surviving.len() + 1 == info.replicas.len() && !moved.holders.contains(&moved.to), "{moved:?}");
        let kind = Kind::Move;
        Repair { partition_id: partition.id, info: info.clone(), surviving, kind, pin: OnceLock::new() }
    })
}

/// Fetches the segment and takes over its replica. Returns false if `until` has come first.
async fn advance(
    log: &Arc<Log>,
    limits: &Limits,
    repair: &Repair,
    fetcher: &mut Fetcher,
    until: Instant,
) -> io::Result<bool> {
    let partition = log.partitions().by_id(repair.partition_id).ok_or(io::ErrorKind::NotFound)?;
    let slot = limits.admit(repair.bytes()).await;
    let segment = open(log, &partition, &repair.info).await?;
    while segment.local_end() < segment.sealed_count().unwrap_or(0) {
        if Instant::now() >= until {
            return Ok(false);
        }
        pull_next(log, limits, &partition, &segment, repair, fetcher).await?;
    }
    // A file that an earlier attempt left may have been damaged since.
    let is_whole = complete(log, limits, &partition, &segment, repair).await? == Repaired::Done;
    drop(slot);
    Ok(is_whole && adopt(log, limits, &partition, repair).await?)
}
