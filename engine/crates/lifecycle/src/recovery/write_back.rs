//! The write-back phase of recovery: transfers records until a write quorum holds the whole segment.

use std::sync::Arc;

use bytes::Bytes;
use walrus_common::collections::SortCold;
use walrus_common::types::NodeId;
use walrus_metadata::state::{Closing, Replica};
use walrus_partitions::Log;
use walrus_partitions::replication::quorum::{End, FenceResult};
use walrus_partitions::rpc::call;
use walrus_partitions::rpc::messages::{ReplicaRequest, ReplicaResponse};

use super::{Recovery, bytes_of, closing, holders};

/// Number of bytes per request.
const TRANSFER_BYTES: usize = 1 << 20;

/// Brings a write quorum up to `end` and returns the seal. Prefers the segment's own replicas and falls back to other
/// nodes. Returns `None` if too many transfers failed.
pub(super) async fn restore_quorum(
    log: &Arc<Log>,
    recovery: &Recovery,
    answers: &[Option<FenceResult>],
    end: End,
) -> Option<Closing> {
    let mut holders = holders(recovery, answers, end);
    for (target, from) in targets(log, recovery, answers, end) {
        if holders.len() >= recovery.write_quorum {
            break;
        }
        // Try each source, because one may be corrupt.
        for source in holders.clone() {
            match transfer(log, recovery, source.node_id, target, from, end.count).await {
                Ok(replica) => {
                    holders.push(replica);
                    break;
                }
                Err(error) => {
                    tracing::warn!(
                        partition = %log.partitions().name_of(recovery.spec.uid), segment = %recovery.spec.uid,
                        node = %target, %error,
                        "failed to write records back"
                    );
                }
            }
        }
    }
    let enough = holders.len() >= recovery.write_quorum;
    enough.then(|| closing(recovery, end, bytes_of(answers, end), holders))
}

/// Returns the candidate targets in order of preference, each with the first index that it lacks.
fn targets(log: &Log, recovery: &Recovery, answers: &[Option<FenceResult>], end: End) -> Vec<(NodeId, u64)> {
    let of_set = recovery.replicas.iter().zip(answers).filter_map(|(replica, answer)| match answer {
        Some(FenceResult::Holds(fenced)) if fenced.length < end.count => Some((replica.node_id, fenced.length)),
        Some(FenceResult::Unknown) => Some((replica.node_id, 0)),
        _ => None,
    });
    let in_set = |node_id: &NodeId| recovery.replicas.iter().any(|replica| replica.node_id == *node_id);
    let unreachable = log.context().metadata.unreachable_nodes();
    let others = log.context().metadata.view(|state| {
        let mut others: Vec<NodeId> = state.nodes.keys().copied().filter(|node_id| !in_set(node_id)).collect();
        // Try departing nodes after the others, and unreachable ones last. An operator may shut a departing node down
        // before the seal shows that it has a new replica, which would then be lost.
        others.sort_cold_by_key(|node_id| (unreachable.contains(node_id), state.leaving.contains(node_id)));
        others
    });
    of_set.chain(others.into_iter().map(|node_id| (node_id, 0))).collect()
}

#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) async fn transfer(
    log: &Arc<Log>,
    recovery: &Recovery,
    source: NodeId,
    target: NodeId,
    mut from: u64,
    count: u64,
) -> std::io::Result<Replica> {
    let spec = recovery.spec.into();
    let failed = |what: &str| std::io::Error::other(what.to_owned());
    loop {
        let read = ReplicaRequest::Read { spec, from, max_bytes: TRANSFER_BYTES };
        let (ReplicaResponse::Batches { end_index, .. }, batches) = call(log, source, read, &Bytes::new()).await?
        else {
            return Err(failed("failed to read from the source replica"));
        };
        if end_index <= from {
            return Err(failed("the source replica has lost records since it was fenced"));
        }
        let (reply, _) = call(log, target, ReplicaRequest::WriteBatches { spec }, &batches).await?;
        match reply {
            ReplicaResponse::Stored { stored, disk_id, .. } if stored >= count => {
                return Ok(Replica { node_id: target, disk_id });
            }
            // Continue from the target's position, which an earlier attempt may have changed.
            ReplicaResponse::Stored { stored, .. } if stored != from => from = stored,
            ReplicaResponse::Failed { reason } => return Err(failed(&reason)),
            _ => return Err(failed("the target replica did not store the records")),
        }
    }
}
