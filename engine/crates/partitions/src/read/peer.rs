//! Reads the records and summaries of sealed segments from other nodes.

use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use walrus_common::collections::SortCold;
use walrus_common::records::RecordFormat;
use walrus_common::types::{NodeId, SegmentUid};
use walrus_context::budget::turns;
use walrus_context::budget::turns::Queue;
use walrus_context::error::BrokerError;
use walrus_metadata::state::State;
use walrus_store::Summary;

use super::local::SourceError;
use super::{ReadRequest, Reader, Records, bucket, relay};
use crate::Log;
use crate::fetched_bytes::{Distance, Hop};
use crate::partition::Partition;
use crate::rpc::call;
use crate::rpc::messages::{Limits, ReplicaRequest, ReplicaResponse};

/// Timeout for the first attempt to read from a remote replica. After it, the other replicas are tried first.
const FIRST_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// A Kafka consumer's read gets that timeout once for each MiB, up to this many times. On a busy link, a large read would
/// otherwise be abandoned and sent again by another replica, which makes the links busier still.
const FIRST_READ_FACTOR_MAX: usize = 4;

/// Reads the sealed segment `number` from another node. If compaction has replaced the segment since, reads the new
/// file. The other node must have applied the same swaps as this one, so the records match this node's chain.
pub(super) fn read<'a>(
    log: &'a Arc<Log>,
    partition: &'a Partition,
    number: u64,
    request: ReadRequest,
    rejection: BrokerError,
) -> BoxFuture<'a, Result<Records, SourceError>> {
    Box::pin(async move {
        let locate = || {
            let (uid, swaps) = {
                let chain = partition.chain();
                // A merged segment has the number of its first input.
                let index = chain.segments.partition_point(|entry| entry.number <= number).saturating_sub(1);
                (chain.segments[index].uid(partition.id), chain.swaps)
            };
            (uid, swaps, replicas_of(log, uid))
        };
        let mut tried = locate();
        if let Some(records) = relay::take(log, partition.id, tried.1, &request).await {
            return Ok(records);
        }
        let mut read = read_sealed(log, partition, tried.1, &tried.2, request).await?;
        // The replica may just have moved to another node, or compaction may have replaced a file.
        while read.is_none() && log.context.lease.is_valid() && log.catch_up().await.is_ok() {
            if std::mem::replace(&mut tried, locate()) == tried {
                break;
            }
            read = read_sealed(log, partition, tried.1, &tried.2, request).await?;
        }
        read.ok_or(SourceError::Rejected(rejection))
    })
}

/// Returns the nodes in a segment's replica set.
pub(super) fn replicas_of(log: &Log, uid: SegmentUid) -> Vec<NodeId> {
    let nodes = |state: &State| Some(state.segment(uid)?.replicas.iter().map(|replica| replica.node_id).collect());
    log.context.metadata.view(nodes).unwrap_or_default()
}

