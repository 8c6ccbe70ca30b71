//! Faults that the simulation aims at the messages of transactions. A rollover resets what a leader knows about recent
//! transactions, so a late message is most dangerous just after one. Random faults rarely have that timing.

use std::sync::Arc;
use std::time::Duration;

use walrus_common::sim::random;
use walrus_common::types::PartitionId;

use super::{MarkerRequest, Producer, Verified, VerifyError, make_transactional, markers, prepare};
use crate::Log;

/// One in this many markers may arrive a second time, at most this much later.
const REPEATED_ONE_IN: u64 = 3;
const REPEAT_DELAY_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Sometimes rolls a partition over between a verification and its use, and often if a marker has overtaken it.
pub(super) async fn roll_over_after_verification(
    log: &Arc<Log>,
    producer: Producer,
    results: &[(PartitionId, Result<Verified, VerifyError>)],
) {
    for (id, result) in results {
        let (Some(partition), Ok(verified)) = (log.partitions.by_id(*id), result) else { continue };
        let is_overtaken = partition.transactions().writes().has_ended(producer.id, verified.number);
        if random::next().is_multiple_of(if is_overtaken { 2 } else { 32 }) {
            roll_over(log, *id).await;
        }
    }
}

/// Sometimes delivers a marker again. The copy stands for an earlier attempt that was held up.
pub(super) fn repeat_markers(log: &Arc<Log>, requests: &[MarkerRequest]) {
    for request in requests.iter().filter(|_| random::next().is_multiple_of(REPEATED_ONE_IN)) {
        tokio::spawn(tokio::time::timeout(REPEAT_DELAY_MAX, repeat_marker(Arc::clone(log), *request)));
    }
}

/// Waits for the producer's next transaction in the partition, then rolls the partition over and writes the marker.
async fn repeat_marker(log: Arc<Log>, request: MarkerRequest) {
    let id = request.segment.uid.partition_id;
    let marker = request.marker;
    let is_open = || {
        let Some(partition) = log.partitions.by_id(id) else { return false };
        partition.used_transactions().is_some_and(|state| state.writes().open_epoch(marker.producer.id).is_some())
    };
    for awaited in [false, true] {
        while is_open() != awaited {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    roll_over(&log, id).await;
    markers::write_here(&log, vec![request]).await;
}

/// Opens the next segment on this node, if it leads the partition.
async fn roll_over(log: &Arc<Log>, id: PartitionId) {
    let Some(partition) = log.partitions.by_id(id).filter(|it| it.is_transactional() && it.is_led_here()) else {
        return;
    };
    // Ignore errors. The caller continues in any case, and its own append runs into any lasting problem.
    let _ = make_transactional(log, &[&partition]).await;
    let _ = prepare(log, &[partition]).await;
}
