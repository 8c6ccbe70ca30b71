//! Writes the markers that end transactions. The coordinator repeats each one until it is committed.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;
use walrus_common::records::kafka::{Decision, Producer};
use walrus_common::types::{NodeId, PartitionId, SegmentUid};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{PartitionInfo, Phase, SegmentAt};

use super::{MarkerRequest, TransactionBlocked, TransactionNumber, prepare};
use crate::Log;
use crate::append::Blocked;
use crate::partition::{AppendState, Chain, Partition};
use crate::rpc::transactions::{Request, Response};

/// Maximum number of markers per request.
pub const MARKERS_MAX: usize = 1000;
/// How long the leader tries to commit a marker before it leaves the retry to the coordinator.
pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Where the next attempt to write a partition's marker must go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MarkerTarget {
    /// The leader and its open segment.
    Leader(NodeId, SegmentAt),
    /// The partition is being recovered, or this node has not learned of it yet.
    NoLeader,
    /// The partition needs no marker.
    Deleted,
}

/// Returns the leader and the segment to which a partition's marker must go.
///
/// Call this *before* checking that the marker is still due. If it is still due afterwards, the producer's next
/// transaction had not begun when the segment was chosen, so that transaction writes only to this segment or later
/// ones. In the other order, the marker could go to a segment after the next transaction's first batch, and end that
/// transaction.
pub fn marker_target(log: &Log, partition_id: PartitionId) -> MarkerTarget {
    log.context.metadata.view(|state| match state.partition_by_id(partition_id).map(PartitionInfo::last) {
        Some(last) if last.phase == Phase::Open => {
            let uid = SegmentUid { partition_id, number: last.number };
            MarkerTarget::Leader(last.leader, SegmentAt { uid, epoch: last.epoch })
        }
        None if state.has_assigned(partition_id) => MarkerTarget::Deleted,
        _ => MarkerTarget::NoLeader,
    })
}

/// Sends at most [`MARKERS_MAX`] markers to a node, which may be this one. Returns for each whether it is committed.
/// The others may or may not have been written. To retry one, the caller must first call [`marker_target`] again.
pub async fn write_markers(log: &Arc<Log>, node_id: NodeId, requests: Vec<MarkerRequest>) -> Vec<bool> {
    let count = requests.len();
    assert!(count <= MARKERS_MAX, "the caller splits its markers");
    if node_id == log.context.config.node_id {
        return write_here(log, requests).await;
    }
    match log.context.services.call(node_id, &Request::Markers(requests)).await {
        Ok(Response::Markers(committed)) if committed.len() == count => committed,
        response => {
            let error = response.err().unwrap_or_else(|| io::ErrorKind::InvalidData.into());
            tracing::debug!(node = %node_id, %error, "failed to send transaction markers");
            vec![false; count]
        }
    }
}

/// Writes markers concurrently, so that they share fsyncs and none waits for another partition.
pub(super) async fn write_here(log: &Arc<Log>, requests: Vec<MarkerRequest>) -> Vec<bool> {
    let deadline = Instant::now() + log.context.scaled(WRITE_TIMEOUT);
    let write = |request| async move { tokio::time::timeout_at(deadline, write_one(log, request)).await == Ok(true) };
    join_all(requests.into_iter().map(write)).await
}

async fn write_one(log: &Arc<Log>, request: MarkerRequest) -> bool {
    let MarkerRequest { segment, marker } = request;
    let Some(partition) = log.partitions.by_id(segment.uid.partition_id) else { return false };
    // The coordinator may have learned of the segment before this node has opened it.
    let is_known = |chain: &Chain| {
        let is_opening = chain.last().number == segment.uid.number && matches!(chain.writing, AppendState::RollingOver);
        (chain.last().number >= segment.uid.number && !is_opening).then_some(())
    };
    partition.wait_for(is_known).await;
    if let Some(offsets) = log.transactions.offset_markers().filter(|offsets| offsets.owns(&partition)) {
        return offsets.write(partition, request).await;
    }
    let written = write(log, &partition, segment, marker.producer, Some(marker.number), marker.decision).await;
    written
        .inspect_err(|error| tracing::debug!(partition = %partition.name, %error, "failed to write a marker"))
        .is_ok()
}

/// Aborts a producer's open transaction in a partition that this node leads, without asking the coordinator. This is
/// for a transaction that its coordinator has lost. Fails unless a transaction with exactly this epoch is open.
pub async fn abort_orphan(log: &Arc<Log>, partition: &Arc<Partition>, producer: Producer) -> Result<(), BrokerError> {
    if !partition.is_transactional() && log.knows_high_watermark(partition) {
        let text = format!("producer {} has no open transaction in the partition", producer.id);
        return Err(BrokerError::new(ErrorKind::InvalidTransactionState, text));
    }
    let written = write(log, partition, partition.last_at(), producer, None, Decision::Abort);
    let written = tokio::time::timeout(log.context.request_timeout(), written).await;
    written.unwrap_or_else(|_| Err(BrokerError::append_outcome_unknown()))?;
    tracing::warn!(partition = %partition.name, producer = producer.id, "an operator aborted an open transaction");
    Ok(())
}

/// Appends a marker to the segment `at`, and waits until it is committed.
async fn write(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    at: SegmentAt,
    producer: Producer,
    number: Option<TransactionNumber>,
    decision: Decision,
) -> Result<(), BrokerError> {
    loop {
        match log.append_marker(partition, at, producer, number, decision) {
            Ok(accepted) => {
                // The marker must be written even if the caller stops waiting.
                accepted.segment.start_writing();
                return accepted.outcome(log, partition).await.rejection.map_or(Ok(()), Err);
            }
            Err(TransactionBlocked::Unprepared) => prepare(log, std::slice::from_ref(partition)).await?,
            Err(TransactionBlocked::Append(Blocked::BackPressure(lacking))) => log.wait_for_capacity(lacking).await,
            Err(TransactionBlocked::Append(Blocked::Rejected(rejection))) => return Err(rejection),
            Err(_) => return Err(BrokerError::no_leader_for_append()),
        }
    }
}
