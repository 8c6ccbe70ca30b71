//! A partition's claim: the exclusive right to replace its sealed segments. Compaction passes compete for it with the
//! nodes that copy a segment for a repair or a move.
//!
//! A copying node holds a [`Pin`], which takes the claim without writing any output. That keeps compaction from
//! replacing the file during the copy. Otherwise, if passes came faster than a copy can finish, every copy would be
//! abandoned.
//!
//! Several nodes may copy from one partition at once. One of them holds the claim, which protects them all, and another
//! takes it when it is released.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use walrus_common::types::PartitionId;
use walrus_context::error::BrokerError;
use walrus_context::jobs::{self, BoxFuture, Job, JobKind, JobResult, Pace, Subject};
use walrus_metadata::state::{
    Command, CompactionState, CompactionStep, Incarnation, Outcome, PartitionIndex, PartitionInfo,
};

use crate::Log;
use crate::partition::{ClaimUse, Partition};

/// Interval between checks for the claims that failed passes and dropped pins have left.
const RELEASE_INTERVAL: Duration = Duration::from_millis(if cfg!(feature = "sim") { 100 } else { 1_000 });

/// Keeps compaction from replacing one sealed segment, until it is dropped. A background task takes the claim, so the
/// protection may begin late. That can only waste a copy: safety never depends on a pin.
pub struct Pin {
    task: JoinHandle<()>,
    _claim: ClaimUse,
}

impl Pin {
    /// Pins the segment `number`.
    pub fn new(log: &Arc<Log>, partition: &Arc<Partition>, number: u64) -> Self {
        let (claim, _) = ClaimUse::begin(partition);
        Pin { task: tokio::spawn(keep(Arc::clone(log), Arc::clone(partition), number)), _claim: claim }
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn keep(log: Arc<Log>, partition: Arc<Partition>, number: u64) {
    let mut applied = log.context.metadata.applied();
    loop {
        applied.mark_unchanged();
        let due = log.context.metadata.view(|state| {
            let compaction = &state.partition_by_id(partition.id)?.compaction;
            Some((compaction.steps, next_step(compaction, number, incarnation(&log))?))
        });
        // Take the claim only with a valid lease. A node whose disk has stalled loses its lease, and the Raft leader
        // then releases its claims. If the node took them back, its stalled copy would block compaction for as long as
        // the stall lasts.
        if let Some((steps, step)) = due.filter(|_| log.context.lease.is_valid()) {
            // After a failure, the next iteration decides again.
            let _ = propose(&log, partition.id, steps, step).await;
        }
        if let Ok(Err(_)) = tokio::time::timeout(RELEASE_INTERVAL, applied.changed()).await {
            return;
        }
    }
}

/// Returns the step that keeps the segment `number` in the chain, if one is needed.
fn next_step(compaction: &CompactionState, number: u64, holder: Incarnation) -> Option<CompactionStep> {
    if compaction.claim.is_none() {
        return Some(CompactionStep::Claim { holder });
    }
    // Release an existing claim only if its pass is writing an output at or before this segment. A claim without an
    // output may be another node's pin, and two pins would keep releasing each other. A pass works from the oldest
    // segment to the newest, so one that is past this segment will not replace it and may finish.
    compaction.output().filter(|output| output.number <= number).map(|_| CompactionStep::Release)
}

/// The job that releases the claims of this incarnation's failed passes and dropped pins. That includes a claim whose
/// proposal has timed out and was applied later. The Raft leader releases those of failed and restarted nodes.
pub struct ClaimReleaseJob {
    log: Arc<Log>,
    claimed: PartitionIndex,
}

impl ClaimReleaseJob {
    pub fn new(log: Arc<Log>) -> Self {
        ClaimReleaseJob { log, claimed: PartitionIndex::default() }
    }
}

impl Job for ClaimReleaseJob {
    fn pace(&self) -> Pace {
        Pace::every(RELEASE_INTERVAL, 1)
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        let ClaimReleaseJob { log, claimed } = self;
        Box::pin(async move {
            let me = incarnation(log);
            let is_mine = |info: &PartitionInfo| info.compaction.claim.as_ref().is_some_and(|claim| claim.holder == me);
            log.context.metadata.view(|state| {
                for info in claimed.filter(state, is_mine) {
                    let input = (Arc::clone(log), info.id, info.compaction.steps);
                    log.context.jobs.submit(JobKind::ClaimRelease, Subject::Partition(info.id), input, release);
                }
            });
            Ok(jobs::Outcome::Done)
        })
    }
}

/// Releases an unused claim. The metadata ignores that if the partition has had more than `steps` steps.
async fn release((log, partition_id, steps): (Arc<Log>, PartitionId, u64)) -> JobResult {
    if log.partitions.by_id(partition_id).is_some_and(|partition| !partition.is_claim_in_use()) {
        log.context.metadata.propose(Command::Compact { partition_id, steps, step: CompactionStep::Release }).await?;
    }
    Ok(jobs::Outcome::Done)
}

/// Proposes `step`, on the condition that the partition has had exactly `steps` steps so far. Fails if another step was
/// applied first.
pub(crate) async fn propose(
    log: &Log,
    partition_id: PartitionId,
    steps: u64,
    step: CompactionStep,
) -> Result<(), BrokerError> {
    match log.context.metadata.propose(Command::Compact { partition_id, steps, step }).await? {
        Outcome::Applied(_) => Ok(()),
        _ => Err(interrupted()),
    }
}

#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) fn incarnation(log: &Log) -> Incarnation {
    Incarnation { node_id: log.context.config.node_id, incarnation_id: log.context.metadata.incarnation_id() }
}

pub(crate) fn interrupted() -> BrokerError {
    BrokerError::not_ready("the partition's claim, settings or segments changed during the pass")
}
