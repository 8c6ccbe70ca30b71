//! Tracks the sealed segments that may need a repair. A round inspects only these.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use walrus_common::types::{NodeId, PartitionId};
use walrus_metadata::state::{ChainVersion, NodeInfo, PartitionInfo, PartitionsVersion, SegmentInfo, State};

/// The sealed segments that have not been found healthy since they last changed.
#[derive(Default)]
pub(super) struct Pending {
    /// The segment numbers. No set is empty.
    numbers: BTreeMap<PartitionId, BTreeSet<u64>>,
    seen: PartitionsVersion,
    /// The [`basis`] of each partition at the last update.
    chains: HashMap<PartitionId, (ChainVersion, Goal)>,
    /// The id, disk id and departure flag of each node. After any change, all segments are pending.
    nodes: Vec<(NodeId, String, bool)>,
}

/// The target number of a partition's replicas, and the nodes that its reassignment lists.
type Goal = (usize, Vec<NodeId>);

/// Returns the version of the chain and its goal, or `None` if it has no sealed segment.
fn basis(state: &State, partition: &PartitionInfo) -> Option<(ChainVersion, Goal)> {
    let segments = &partition.segments;
    if segments.len() == 1 {
        return None;
    }
    let target = state.target_replicas(&state.topic_of(partition).config);
    let listed = partition.reassignment.as_ref().map(|reassignment| reassignment.replicas.clone());
    Some((segments.version(), (target, listed.unwrap_or_default())))
}

impl Pending {
    /// Calls `is_healthy` for the pending segments until it returns `None`, and removes those for which it is true.
    pub(super) fn inspect(
        &mut self,
        state: &State,
        mut is_healthy: impl FnMut(&PartitionInfo, &SegmentInfo) -> Option<bool>,
    ) {
        self.update(state);
        let mut healthy = Vec::new();
        for (id, number) in self.numbers.iter().flat_map(|(id, numbers)| numbers.iter().map(move |number| (id, number)))
        {
            let partition = &state.partitions[id];
            match partition.segments.by_number(*number).map_or(Some(true), |info| is_healthy(partition, info)) {
                Some(true) => healthy.push((*id, *number)),
                Some(false) => {}
                None => break,
            }
        }
        for (id, number) in healthy {
            if self.numbers.get_mut(&id).is_some_and(|numbers| numbers.remove(&number) && numbers.is_empty()) {
                self.numbers.remove(&id);
            }
        }
    }

    /// Adds the segments that have changed since the last call, and forgets deleted partitions.
    fn update(&mut self, state: &State) {
        let disk = |(id, info): (&NodeId, &NodeInfo)| (*id, info.disk_id.clone(), state.leaving.contains(id));
        let nodes: Vec<_> = state.nodes.iter().map(disk).collect();
        if self.nodes != nodes {
            *self = Pending { nodes, ..Pending::default() };
        }
        for id in state.partitions.changed_since(&mut self.seen, self.chains.keys()) {
            let Some((version, goal)) = state.partition_by_id(id).and_then(|info| basis(state, info)) else {
                self.chains.remove(&id);
                self.numbers.remove(&id);
                continue;
            };
            let before = self.chains.insert(id, (version, goal.clone())).filter(|(_, before)| *before == goal);
            let (seen, _) = before.unwrap_or_default();
            if seen != version {
                let (changed, _) = state.partitions[&id].segments.changed_since(seen);
                for info in changed.iter().filter(|info| info.is_sealed()) {
                    self.numbers.entry(id).or_default().insert(info.number);
                }
            }
        }
        if state.partitions.are_checked() {
            let scanned = state.partitions.values().filter_map(|info| Some((info.id, basis(state, info)?)));
            assert_eq!(self.chains, scanned.collect(), "repair has missed a change");
        }
    }
}
