//! Keeps compaction from replacing a file while this node copies it. If passes were more frequent than copies, every
//! copy would otherwise be abandoned before its end.
//!
//! A pin takes the partition's claim and writes no output. Several nodes may copy from one partition at once. One of
//! them then holds the claim, and the others take it when it is released.

use std::sync::Arc;

use tokio::task::JoinHandle;
use walrus_metadata::state::{CompactionState, CompactionStep, Incarnation};

use super::{ClaimUse, RELEASE_INTERVAL, incarnation, propose};
use crate::log::Log;
use crate::log::partition::Partition;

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
    let mut applied = log.metadata.applied();
    loop {
        applied.mark_unchanged();
        let due = log.metadata.view(|state| {
            let compaction = &state.partition_by_id(partition.id)?.compaction;
            Some((compaction.steps, next_step(compaction, number, incarnation(&log))?))
        });
        // A node whose disk has stalled loses its lease, and then its claims. If it took them back, its copy would
        // stop compaction for as long as the stall lasts.
        if let Some((steps, step)) = due.filter(|_| log.lease.is_valid()) {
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
