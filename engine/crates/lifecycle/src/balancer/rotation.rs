//! Rotation by load: asks the leaders to end hot segments early while some nodes are under pressure.
//!
//! ```text
//!  Raft leader                                    every node
//!   │◀─ each lease renewal ───────────────────────│ its pressure
//!   │── Hot, only while the pressure is uneven ──▶│ the segments that it leads and that are written most
//!   │── HandOver ────────────────────────────────▶│ an ordinary rollover that names the next replicas
//! ```
//! The plan comes from [`walrus_metadata::balance::pressure`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::timeout;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::{NodeId, Pressure};
use walrus_context::jobs::{BoxFuture, Job, JobResult, Outcome, Pace};
use walrus_metadata::balance::Leases;
use walrus_metadata::balance::pressure::{self, HotSegment};
use walrus_partitions::Log;
use walrus_partitions::rpc::call;
use walrus_partitions::rpc::messages::{ReplicaRequest, ReplicaResponse};

/// The time over which the leaders measure the writes. It is a little longer than that between two lease renewals.
const INTERVAL: Duration = Duration::from_millis(300);
/// How long a round waits for a node. The nodes concerned are often slow, and one must not hold up the others' relief.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The job that relieves the nodes under pressure whenever this node is the Raft leader.
pub struct RotationJob {
    log: Arc<Log>,
    /// The previous round has collected reports and moved nothing, so the next reports cover one undisturbed interval.
    /// Waiting for that also lets a short peak pass, and lets the pressures show the effect of the last plan.
    is_measuring: bool,
}

impl RotationJob {
    pub fn new(log: Arc<Log>) -> Self {
        RotationJob { log, is_measuring: false }
    }
}

impl Job for RotationJob {
    fn pace(&self) -> Pace {
        Pace::every(INTERVAL, 1)
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        Box::pin(async move {
            let log = &self.log;
            let was_measuring = std::mem::take(&mut self.is_measuring);
            let Some(leases) = uneven_leases(log) else { return Ok(Outcome::Done) };
            let hot = join_all(leases.live.keys().map(|node_id| hot_segments(log, *node_id))).await.concat();

            let plan = log.context().metadata.view(|state| pressure::plan(state, &leases, &hot));
            if !was_measuring || plan.handovers.is_empty() {
                self.is_measuring = true;
                return Ok(Outcome::Done);
            }

            let pressures: Vec<_> = leases.pressures.iter().collect();
            let handovers: Vec<_> = plan.handovers.values().flatten().collect();
            tracing::debug!(?pressures, ?handovers, "ending hot segments early");
            log.balance().update(|progress| progress.has_rotated = true);
            let requests = plan.handovers.into_iter().map(|of_leader| {
                timeout(log.context().scaled(REQUEST_TIMEOUT), super::request(log, [of_leader].collect_ordered()))
            });
            // A handover that is late still takes place, and one that has failed is planned again if it is still needed.
            join_all(requests).await;
            Ok(Outcome::Done)
        })
    }
}

/// Returns the leases if this node is the Raft leader, and a move could relieve a node.
fn uneven_leases(log: &Log) -> Option<Leases> {
    let metadata = &log.context().metadata;
    let mut leases = metadata.leases().filter(pressure::is_uneven)?;
    // A disk that hangs has no room, however small its backlog is.
    for (node_id, _) in metadata.slow_nodes() {
        leases.pressures.insert(node_id, Pressure::MAX);
    }
    Some(leases)
}

async fn hot_segments(log: &Arc<Log>, node_id: NodeId) -> Vec<HotSegment> {
    match timeout(log.context().scaled(REQUEST_TIMEOUT), call(log, node_id, ReplicaRequest::Hot, &Bytes::new())).await {
        Ok(Ok((ReplicaResponse::Hot(segments), _))) => segments,
        _ => Vec::new(),
    }
}
