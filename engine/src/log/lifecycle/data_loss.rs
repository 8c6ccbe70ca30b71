//! Detects and records data loss in sealed segments.
//!
//! With page-cache durability, a segment can be sealed before its records reach any disk. If all its replicas then lose
//! power, their files are shorter than the metadata says. Once every replica has responded or been declared dead, and
//! none is complete, the missing records cannot come back. The loss is recorded in the metadata, and readers skip the
//! gap. If the segment is offloaded, `log/tiering/offload` first tries to evict it instead.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use walrus_metadata::MetadataError;
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{Command, Outcome, Phase, SegmentInfo};

use crate::log::Log;
use crate::log::partition::Partition;
use crate::log::rpc::messages::{ReplicaRequest, ReplicaResponse};
use crate::log::rpc::{call, declared_dead};
use crate::log::tiering::cache::LostSegment;

/// Records a loss if no replica of a sealed segment is complete. Returns false if one is complete, and an error if a
/// replica that is not declared dead fails to respond, or if the bucket may have the records.
pub async fn record(log: &Arc<Log>, partition: &Partition, info: &SegmentInfo) -> io::Result<bool> {
    let Phase::Sealed { count, .. } = info.phase else { return Ok(false) };
    let uid = info.uid(partition.id);
    let mut left = 0;
    for replica in &info.replicas {
        let ask = ReplicaRequest::Held {
            spec: segment_spec(partition.id, &partition.config(), info).into(),
            disk_id: replica.disk_id.clone(),
            count,
        };
        match call(log, replica.node_id, ask, &Bytes::new()).await {
            Ok((ReplicaResponse::Held(held), _)) => left = held.max(left),
            Ok((ReplicaResponse::Failed { reason }, _)) => return Err(io::Error::other(reason)),
            Err(_) if declared_dead(log).contains(&replica.node_id) => {}
            Err(error) => return Err(error),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
    if left >= count {
        return Ok(false);
    }
    if let Some(storage) = log.remote_storage() {
        // Otherwise this node could miss the manifest that lists the segment.
        log.context.metadata.catch_up().await.map_err(io::Error::other)?;
        if log.context.metadata.view(|state| state.is_evictable(uid)) {
            storage.report_lost(uid, LostSegment { info: info.clone(), left });
            return Err(io::Error::other("no replica is complete; the segment will be evicted if the bucket has it"));
        }
    }
    commit(log, partition, info, left).await.map_err(io::Error::other)?;
    Ok(true)
}

/// Records that only the first `left` records of a sealed segment remain.
pub async fn commit(log: &Log, partition: &Partition, info: &SegmentInfo, left: u64) -> Result<(), MetadataError> {
    let Phase::Sealed { count, .. } = info.phase else { unreachable!("only sealed segments are inspected") };
    let uid = info.uid(partition.id);
    let (from, next) = (info.base_offset + left, info.base_offset + count);
    let command = Command::RecordLoss { uid, replicas: info.replicas.clone(), count, left };
    let outcome = log.context.metadata.propose(command).await;
    // Stale: the replicas were deleted, moved or compacted since the repair was planned.
    if !matches!(outcome, Ok(Outcome::Stale)) {
        tracing::error!(
            partition = %partition.name, segment = %uid, %from, %next,
            "acknowledged records are lost: no replica holds them"
        );
    }
    outcome?;
    log.wait_reconciled().await;
    Ok(())
}
