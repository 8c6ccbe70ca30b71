//! Fetches the sealed segments that the [disk plan](walrus_metadata::balance::disks) assigns to this node.
//!
//! A move is an adoption whose `SetReplicas` also drops one of the old replicas. That node deletes its file once it has
//! applied the command.
//!
//! **Invariant:** a move never lowers the number of complete replicas, because the new replica is verified and fsynced
//! before it replaces the old one in a single compare-and-set.
//!
//! Moves run between the rounds of repair, in slices of [`SLICE`]. The two never work on a file at the same time, and a
//! large, throttled move does not delay a repair.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_common::platform::exec;
use walrus_common::types::SegmentUid;
use walrus_metadata::balance::disks::{Layout, SegmentMove, may_move};
use walrus_metadata::state::State;
use walrus_partitions::Log;

use super::limits::Limits;
use super::transfer::{Repaired, open, pull_next};
use super::{Job, Kind, adopt, complete, discard};
use crate::balancer::pacing::Stability;
use crate::balancer::{all_running, brief_reports, pacing};

/// No further fetch starts after this time, until repair has had a round.
const SLICE: Duration = Duration::from_secs(1);
/// Limits of the moves that run together, so that small segments share fsyncs and Raft entries.
const BATCH_SEGMENTS: usize = 32;
const BATCH_BYTES: u64 = 16 << 20;
/// Moves wait this many times `--balance-delay-ms`, because they cost more than handovers.
const DELAY_FACTOR: u32 = 3;
/// A node takes no segments once its free space is below this fraction of what it stores: at 80% full.
const RESERVE_DIVISOR: u64 = 4;
/// A move is given up after this many errors, and left out of the plans for this many intervals.
const ATTEMPTS_MAX: u32 = 3;
const GIVEN_UP_INTERVALS: u32 = 120;
/// Planning visits every segment, so large clusters plan less often. Each time the cluster grows by this many segments,
/// the pause between plans grows by one interval.
const SEGMENTS_PER_INTERVAL: usize = 10_000;

/// The state that is kept between rounds.
#[derive(Default)]
pub(super) struct Mover {
    /// `None` if moves are turned off.
    limits: Option<Arc<Limits>>,
    /// When the plan and the cluster were last checked.
    checked_at: Option<Instant>,
    /// When the plan was made, and the number of applied commands that it is based on.
    planned: Option<(Instant, u64)>,
    /// This node's part of the plan.
    queue: VecDeque<SegmentMove>,
    /// The moves that have begun and may have left a partial file, each with its number of errors.
    batch: Vec<(SegmentMove, u32)>,
    given_up_at: HashMap<SegmentUid, Instant>,
    stability: Stability,
    is_allowed: bool,
    /// The reason for a pause that was logged last.
    obstacle: Option<&'static str>,
}

