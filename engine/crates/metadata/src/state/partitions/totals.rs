//! Sums over all partitions, which are updated as commands are applied.

use walrus_common::collections::SmallMap;
use walrus_common::types::NodeId;

use crate::state::PartitionInfo;

/// Sums over partitions. The maps have no entry for a node whose sum is 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Totals {
    leaders: SmallMap<NodeId, usize>,
    replicas: SmallMap<NodeId, usize>,
    /// The segments that have no other replica.
    sole_replicas: SmallMap<NodeId, usize>,
    segments: usize,
    cursors: usize,
}

impl Totals {
    /// Returns the number of partitions whose last segment has each node as its leader.
    pub fn leaders(&self) -> &SmallMap<NodeId, usize> {
        &self.leaders
    }

    /// Returns the number of segments that have the node in their replica set.
    pub fn replicas_on(&self, node_id: NodeId) -> usize {
        self.replicas.get(&node_id).copied().unwrap_or(0)
    }

    /// Returns true if the node holds the only replica of some segment.
    pub fn has_sole_replica(&self, node_id: NodeId) -> bool {
        self.sole_replicas.contains_key(&node_id)
    }

    pub fn segments(&self) -> usize {
        self.segments
    }

    pub fn cursors(&self) -> usize {
        self.cursors
    }

    pub(super) fn of<'a>(partitions: impl Iterator<Item = &'a PartitionInfo>) -> Self {
        let mut totals = Totals::default();
        partitions.for_each(|partition| totals.add(partition));
        totals
    }

    pub(super) fn add(&mut self, partition: &PartitionInfo) {
        self.count(partition, |total, share| *total += share);
    }

    pub(super) fn subtract(&mut self, partition: &PartitionInfo) {
        self.count(partition, |total, share| *total -= share);
    }

    fn count(&mut self, partition: &PartitionInfo, change: impl Fn(&mut usize, usize)) {
        let change_node = |totals: &mut SmallMap<NodeId, usize>, node_id, share| {
            let total = totals.entry(node_id).or_default();
            change(total, share);
            if *total == 0 {
                totals.remove(&node_id);
            }
        };
        change(&mut self.segments, partition.segments.len());
        change(&mut self.cursors, partition.cursors.len());
        // Decoding a malformed snapshot, whose chain may be empty, must not panic.
        if let Some(last) = partition.segments.iter().next_back() {
            change_node(&mut self.leaders, last.leader, 1);
        }
        for (example, segments) in partition.segments.replica_sets() {
            example.replicas.iter().for_each(|replica| change_node(&mut self.replicas, replica.node_id, segments));
            if let [only] = &example.replicas[..] {
                change_node(&mut self.sole_replicas, only.node_id, segments);
            }
        }
    }
}
