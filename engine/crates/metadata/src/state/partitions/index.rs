//! A secondary index of the partitions, which its reader owns and brings up to date from the change log.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use walrus_common::types::PartitionId;

use super::PartitionsVersion;
use crate::state::{PartitionInfo, State};

/// Groups the partitions that matter to a task by a key, of which there should be few distinct values.
#[derive(Debug)]
pub struct PartitionIndex<K = ()> {
    seen: PartitionsVersion,
    /// No group is empty.
    groups: BTreeMap<K, BTreeSet<PartitionId>>,
}

impl<K> Default for PartitionIndex<K> {
    fn default() -> Self {
        PartitionIndex { seen: PartitionsVersion::default(), groups: BTreeMap::new() }
    }
}

impl<K: Ord + Debug> PartitionIndex<K> {
    /// Returns the partitions that have a key, by key. Calls `key` only for those that changed since the last call.
    ///
    /// The key may depend on the partition, its topic, the nodes and the feature level. If it depends on anything else,
    /// the caller must replace the index with a new one when that changes.
    pub fn group(
        &mut self,
        state: &State,
        key: impl Fn(&PartitionInfo) -> Option<K>,
    ) -> &BTreeMap<K, BTreeSet<PartitionId>> {
        self.update(state, &key);
        if state.partitions.are_checked() {
            let mut scanned = PartitionIndex::default();
            scanned.update(state, &key);
            assert_eq!(self.groups, scanned.groups, "an index of the partitions differs from a full scan");
        }
        &self.groups
    }

    /// Returns the partitions that had this key in the last call of [`PartitionIndex::group`].
    pub fn get(&self, key: &K) -> impl Iterator<Item = PartitionId> {
        self.groups.get(key).into_iter().flatten().copied()
    }

    fn update(&mut self, state: &State, key: &impl Fn(&PartitionInfo) -> Option<K>) {
        let changed = state.partitions.changed_since(&mut self.seen, self.groups.values().flatten());
        for group in self.groups.values_mut() {
            // Iterate over the smaller side, or a change of all partitions would cost their number for each group.
            if changed.len() < group.len() {
                changed.iter().for_each(|id| _ = group.remove(id));
            } else {
                group.retain(|id| changed.binary_search(id).is_err());
            }
        }
        for id in changed {
            if let Some(key) = state.partition_by_id(id).and_then(key) {
                self.groups.entry(key).or_default().insert(id);
            }
        }
        self.groups.retain(|_, group| !group.is_empty());
    }
}

impl PartitionIndex {
    /// Returns the partitions that pass `test`, to which the rules for the key of [`PartitionIndex::group`] apply.
    pub fn filter<'a>(
        &'a mut self,
        state: &'a State,
        test: impl Fn(&PartitionInfo) -> bool,
    ) -> impl Iterator<Item = &'a PartitionInfo> {
        let groups = self.group(state, |partition| test(partition).then_some(()));
        groups.values().flatten().map(|id| &state.partitions[id])
    }
}
