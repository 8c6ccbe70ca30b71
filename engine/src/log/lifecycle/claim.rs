//! The claim of a partition, which a compaction pass and the copy of a segment compete for.
//!
//! A [`Pin`] keeps compaction from replacing a file while this node copies it. If passes were more frequent than
//! copies, every copy would otherwise be abandoned before its end.
//!
//! A pin takes the partition's claim and writes no output. Several nodes may copy from one partition at once. One of
//! them then holds the claim, and the others take it when it is released.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use walrus_common::types::PartitionId;
use walrus_metadata::state::{
    Command, CompactionState, CompactionStep, Incarnation, Outcome, PartitionIndex, PartitionInfo,
};

use crate::error::BrokerError;
use crate::log::Log;
use crate::log::partition::{ClaimUse, Partition};

/// Interval between checks for the claims that failed passes and dropped pins have left.
const RELEASE_INTERVAL: Duration = Duration::from_millis(if cfg!(feature = "sim") { 100 } else { 1_000 });

/// Protects one sealed segment until it is dropped. It takes effect in the background, and safety never depends on it.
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
        // A node whose disk has stalled loses its lease, and then its claims. If it took them back, its copy would
        // stop compaction for as long as the stall lasts.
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
    // A claim without an output may be another node's pin, and the two would keep ending each other's. A pass works
    // from the oldest segment to the newest, so one that is beyond the segment may finish.
    compaction.output().filter(|output| output.number <= number).map(|_| CompactionStep::Release)
}

/// Releases the claims of this incarnation's failed passes and dropped pins, until the broker stops. That includes a
/// claim whose proposal has timed out and was applied later. The Raft leader releases those of failed and restarted
/// nodes.
pub async fn run(log: Arc<Log>) {
    let releasing = async {
        let mut claimed = PartitionIndex::default();
        loop {
            tokio::time::sleep(RELEASE_INTERVAL).await;
            let me = incarnation(&log);
            let is_mine = |info: &PartitionInfo| info.compaction.claim.as_ref().is_some_and(|claim| claim.holder == me);
            let claims: Vec<(PartitionId, u64)> = log
                .context
                .metadata
                .view(|state| claimed.filter(state, is_mine).map(|info| (info.id, info.compaction.steps)).collect());
            for (id, steps) in claims {
                if log.partitions.by_id(id).is_some_and(|partition| !partition.is_claim_in_use()) {
                    // The next round retries.
                    let _ = propose(&log, id, steps, CompactionStep::Release).await;
                }
            }
        }
    };
    tokio::select! {
        () = releasing => {}
        () = log.context.shutdown.stopping() => {}
    }
}

/// Proposes the step that follows the first `steps`. Fails if another step has come first.
pub async fn propose(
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

pub fn incarnation(log: &Log) -> Incarnation {
    Incarnation { node_id: log.context.config.node_id, incarnation_id: log.context.metadata.incarnation_id() }
}

pub fn interrupted() -> BrokerError {
    BrokerError::not_ready("the partition's claim, settings or segments changed during the pass")
}