/// Reads a sealed segment from any of `replicas` whose chain has had as many `swaps`. Returns `None` if none returns
/// records.
pub(super) async fn read_sealed(
    log: &Arc<Log>,
    partition: &Partition,
    swaps: u64,
    replicas: &[NodeId],
    request: ReadRequest,
) -> Result<Option<Records>, SourceError> {
    let _turn = turns::take(Queue::RemoteReads).await;
    let _slot = log.reads.remote.acquire().await;

    let index = *log.context.metadata.applied().borrow();
    let ReadRequest { offset, max_records, max_bytes, reply_bytes_max, format, .. } = request;
    // The other node does not skip lost records.
    let offset = partition.skip_gap(offset).unwrap_or(offset);
    let limits = Limits { offset, max_records, max_bytes, reply_bytes_max, format };
    let fetch = ReplicaRequest::Records { partition_id: partition.id, limits, index, swaps };

    let mut to_ask = replicas.to_vec();
    // This node comes last. It can help only if the replica has just moved here.
    to_ask.sort_cold_by_key(|node_id| {
        let is_distant = log.distance_to_node(*node_id) != Distance::SameRack;
        (*node_id == log.context.config.node_id, log.is_unresponsive(*node_id), is_distant)
    });

    // The second pass retries the slow nodes without the short timeout.
    let factor = if request.reader.is_kafka_consumer() { (max_bytes >> 20).clamp(1, FIRST_READ_FACTOR_MAX) } else { 1 };
    for timeout in [FIRST_READ_TIMEOUT * factor as u32, Duration::MAX] {
        for node_id in std::mem::take(&mut to_ask) {
            let nothing = Bytes::new();
            let asked = tokio::time::timeout(timeout, call(log, node_id, fetch.clone(), &nothing));
            // A Kafka consumer's other partitions wait for this read, so it spends no time on an unreachable node.
            // Other readers give it one short attempt, because it may only have lost touch with the Raft leader.
            let outcome = if request.reader.is_kafka_consumer() || timeout == Duration::MAX {
                log.unless_unreachable(node_id, asked).await
            } else {
                Some(asked.await)
            };
            let Some(outcome) = outcome else { continue };

            match outcome {
                Ok(Ok((ReplicaResponse::Records { next_offset, count }, records))) if count > 0 => {
                    if request.reader != Reader::Internal {
                        log.fetched_bytes.add(Hop::Replica, log.distance_to_node(node_id), records.len());
                    }
                    return Ok(Some(Records { next_offset, count, chunks: vec![records.into()] }));
                }
                // The read is empty, but has advanced past offsets whose records compaction has removed. The reader
                // continues after them.
                Ok(Ok((ReplicaResponse::Records { next_offset, .. }, _)))
                    if request.format == RecordFormat::Plain && next_offset > request.offset =>
                {
                    return Ok(Some(Records::none(next_offset)));
                }
                Ok(Ok((ReplicaResponse::TooLarge { bytes }, _))) => return Err(SourceError::TooLarge { bytes }),
                Ok(Ok((ReplicaResponse::Transactional, _))) => return Err(SourceError::Transactional),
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

/// Returns a summary of a segment's first `count` records from any replica, or from the bucket if it is evicted.
/// If none that responds has one, the result describes fewer records or none, and the caller must read the rest.
pub fn summary_anywhere<'a>(
    log: &'a Arc<Log>,
    partition: &'a Partition,
    uid: SegmentUid,
    count: u64,
    needs: Needs,
) -> BoxFuture<'a, Summary> {
    Box::pin(async move {
        let usable = |mut summary: Summary| {
            summary.cut(count);
            if needs == Needs::Producers && summary.producer_batches().is_none() { Summary::default() } else { summary }
        };

        let mut best = usable(partition.summary(uid).await);
        let index = *log.context.metadata.applied().borrow();
        let mut has_source = partition.segment(uid).is_some();

        // The first pass asks only responsive nodes, with a short timeout. The second waits for slow nodes, but only if no
        // replica has been found. Otherwise the caller can read the records from that replica instead of waiting for a
        // summary.
        for may_wait in [false, true] {
            for node_id in replicas_of(log, uid).into_iter().filter(|node_id| *node_id != log.context.config.node_id) {
                if best.end() == count || if may_wait { has_source } else { log.is_unresponsive(node_id) } {
                    continue;
                }

                let nothing = Bytes::new();
                let timeout = if may_wait { Duration::MAX } else { FIRST_READ_TIMEOUT };
                let asked = call(log, node_id, ReplicaRequest::Summary { uid, index }, &nothing);
                let Some(outcome) = log.unless_unreachable(node_id, tokio::time::timeout(timeout, asked)).await else {
                    continue;
                };
                match outcome {
                    Ok(Ok((ReplicaResponse::Summary, encoded))) => {
                        has_source = true;
                        best = Summary::decode(&encoded)
                            .map(usable)
                            .filter(|found| found.end() > best.end())
                            .unwrap_or(best);
                    }
                    Ok(_) => {}
                    Err(_) => log.liveness.record(node_id, false),
                }
            }
        }

        if best.end() < count
            && let Some(summary) = bucket::summary(log, partition, uid).await
        {
            return usable(summary);
        }
        best
    })
}
