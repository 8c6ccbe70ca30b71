//! Computes the cluster-wide metrics without visiting the healthy partitions.

use parking_lot::Mutex;
use walrus_common::types::NodeId;
use walrus_metadata::state::{PartitionIndex, PartitionInfo, Phase, State};

use super::{ReplicationMetrics, leader_partitions, under_replicated_segments};
use crate::log::in_sync::ReplicaStates;

/// The partitions that, according to the metadata, lack a leader or replicas, or have lost data. Lock order: the
/// metadata first.
#[derive(Default)]
pub struct DegradedPartitions(Mutex<PartitionIndex>);

/// Cluster-wide totals from the metadata.
pub(super) struct Totals {
    pub topics: usize,
    pub partitions: usize,
    pub segments: usize,
    /// Segments with too few complete replicas. Replicas on lost disks or on leaving nodes do not count.
    pub under_replicated: usize,
    pub losses: u64,
}

impl DegradedPartitions {
    pub(super) fn totals(&self, state: &State) -> Totals {
        let degraded = self.list(state);
        Totals {
            topics: state.topics.len(),
            partitions: state.partitions.len(),
            segments: state.partitions.totals().segments(),
            under_replicated: degraded.iter().map(|info| under_replicated_segments(state, info)).sum(),
            losses: degraded.iter().map(|info| info.losses).sum(),
        }
    }

    /// Returns the metrics of node `me`. No node counts as unreachable unless `me` has a lease.
    pub fn replication_metrics(
        &self,
        state: &State,
        states: &ReplicaStates,
        me: NodeId,
        has_lease: bool,
        is_unreachable: impl Fn(NodeId) -> bool,
    ) -> ReplicationMetrics {
        let degraded = self.list(state);
        let unreachable: Vec<NodeId> =
            state.nodes.keys().copied().filter(|node_id| has_lease && is_unreachable(*node_id)).collect();
        let on_unreachable: u64 = unreachable.iter().map(|node_id| leader_partitions(state, *node_id)).sum();
        let others = degraded.iter().filter(|info| !has_leader(info) && !unreachable.contains(&info.last().leader));
        let under_replicated = states.count_under_replicated(state, degraded.iter().map(|info| info.id));
        ReplicationMetrics {
            unreachable_nodes: unreachable.len() as u64,
            leaderless_partitions: has_lease.then(|| on_unreachable + others.count() as u64),
            lagging_partitions: states.lagging_partitions(state, me).len() as u64,
            under_replicated_partitions: under_replicated as u64,
        }
    }

    fn list<'a>(&self, state: &'a State) -> Vec<&'a PartitionInfo> {
        let is_degraded =
            |info: &PartitionInfo| !has_leader(info) || info.losses > 0 || under_replicated_segments(state, info) > 0;
        let mut index = self.0.lock();
        let ids = index.group(state, |info| is_degraded(info).then_some(())).values().flatten();
        ids.filter_map(|id| state.partition_by_id(*id)).collect()
    }
}

fn has_leader(info: &PartitionInfo) -> bool {
    info.last().phase == Phase::Open && info.last().leader != NodeId::NONE
}
