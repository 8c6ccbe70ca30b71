//! Rotation by load: asks the leaders to end hot segments early while some nodes are under pressure, and remembers
//! what evening out must then leave alone.
//!
//! ```text
//!  Raft leader                                    every node
//!   │◀─ each lease renewal ───────────────────────│ its pressure
//!   │── Hot, during and after uneven pressure ───▶│ the segments that it leads and that are written most
//!   │── HandOver ────────────────────────────────▶│ an ordinary rollover that names the next replicas
//! ```
//! The plan comes from [`walrus_metadata::balance::pressure`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};
use walrus_common::collections::CollectOrdered;
use walrus_common::types::{NodeId, PartitionId, Pressure};
use walrus_metadata::balance::Leases;
use walrus_metadata::balance::evening::Restraints;
use walrus_metadata::balance::pressure::{self, HotSegment};
use walrus_metadata::placement::LiveNodes;
use walrus_partitions::Log;
use walrus_partitions::rpc::call;
use walrus_partitions::rpc::messages::{ReplicaRequest, ReplicaResponse};

use super::pacing::{self, Recent};

/// The time over which the leaders measure the writes. It is a little longer than that between two lease renewals.
pub(super) const INTERVAL: Duration = Duration::from_millis(300);
/// How long a round waits for a node. The nodes concerned are often slow, and one must not hold up the others' relief.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// A partition is hot while it gets at least this fraction of the writes that the hottest one got at the last move.
const HOT_DIVISOR: f64 = 16.0;
/// A slower partition is never hot. It can move for a lack of space, but it causes no backlog.
const HOT_BYTES_PER_SECOND_MIN: f64 = 100_000.0;

/// What the Raft leader knows about the load.
#[derive(Default)]
pub(super) struct Relief {
    /// The previous round has collected reports and moved nothing, so the next reports cover one undisturbed interval.
    /// Waiting for that also lets a short peak pass, and lets the pressures show the effect of the last plan.
    is_measuring: bool,
    /// When the leaders were last asked for their writes.
    asked_at: Option<Instant>,
    /// The processes that held a lease in the last round.
    nodes: LiveNodes,
    hot: Recent<PartitionId>,
    hot_bytes_per_second: f64,
    without_room: Recent<NodeId>,
    out_of_space: Recent<NodeId>,
}

impl Relief {
    /// Returns what evening out must leave alone among the `usable` nodes.
    ///
    /// A node is spared for a while after its pressure has ended. Otherwise a disk that fills and empties again and again
    /// would get partitions back each time.
    pub(super) fn restraints(&self, usable: &BTreeMap<NodeId, u64>) -> Restraints {
        let unless_all = |recent: &Recent<NodeId>| {
            Some(recent.keys()).filter(|nodes| !usable.keys().all(|id| nodes.contains(id))).unwrap_or_default()
        };
        Restraints {
            hot: self.hot.keys(),
            without_room: unless_all(&self.without_room),
            unfit_to_lead: unless_all(&self.out_of_space),
            skips_rotating: false,
        }
    }

    /// Moves hot partitions off the nodes under pressure, if others have room.
    pub(super) async fn round(&mut self, log: &Arc<Log>, mut leases: Leases) {
        let metadata = &log.context().metadata;
        let now = Instant::now();
        let memory = pacing::long_delay(&log.context().config);
        self.without_room.update(metadata.view(|state| leases.without_room(state)), now, memory);
        self.out_of_space.update(metadata.view(|state| leases.out_of_space(state)), now, memory);

        // A node that has started or returned gets its share, even if all partitions are hot.
        if leases.live.iter().any(|(node_id, incarnation_id)| self.nodes.get(node_id) != Some(incarnation_id)) {
            self.hot = Recent::default();
        }
        self.nodes.clone_from(&leases.live);

        let was_measuring = std::mem::take(&mut self.is_measuring);
        let is_uneven = pressure::is_uneven(&leases);
        if !is_uneven && self.hot.is_empty() {
            return;
        }
        let written = join_all(leases.live.keys().map(|node_id| hot_segments(log, *node_id))).await.concat();
        let seconds = self.asked_at.replace(now).map_or(f64::INFINITY, |at| (now - at).as_secs_f64());
        let rate = |segment: &HotSegment| segment.recent_bytes as f64 / seconds;

        // A disk that hangs has no room, however small its backlog is.
        for (node_id, _) in metadata.slow_nodes() {
            leases.pressures.insert(node_id, Pressure::MAX);
        }
        let plan =
            (is_uneven && was_measuring).then(|| metadata.view(|state| pressure::plan(state, &leases, &written)));
        let handovers = plan.unwrap_or_default().handovers;
        self.is_measuring = is_uneven && handovers.is_empty();

        if !handovers.is_empty() {
            let hottest = written.iter().map(rate).fold(0.0, f64::max);
            self.hot_bytes_per_second = (hottest / HOT_DIVISOR).max(HOT_BYTES_PER_SECOND_MIN);
        } else if self.hot.is_empty() {
            return;
        }
        // Those that have not moved count too, because evening them out would bring the pressure back just as well.
        let busy = written.iter().filter(|segment| rate(segment) >= self.hot_bytes_per_second).map(|it| it.segment);
        let moved = handovers.values().flatten().map(|handover| handover.segment);
        self.hot.update(busy.chain(moved).map(|segment| segment.uid.partition_id), now, memory);

        if !handovers.is_empty() {
            let pressures: Vec<_> = leases.pressures.iter().collect();
            let moves: Vec<_> = handovers.values().flatten().collect();
            tracing::debug!(?pressures, handovers = ?moves, "ending hot segments early");
        }
        let requests = handovers.into_iter().map(|of_leader| {
            timeout(log.context().scaled(REQUEST_TIMEOUT), super::request(log, [of_leader].collect_ordered()))
        });
        // A handover that is late still takes place, and one that has failed is planned again if it is still needed.
        join_all(requests).await;
    }
}

async fn hot_segments(log: &Arc<Log>, node_id: NodeId) -> Vec<HotSegment> {
    match timeout(log.context().scaled(REQUEST_TIMEOUT), call(log, node_id, ReplicaRequest::Hot, &Bytes::new())).await {
        Ok(Ok((ReplicaResponse::Hot(segments), _))) => segments,
        _ => Vec::new(),
    }
}
