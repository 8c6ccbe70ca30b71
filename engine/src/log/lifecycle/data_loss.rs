//! Sealed segments of which every copy has lost records.
//!
//! In the page-cache tier a segment may be sealed before its records have reached any disk. If all machines that hold
//! it lose their power then, the metadata know its end, and the files are short. Once every disk of its set has
//! answered, or is lost as an operator says, and none holds the whole, waiting for the rest would be in vain: what is
//! missing becomes a gap that readers skip, and is reported to the record.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use walrus_common::types::SegmentUid;
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{Command, Outcome, Phase, SegmentInfo};

use crate::log::Log;
use crate::log::partition::Partition;
use crate::log::rpc::messages::{ReplicaRequest, ReplicaResponse};
use crate::log::rpc::{call, declared_dead};

/// Has the loss recorded if no copy of a sealed segment is whole. False: one is. An error: not every disk
/// has answered.
pub async fn record(log: &Arc<Log>, topic: &Partition, info: &SegmentInfo) -> io::Result<bool> {
    let Phase::Sealed { count, .. } = info.phase else { return Ok(false) };
    let uid = SegmentUid { partition_id: topic.id, number: info.number };
    let mut left = 0;
    for replica in &info.replicas {
        let ask = ReplicaRequest::Held {
            spec: segment_spec(topic.id, &topic.config(), info).into(),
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
    let (from, next) = (info.base_offset + left, info.base_offset + count);
    let command = Command::RecordLoss { uid, replicas: info.replicas.clone(), count, left };
    let outcome = log.metadata.propose(command).await;
    // Stale: the replicas were deleted or moved since the repair was planned.
    if !matches!(outcome, Ok(Outcome::Stale)) {
        tracing::error!(topic = %topic.name, segment = %uid, %from, %next, "acknowledged records are lost: no copy holds them");
    }
    outcome.map_err(io::Error::other)?;
    log.in_step().await;
    Ok(true)
}
