//! Finds the partitions that are not healthy, without visiting the others.

use parking_lot::Mutex;
use walrus_client::protocol::status::ImpairedPartitions;
use walrus_metadata::state::{PartitionIndex, PartitionInfo, Phase, State};
use walrus_partitions::in_sync::ReplicaStates;

use crate::partition_state::under_replicated_segments;

/// The partitions that, according to the metadata, lack a leader or replicas, have lost data or are being
/// reassigned. A caller that also locks the metadata must lock that first.
#[derive(Default)]
pub(super) struct DegradedPartitions(Mutex<PartitionIndex>);

/// Cluster-wide totals from the metadata.
pub(super) struct Totals {
    pub topics: usize,
    pub partitions: usize,
    pub segments: usize,
    /// See [`under_replicated_segments`].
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

    pub(super) fn impaired(&self, state: &State, states: &ReplicaStates) -> ImpairedPartitions {
        let degraded = self.list(state);
        let mut impaired = ImpairedPartitions::default();
        for (info, condition) in states.impaired(state, degraded.iter().map(|info| info.id)) {
            impaired.add(condition, || info.name());
        }
        degraded.iter().filter(|info| info.has_open_loss()).for_each(|info| impaired.lost.add(|| info.name()));
        for info in degraded.iter().filter(|info| info.reassignment.is_some()) {
            impaired.reassigning.add(|| info.name());
        }
        impaired
    }

    fn list<'a>(&self, state: &'a State) -> Vec<&'a PartitionInfo> {
        let is_degraded = |info: &PartitionInfo| {
            let is_led = info.last().phase == Phase::Open && state.nodes.contains_key(&info.last().leader);
            !is_led || info.losses > 0 || info.reassignment.is_some() || under_replicated_segments(state, info) > 0
        };
        let mut index = self.0.lock();
        let ids = index.group(state, |info| is_degraded(info).then_some(())).values().flatten();
        ids.filter_map(|id| state.partition_by_id(*id)).collect()
    }
}
