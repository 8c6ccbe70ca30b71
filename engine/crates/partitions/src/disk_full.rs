//! Rejects appends while the local disk is full or unwritable, and resumes them when it recovers.
//!
//! A failed write causes one rollover. The new segment accepts nothing until a probe write succeeds, so rejected
//! appends never change the metadata. Meanwhile, the Raft leader reassigns the partitions if other nodes can store
//! them. The coordinators' partitions go on until they have used up their part of the reserve.

use std::sync::Arc;
use std::time::Duration;

use walrus_common::platform::exec;
use walrus_common::types::PartitionId;
use walrus_store::Segment;

use crate::Log;
use crate::partition::{AppendState, Chain};

/// Interval between checks of whether a probe write is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Probes a blocked disk periodically until the broker stops.
pub async fn run(log: Arc<Log>) {
    let stopping = log.context.shutdown.stopping();
    tokio::pin!(stopping);
    let mut reported = None;
    loop {
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            () = &mut stopping => return,
        }
        try_again(&log).await;

        let cause = log.store.health().write_error().map(|error| error.to_string());
        if let Some(error) = &cause
            && cause != reported
        {
            tracing::error!(error, "the disk rejects writes");
            update_appends(&log);
        }
        reported = cause;
    }
}

/// Probes the disk if it is blocked and a probe is due, and resumes appends if the probe succeeds.
pub(crate) async fn try_again(log: &Arc<Log>) {
    if log.store.health().write_error().is_none() {
        return;
    }
    let store = log.store.clone();
    // A panic has already been logged, and the next check retries.
    if exec::spawn_blocking(move || store.try_again()).await.unwrap_or(false) {
        if log.store.health().write_error().is_none() {
            tracing::info!("the disk accepts writes again");
        }
        update_appends(log);
    }
}

/// Makes the partition reject appends if the disk is blocked. Call this in the same chain update that opens or closes a
/// segment.
pub fn reject_if_disk_blocked(log: &Log, id: PartitionId, chain: &mut Chain) {
    let rejection = log.store.health().write_error_of(id);
    chain.waits_for_disk = rejection.is_some();
    if let Some(error) = rejection {
        chain.writing = AppendState::Rejecting(error.into());
    }
}

/// Resumes the appends that wait for the disk, or has them rejected with the current cause.
fn update_appends(log: &Log) {
    for partition in log.partitions.all() {
        if !partition.chain().waits_for_disk {
            continue;
        }
        partition.change(|chain| {
            if std::mem::take(&mut chain.waits_for_disk) && matches!(chain.writing, AppendState::Rejecting(_)) {
                // A failed segment stays closed, and its rollover is already in progress.
                let is_open = chain.last().segment.as_ref().is_some_and(Segment::is_open);
                chain.writing = if is_open { AppendState::Open } else { AppendState::RollingOver };
                reject_if_disk_blocked(log, partition.id, chain);
            }
        });
    }
}
