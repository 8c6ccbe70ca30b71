//! Copying forward: a segment is closed only once a write quorum holds all of it.

use std::sync::Arc;

use bytes::Bytes;
use walrus_metadata::state::{Closing, Replica};

use super::{Recovery, bytes_of, closing, holders};
use crate::log::Log;
use crate::log::replication::quorum::{Answer, End};
use crate::log::rpc::call;
use crate::log::rpc::messages::{ReplicaRequest, ReplicaResponse};

/// Bytes copied at once.
const COPY_BYTES: usize = 1 << 20;

/// Makes a write quorum hold everything below the end: copies of the set first, then nodes that
/// stand in for those that are lost. `None`: a source or too many targets failed.
pub(super) async fn copy_forward(
    log: &Arc<Log>,
    recovery: &Recovery,
    answers: &[Option<Answer>],
    end: End,
) -> Option<Closing> {
    let mut holders = holders(recovery, answers, end);
    for (target, from) in targets(log, recovery, answers, end) {
        if holders.len() >= recovery.write_quorum {
            break;
        }
        // One source may be damaged where another is sound.
        for source in holders.clone() {
            match copy_to(log, recovery, source.node_id, target, from, end.count).await {
                Ok(replica) => {
                    holders.push(replica);
                    break;
                }
                Err(error) => tracing::warn!(segment = %recovery.spec.uid, node = target, %error, "a copy failed"),
            }
        }
    }
    let enough = holders.len() >= recovery.write_quorum;
    enough.then(|| closing(recovery, end, bytes_of(answers, end), holders))
}

/// Nodes to copy to, with the index from which on they lack records.
fn targets(log: &Log, recovery: &Recovery, answers: &[Option<Answer>], end: End) -> Vec<(u64, u64)> {
    let of_set = recovery.replicas.iter().zip(answers).filter_map(|(replica, answer)| match answer {
        Some(Answer::Holds(standing)) if standing.length < end.count => Some((replica.node_id, standing.length)),
        Some(Answer::Unknown) => Some((replica.node_id, 0)),
        _ => None,
    });
    let in_set = |node_id: &u64| recovery.replicas.iter().any(|replica| replica.node_id == *node_id);
    let others = log.metadata.view(|state| {
        let mut others: Vec<u64> = state.nodes.keys().copied().filter(|node_id| !in_set(node_id)).collect();
        // One that is to leave may be gone, as far as its operator knows, before the metadata name its copy.
        others.sort_by_key(|node_id| state.leaving.contains(node_id));
        others
    });
    of_set.chain(others.into_iter().map(|node_id| (node_id, 0))).collect()
}

pub(super) async fn copy_to(
    log: &Arc<Log>,
    recovery: &Recovery,
    source: u64,
    target: u64,
    mut from: u64,
    count: u64,
) -> std::io::Result<Replica> {
    let spec = recovery.spec.into();
    let failed = |what: &str| std::io::Error::other(what.to_owned());
    loop {
        let read = ReplicaRequest::Read { spec, from, max_bytes: COPY_BYTES };
        let (ReplicaResponse::Batches { end_index, .. }, batches) = call(log, source, read, &Bytes::new()).await?
        else {
            return Err(failed("the source could not be read"));
        };
        if end_index <= from {
            return Err(failed("the source has lost what it offered"));
        }
        let (reply, _) = call(log, target, ReplicaRequest::WriteBatches { spec }, &batches).await?;
        match reply {
            ReplicaResponse::Stored { stored, disk_id, .. } if stored >= count => {
                return Ok(Replica { node_id: target, disk_id });
            }
            // It may have more already, of an attempt before this one, or less.
            ReplicaResponse::Stored { stored, .. } if stored != from => from = stored,
            ReplicaResponse::Failed { reason } => return Err(failed(&reason)),
            _ => return Err(failed("the target did not store what it was sent")),
        }
    }
}