impl Mover {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Mover { limits: (bytes_per_second > 0).then(|| Arc::new(Limits::new(bytes_per_second))), ..Mover::default() }
    }

    /// Works on the moves for one slice. Returns whether the next round should start at once.
    pub(super) async fn round(&mut self, log: &Arc<Log>) -> bool {
        if self.checked_at.is_none_or(|at| at.elapsed() >= pacing::interval(&log.context().config)) {
            self.plan(log).await;
            self.is_allowed = self.check_cluster(log).await;
            self.checked_at = Some(Instant::now());
        }
        if self.is_allowed && self.batch.is_empty() {
            self.fill_batch(log);
        }
        if self.batch.is_empty() {
            return false;
        }
        // The reconciler deletes a replica that has moved away from this node. Wait until it has done so. Otherwise, if
        // the same segment is moving back, it could delete the file that is being fetched.
        log.wait_reconciled().await;
        let (mut running, mut obsolete, until) = (JoinSet::new(), Vec::new(), Instant::now() + SLICE);
        for (moved, errors) in std::mem::take(&mut self.batch) {
            match (log.context().metadata.view(|state| job(state, &moved)), self.limits.clone()) {
                (Some(job), Some(limits)) if self.is_allowed => {
                    let log = Arc::clone(log);
                    running.spawn(async move { (moved, errors, advance(&log, &limits, &job, until).await) });
                }
                (Some(_), _) => self.batch.push((moved, errors)),
                (None, _) => obsolete.push(moved.uid),
            }
        }
        while let Some(joined) = running.join_next().await {
            // A task is cancelled only when the runtime shuts down, and one that panicked is planned again.
            let Ok((moved, errors, done)) = joined else { continue };
            // After an error, wait for the next check of the cluster.
            self.is_allowed &= done.is_ok();
            match done {
                Ok(true) => {
                    log.balance().update(|progress| progress.moved_bytes += moved.bytes);
                }
                Ok(false) => self.batch.push((moved, errors)),
                Err(_) if errors + 1 < ATTEMPTS_MAX => self.batch.push((moved, errors + 1)),
                Err(error) => {
                    tracing::warn!(
                        partition = %log.partitions().name_of(moved.uid), segment = %moved.uid, %error,
                        "failed to move a replica to this node; will retry"
                    );
                    self.given_up_at.insert(moved.uid, Instant::now());
                    obsolete.push(moved.uid);
                }
            }
        }
        discard(log, obsolete).await;
        self.is_allowed
    }

    /// Replaces the queue and publishes the progress, if the plan may be outdated.
    async fn plan(&mut self, log: &Log) {
        let interval = pacing::interval(&log.context().config);
        let has_failures = !self.given_up_at.is_empty();
        self.given_up_at.retain(|_, at| at.elapsed() < interval * GIVEN_UP_INTERVALS);
        let is_due = |state: &State| {
            let segments = state.partitions.totals().segments();
            let pause = interval * (segments / SEGMENTS_PER_INTERVAL) as u32;
            let is_old =
                |(at, commands): (Instant, u64)| at.elapsed() >= pause && (commands != state.commands || has_failures);
            self.planned.is_none_or(is_old)
        };
        let found = log.context().metadata.view(|state| is_due(state).then(|| (state.commands, Layout::of(state))));
        let Some((commands, layout)) = found else { return };
        // A panic has already been logged.
        let Ok(plan) = exec::spawn_blocking(move || layout.plan()).await else { return };
        log.balance().update(|progress| progress.disks = plan.usage.into_iter().collect_ordered());
        let is_mine = |moved: &SegmentMove| {
            moved.to == log.context().config.node_id && !self.given_up_at.contains_key(&moved.uid)
        };
        self.queue = plan.moves.into_iter().filter(is_mine).collect();
        self.planned = Some((Instant::now(), commands));
    }

    /// Returns true if there are moves, all members have been running for long enough, and none is catching up.
    async fn check_cluster(&mut self, log: &Arc<Log>) -> bool {
        if self.limits.is_none() || self.queue.is_empty() && self.batch.is_empty() {
            // There is nothing to move. Reset the timer, so that the next imbalance must last for the full delay too.
            // One that disappears sooner is not worth a move.
            (self.stability, self.obstacle) = (Stability::default(), None);
            return false;
        }
        let nodes: BTreeMap<_, _> = log
            .context()
            .metadata
            .view(|state| state.nodes.iter().map(|(id, node)| (*id, node.incarnation_id)).collect_ordered());
        // Do not ask the nodes that have failed recently. This runs between the rounds of repair, which would be
        // delayed by their timeouts.
        let asked = nodes.keys().copied().filter(|node_id| !log.liveness().failed_recently(*node_id)).collect_ordered();
        let reports = brief_reports(log, asked, false).await;
        let running = all_running(nodes, &reports);
        if running.is_none() {
            self.report_obstacle("a node is down");
        }
        let delay = Duration::from_millis(log.context().config.balance_delay_ms) * DELAY_FACTOR;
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
    fn fill_batch(&mut self, log: &Log) {
        let stored_bytes =
            log.balance().progress().disks.get(&log.context().config.node_id).map_or(0, |disk| disk.stored_bytes);
        let room = log.store().free_bytes().saturating_sub(stored_bytes / RESERVE_DIVISOR);
        let room = if log.store().health().write_error().is_some() { 0 } else { room };
        let mut bytes = 0;
        while self.batch.len() < BATCH_SEGMENTS
            && bytes < BATCH_BYTES
            // Twice the size, which leaves space for a new segment as large as the moved ones.
            && let Some(index) = self.queue.iter().position(|next| 2 * (bytes + next.bytes) < room)
            && let Some(next) = self.queue.remove(index)
        {
            // Skip a move that no longer applies. The plan may have been made just before that move finished.
            if log.context().metadata.view(|state| job(state, &next).is_some()) {
                bytes += next.bytes;
                self.batch.push((next, 0));
            }
        }
        if self.batch.is_empty() && !self.queue.is_empty() {
            self.report_obstacle("its disk is too full");
        }
    }
}

/// Returns the adoption that carries out a move, or `None` if the segment has changed since the move was planned.
fn job(state: &State, moved: &SegmentMove) -> Option<Job> {
    let partition = state.partition_by_id(moved.uid.partition_id)?;
    let info = partition.segments.by_file(moved.uid)?;
    let is_unchanged = info.replicas.iter().map(|replica| &replica.node_id).eq(&moved.holders);
    (is_unchanged && may_move(state, partition, info)).then(|| {
        let surviving: Vec<_> = info.replicas.iter().filter(|replica| replica.node_id != moved.from).cloned().collect();
        assert!(surviving.len() + 1 == info.replicas.len() && !moved.holders.contains(&moved.to), "{moved:?}");
        Job { partition_id: partition.id, info: info.clone(), surviving, kind: Kind::Adopt, pin: OnceLock::new() }
    })
}

/// Fetches the segment and takes over its replica. Returns false if `until` has come first.
async fn advance(log: &Arc<Log>, limits: &Limits, job: &Job, until: Instant) -> io::Result<bool> {
    let partition = log.partitions().by_id(job.partition_id).ok_or(io::ErrorKind::NotFound)?;
    let slot = limits.admit(job.bytes()).await;
    let segment = open(log, &partition, &job.info).await?;
    while segment.local_end() < segment.sealed_count().unwrap_or(0) {
        if Instant::now() >= until {
            return Ok(false);
        }
        pull_next(log, limits, &partition, &segment, job).await?;
    }
    // A file that an earlier attempt left may have been damaged since.
    let is_whole = complete(log, limits, &partition, &segment, job).await? == Repaired::Done;
    drop(slot);
    Ok(is_whole && adopt(log, limits, &partition, job).await?)
}
