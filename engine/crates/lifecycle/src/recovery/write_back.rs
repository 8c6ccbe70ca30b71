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

use super::Recovery;
use super::seal::{bytes_of, closing, holders};

/// Number of bytes per request.
const TRANSFER_BYTES: usize = 1 << 20;

/// Why a transfer has failed.
#[derive(Debug, thiserror::Error)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) enum TransferError {
    #[error("node {0} did not respond: {1}")]
    NoResponse(NodeId, std::io::Error),
    #[error("{0}")]
    Failed(String),
}

/// Brings a write quorum up to `end` and returns the seal. Prefers the segment's own replicas and falls back to other
/// nodes. Returns `None` if too many transfers failed.
pub(super) async fn restore_quorum(
    log: &Arc<Log>,
    recovery: &Recovery,
    answers: &[Option<FenceResult>],
    end: End,
) -> Option<Closing> {
    let attempt = |source, target, from| async move {
        transfer(log, recovery, source, target, from, end.count).await.inspect_err(|error| {
            tracing::warn!(
                partition = %log.partitions().name_of(recovery.spec.uid), segment = %recovery.spec.uid,
                %source, %target, %error,
                "failed to write records back"
            );
        })
    };

    let holders = holders(recovery, answers, end);
    let targets = targets(log, recovery, answers, end);
    let holders = add_holders(holders, targets, recovery.write_quorum, attempt).await?;
    Some(closing(recovery, end, bytes_of(answers, end), holders))
}

/// Calls `transfer(source, target, from)` until there are `write_quorum` holders, and returns them.
///
/// A node that does not respond is not tried again. Otherwise a half-broken leader would cost one timeout per node of
/// the cluster before the recovery could [go on without it](super::sources). A source that responds with an error stays
/// in use, because the next target may not need its corrupt records.
async fn add_holders<F: Future<Output = Result<Replica, TransferError>>>(
    mut holders: Vec<Replica>,
    targets: Vec<(NodeId, u64)>,
    write_quorum: usize,
    mut transfer: impl FnMut(NodeId, NodeId, u64) -> F,
) -> Option<Vec<Replica>> {
    let mut unresponsive = Vec::new();
    for (target, from) in targets {
        if holders.len() >= write_quorum {
            break;
        }
        for Replica { node_id: source, .. } in holders.clone() {
            if unresponsive.contains(&source) || unresponsive.contains(&target) {
                continue;
            }
            match transfer(source, target, from).await {
                Ok(replica) => {
                    holders.push(replica);
                    break;
                }
                Err(TransferError::NoResponse(node_id, _)) => unresponsive.push(node_id),
                Err(TransferError::Failed(_)) => {}
            }
        }
    }
    (holders.len() >= write_quorum).then_some(holders)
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
) -> Result<Replica, TransferError> {
    let spec = recovery.spec.into();
    let failed = |what: &str| TransferError::Failed(what.to_owned());
    let ask = |node_id, request, batches: Bytes| async move {
        call(log, node_id, request, &batches).await.map_err(|error| TransferError::NoResponse(node_id, error))
    };

    loop {
        let read = ReplicaRequest::Read { spec, from, max_bytes: TRANSFER_BYTES };
        let (ReplicaResponse::Batches { end_index, .. }, batches) = ask(source, read, Bytes::new()).await? else {
            return Err(failed("failed to read from the source replica"));
        };
        if end_index <= from {
            return Err(failed("the source replica has lost records since it was fenced"));
        }

        let (reply, _) = ask(target, ReplicaRequest::WriteBatches { spec }, batches).await?;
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Adds one of the nodes 3 to 5 to `holders`. Returns whether that worked, and each (source, target) that was tried.
    fn add_one(holders: &[u64], fault: impl Fn(u64, u64) -> Option<TransferError>) -> (bool, Vec<(u64, u64)>) {
        let replica = |id: &u64| Replica { node_id: NodeId(*id), disk_id: String::new() };
        let mut tried = Vec::new();
        let transfer = |NodeId(source), NodeId(target), _| {
            tried.push((source, target));
            std::future::ready(fault(source, target).map_or(Ok(replica(&target)), Err))
        };
        let targets = (3..=5).map(|id| (NodeId(id), 0)).collect();
        let added = add_holders(holders.iter().map(replica).collect(), targets, holders.len() + 1, transfer);
        (added.now_or_never().expect("nothing waits").is_some(), tried)
    }

    #[test]
    fn a_node_that_does_not_respond_costs_one_timeout() {
        let silent = |id| {
            let timeout = move || TransferError::NoResponse(NodeId(id), std::io::ErrorKind::TimedOut.into());
            move |source, target| [source, target].contains(&id).then(timeout)
        };
        assert_eq!(add_one(&[1], silent(1)), (false, vec![(1, 3)]));
        assert_eq!(add_one(&[1, 2], silent(1)), (true, vec![(1, 3), (2, 3)]));
        assert_eq!(add_one(&[1, 2], silent(3)), (true, vec![(1, 3), (1, 4)]));
    }

    #[test]
    fn a_source_that_responds_with_an_error_is_tried_for_the_next_target() {
        let corrupt = |_, target| (target == 3).then(|| TransferError::Failed("corrupt".to_owned()));
        assert_eq!(add_one(&[1], corrupt), (true, vec![(1, 3), (1, 4)]));
    }
}
