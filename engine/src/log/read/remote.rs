//! Reads records and segment summaries from local or remote replicas.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use walrus_common::platform::exec;
use walrus_common::records::RecordFormat;
use walrus_common::types::{NodeId, Offset, SegmentUid};
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{Phase, State};
use walrus_store::{StoreError, Summary};

use super::local::{Limits, Read, ReadError, read};
use crate::error::{BrokerError, ErrorKind};
use crate::log::Log;
use crate::log::partition::Partition;
use crate::log::rpc::call;
use crate::log::rpc::messages::{ReplicaRequest, ReplicaResponse};

/// Timeout for the first attempt to read from a remote replica. After it, the other replicas are tried first.
const FIRST_READ_TIMEOUT: Duration = Duration::from_millis(500);

/// Like [`read`], but falls back to other nodes for sealed segments.
pub async fn read_anywhere(log: &Arc<Log>, partition: &Arc<Partition>, limits: Limits) -> Result<Read, ReadError> {
    match read(&log.read_budget, partition, limits).await {
        Err(ReadError::Elsewhere { number, sealed: true, rejection }) => {
            read_elsewhere(log, partition, number, limits, rejection).await
        }
        result => result,
    }
}

/// Returns the offset after the corrupt records at `offset`, if no other replica reaches that far. Returns `None` if a
/// retry may still succeed.
pub async fn offset_after_corruption(
    log: &Arc<Log>,
    partition: &Partition,
    error: &ReadError,
    offset: Offset,
) -> Option<Offset> {
    if !matches!(error, ReadError::Rejected(rejection) if rejection.kind == ErrorKind::Corrupt) {
        return None;
    }
    let (uid, segment, base_offset, offset) = {
        let chain = partition.chain();
        let (entry, offset) = chain.locate(offset)?;
        (entry.uid(partition.id), entry.segment.clone()?, entry.base_offset, offset)
    };
    let info = log.context.metadata.view(|state| state.segment(uid).cloned())?;
    let Phase::Sealed { count, .. } = info.phase else { return None };
    let index = offset - base_offset;
    for replica in info.replicas.iter().filter(|replica| replica.node_id != log.context.config.node_id) {
        let spec = segment_spec(partition.id, &partition.config(), &info).into();
        let ask = ReplicaRequest::Held { spec, disk_id: replica.disk_id.clone(), count };
        // An unreachable replica may have the record.
        let Ok((ReplicaResponse::Held(held), _)) = call(log, replica.node_id, ask, &Bytes::new()).await else {
            return None;
        };
        if held > index {
            return None;
        }
    }
    match exec::spawn_blocking(move || segment.read(index, 1, 1)).await {
        Ok(Err(StoreError::Corrupt { end_index, .. })) => Some((base_offset + end_index).max(offset + 1)),
        _ => Some(offset + 1),
    }
}

/// Reads a sealed segment from another node, or the file that has replaced it since. The records come from files of
/// this node's chain. If the local replica is corrupt, schedules its repair.
pub async fn read_elsewhere(
    log: &Arc<Log>,
    partition: &Partition,
    number: u64,
    limits: Limits,
    rejection: BrokerError,
) -> Result<Read, ReadError> {
    let locate = || {
        let (uid, swaps) = {
            let chain = partition.chain();
            // A merged segment has the number of its first input.
            let index = chain.segments.partition_point(|entry| entry.number <= number).saturating_sub(1);
            (chain.segments[index].uid(partition.id), chain.swaps)
        };
        (uid, swaps, replicas_of(log, uid))
    };
    let first = locate();
    let mut tried = first.clone();
    let mut read = read_sealed(log, partition, tried.1, &tried.2, limits).await?;
    // The replica may just have moved to another node, or compaction may have replaced a file.
    while read.is_none() && log.context.lease.is_valid() && log.catch_up().await.is_ok() {
        if std::mem::replace(&mut tried, locate()) == tried {
            break;
        }
        read = read_sealed(log, partition, tried.1, &tried.2, limits).await?;
    }
    let uid = first.0;
    // Repair finds missing records by itself, so only corruption is reported.
    if read.is_some()
        && matches!(rejection.kind, ErrorKind::Corrupt | ErrorKind::Internal)
        && uid.position() == number
        && let Some(entry) = partition.chain().entry(uid)
        && entry.segment.is_some()
    {
        let index = limits.offset.since(entry.base_offset);
        log.replicas.record_corruption(uid, index);
    }
    if read.is_none() {
        partition.record_failed_read(limits.offset);
    }
    read.ok_or(ReadError::Rejected(rejection))
}

