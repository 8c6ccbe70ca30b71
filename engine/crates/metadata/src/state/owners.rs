//! Sums over the topics of each owner, which follow the changes of the partitions.

use std::collections::BTreeMap;

use walrus_common::types::PartitionId;

use super::{PartitionsVersion, State};

/// What some partitions take of the cluster's limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Held {
    pub partitions: usize,
    pub cursors: usize,
    /// The size of one replica of each sealed segment. The metadata does not know the size of an open one.
    pub sealed_bytes: u64,
}

/// What each owner's topics hold. An update costs as much as has changed since the last one.
#[derive(Debug, Default)]
pub struct OwnerIndex {
    seen: PartitionsVersion,
    /// Only the partitions that have an owner.
    by_partition: BTreeMap<PartitionId, (String, Held)>,
    by_owner: BTreeMap<String, Held>,
}

impl OwnerIndex {
    /// Catches up with `state`, and returns the sums by owner.
    pub fn update(&mut self, state: &State) -> &BTreeMap<String, Held> {
        for id in state.partitions.changed_since(&mut self.seen, self.by_partition.keys()) {
            if let Some((owner, held)) = self.by_partition.remove(&id) {
                let sum = self.by_owner.get_mut(&owner).expect("the partition was added to its owner's sum");
                sum.partitions -= held.partitions;
                sum.cursors -= held.cursors;
                sum.sealed_bytes -= held.sealed_bytes;
                if sum.partitions == 0 {
                    self.by_owner.remove(&owner);
                }
            }
            let Some(info) = state.partition_by_id(id) else { continue };
            let Some(owner) = &state.topic_of(info).config.owner else { continue };
            let held = Held { partitions: 1, cursors: info.cursors.len(), sealed_bytes: info.segments.sealed_bytes() };
            let sum = self.by_owner.entry(owner.clone()).or_default();
            sum.partitions += held.partitions;
            sum.cursors += held.cursors;
            sum.sealed_bytes += held.sealed_bytes;
            self.by_partition.insert(id, (owner.clone(), held));
        }
        &self.by_owner
    }

    /// Catches up with `state`, and returns the sums of one owner.
    pub fn held(&mut self, state: &State, owner: &str) -> Held {
        self.update(state).get(owner).copied().unwrap_or_default()
    }
}
