//! Finds the range of offsets that a partition has, which only its leader knows.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::{NodeId, PartitionId};
use walrus_coordinators::groups::share::Bounds;
use walrus_partitions::Log;
use walrus_partitions::partition::{Partition, Route};
use walrus_partitions::read::Isolation;
use walrus_partitions::read::time_search::first_since;

use super::peers::{Request, Response};
use crate::Broker;

/// Returns `None` unless this node leads the partition.
pub(super) async fn here(log: &Arc<Log>, partition: &Arc<Partition>) -> Option<Bounds> {
    let last_stable = log.end_offset(partition, Isolation::ReadCommitted).await.ok()??;
    let offsets = partition.offsets();
    let high_watermark = offsets.end_of_records(offsets.high_watermark);
    Some(Bounds { log_start: offsets.log_start_offset, last_stable, high_watermark })
}

/// Like [`from_leaders`], for the partitions that this node leads.
pub(super) async fn all_here(log: &Arc<Log>, ids: &[PartitionId], since_ms: Option<i64>) -> Vec<(PartitionId, Bounds)> {
    let mut all = Vec::new();
    for id in ids {
        let Some(partition) = log.partitions().by_id(*id) else { continue };
        let Some(mut bounds) = here(log, &partition).await else { continue };
        if let Some(time_ms) = since_ms {
            let Ok(found) = Box::pin(first_since(log, &partition, time_ms)).await else { continue };
            bounds.log_start = found.map_or(bounds.high_watermark, |(_, offset)| offset);
        }
        all.push((*id, bounds));
    }
    all
}

/// Asks each leader once, and omits the partitions that get no answer. With `since_ms`, the bounds start at the first
/// record with at least that timestamp.
pub(super) async fn from_leaders(
    broker: &Broker,
    ids: Vec<PartitionId>,
    since_ms: Option<i64>,
) -> BTreeMap<PartitionId, Bounds> {
    let mut by_leader: SmallMap<NodeId, Vec<PartitionId>> = SmallMap::new();
    for id in &ids {
        if let Some(Route::Node(node_id)) = broker.log.partitions().by_id(*id).map(|partition| partition.route()) {
            by_leader.entry(node_id).or_default().push(*id);
        }
    }
    let ask = |(node_id, ids)| async move {
        match broker.context.services.call(node_id, &Request::Bounds { ids, since_ms }).await {
            Ok(Response::Bounds(found)) => found,
            _ => Vec::new(),
        }
    };
    let remote = join_all(by_leader.into_iter().map(ask)).await;
    let local = all_here(&broker.log, &ids, since_ms).await;
    remote.into_iter().flatten().chain(local).collect_ordered()
}