/// Returns the nodes in a segment's replica set.
fn replicas_of(log: &Log, uid: SegmentUid) -> Vec<NodeId> {
    let nodes = |state: &State| Some(state.segment(uid)?.replicas.iter().map(|replica| replica.node_id).collect());
    log.context.metadata.view(nodes).unwrap_or_default()
}

/// Reads a sealed segment from any of `replicas` whose chain has had as many `swaps`. Returns `None` if none returns
/// records.
async fn read_sealed(
    log: &Arc<Log>,
    partition: &Partition,
    swaps: u64,
    replicas: &[NodeId],
    limits: Limits,
) -> Result<Option<Read>, ReadError> {
    // The semaphore is never closed.
    let _turn = log.fetches.acquire().await;
    let index = *log.context.metadata.applied().borrow();
    let fetch = ReplicaRequest::Records { partition_id: partition.id, limits, index, swaps };
    let mut to_ask = replicas.to_vec();
    // This node comes last. It can help only if the replica has just moved here.
    to_ask.sort_by_key(|node_id| (*node_id == log.context.config.node_id, log.liveness.failed_recently(*node_id)));
    // The second pass retries the slow nodes without the short timeout.
    for timeout in [FIRST_READ_TIMEOUT, Duration::MAX] {
        for node_id in std::mem::take(&mut to_ask) {
            let nothing = Bytes::new();
            let asked = call(log, node_id, fetch.clone(), &nothing);
            match tokio::time::timeout(timeout, asked).await {
                Ok(Ok((ReplicaResponse::Records { next_offset, count }, records))) if count > 0 => {
                    return Ok(Some(Read { next_offset, count, chunks: vec![records.into()] }));
                }
                // Compaction has removed the records in between.
                Ok(Ok((ReplicaResponse::Records { next_offset, .. }, _)))
                    if limits.format == RecordFormat::Plain && next_offset > limits.offset =>
                {
                    return Ok(Some(Read { next_offset, ..Read::default() }));
                }
                Ok(Ok((ReplicaResponse::TooLarge { bytes }, _))) => return Err(ReadError::TooLarge { bytes }),
                Ok(Ok((ReplicaResponse::Transactional, _))) => return Err(ReadError::Transactional),
                Ok(_) => {}
                // The node may be paused or merely slow.
                Err(_) => {
                    log.liveness.record(node_id, false);
                    to_ask.push(node_id);
                }
            }
        }
    }
    Ok(None)
}

/// The part of a summary that its reader needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    Times,
    Producers,
    Transactions,
}

/// Returns a summary of a segment's first `count` records from any replica. If no replica that responds has one, the
/// result describes fewer records or none, and the caller must read the rest.
pub async fn summary_anywhere(
    log: &Arc<Log>,
    partition: &Partition,
    uid: SegmentUid,
    count: u64,
    needs: Needs,
) -> Summary {
    let usable = |mut summary: Summary| {
        summary.cut(count);
        if needs == Needs::Producers && summary.producer_batches().is_none() { Summary::default() } else { summary }
    };
    let mut best = usable(partition.summary(uid).await);
    let index = *log.context.metadata.applied().borrow();
    let mut has_source = partition.segment(uid).is_some();
    // A slow node is worth waiting for only if the records would have to come from such a node too.
    for may_wait in [false, true] {
        for node_id in replicas_of(log, uid).into_iter().filter(|node_id| *node_id != log.context.config.node_id) {
            if best.end() == count || if may_wait { has_source } else { log.liveness.failed_recently(node_id) } {
                continue;
            }
            let (nothing, timeout) = (Bytes::new(), if may_wait { Duration::MAX } else { FIRST_READ_TIMEOUT });
            let asked = call(log, node_id, ReplicaRequest::Summary { uid, index }, &nothing);
            match tokio::time::timeout(timeout, asked).await {
                Ok(Ok((ReplicaResponse::Summary, encoded))) => {
                    has_source = true;
                    best =
                        Summary::decode(&encoded).map(usable).filter(|found| found.end() > best.end()).unwrap_or(best);
                }
                Ok(_) => {}
                Err(_) => log.liveness.record(node_id, false),
            }
        }
    }
    best
}
