//! The registry of all partitions that this node knows.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::RwLock;
use walrus_common::types::{PartitionId, SegmentUid, partition_name};
use walrus_store::Segment;

use super::Partition;
use super::activity::Activities;

/// The partitions, indexed by name and by id.
#[derive(Default)]
pub struct PartitionRegistry {
    index: RwLock<Index>,
    activities: Activities,
}

#[derive(Default)]
struct Index {
    by_name: HashMap<Arc<str>, Arc<Partition>>,
    by_id: HashMap<PartitionId, Arc<Partition>>,
}

impl PartitionRegistry {
    /// Returns the partition with this name. A topic name without a partition number refers to partition 0.
    pub fn get(&self, name: &str) -> Option<Arc<Partition>> {
        let index = self.index.read();
        index.by_name.get(name).or_else(|| index.by_name.get(name.strip_suffix("/0")?)).cloned()
    }

    /// Chooses the partition for a write that may name only a topic. Rotates with `turn`, and prefers partitions that
    /// this node leads.
    pub fn pick(&self, name: &str, turn: usize) -> Option<Arc<Partition>> {
        let first = self.get(name)?;
        let partitions = first.partitions() as usize;
        if partitions == 1 || name.contains('/') {
            return Some(first);
        }
        let in_turn = (0..partitions).map(|step| partition_name(name, ((turn + step) % partitions) as u32));
        let mut partitions = in_turn.filter_map(|name| self.get(&name));
        let next = partitions.next();
        if next.as_ref().is_some_and(|next| next.is_led_here()) {
            return next;
        }
        partitions.find(|partition| partition.is_led_here()).or(next)
    }

    pub fn by_id(&self, id: PartitionId) -> Option<Arc<Partition>> {
        self.index.read().by_id.get(&id).cloned()
    }

    /// Returns the name of a segment's partition, for log messages.
    pub fn name_of(&self, segment: SegmentUid) -> Arc<str> {
        self.by_id(segment.partition_id).map_or_else(|| "(unknown)".into(), |partition| Arc::clone(&partition.name))
    }

    /// Returns the record of which partitions were used.
    pub fn activities(&self) -> &Activities {
        &self.activities
    }

    /// Returns all partitions in arbitrary order. Do not call this periodically or per metadata change.
    pub fn all(&self) -> Vec<Arc<Partition>> {
        self.index.read().by_id.values().cloned().collect()
    }

    /// Returns the number of partitions.
    pub fn count(&self) -> usize {
        self.index.read().by_id.len()
    }

    pub fn insert(&self, partition: &Arc<Partition>) {
        let mut index = self.index.write();
        index.by_name.insert(Arc::clone(&partition.name), Arc::clone(partition));
        index.by_id.insert(partition.id, Arc::clone(partition));
    }

    /// Removes a deleted partition. A newer partition with the same name stays.
    pub fn remove(&self, partition: &Partition) {
        partition.activity.close();
        let mut index = self.index.write();
        index.by_id.remove(&partition.id);
        if index.by_name.get(&partition.name).is_some_and(|found| found.id == partition.id) {
            index.by_name.remove(&partition.name);
        }
    }

    /// Attaches a local replica to its partition's chain, if it belongs to the last segment and none is attached yet.
    pub(crate) fn attach(&self, segment: &Segment) {
        let uid = segment.spec().uid;
        let Some(partition) = self.by_id(uid.partition_id) else { return };
        partition.change(|chain| {
            if let Some(last) = chain.segments.back_mut()
                && last.number == uid.number
            {
                last.segment.get_or_insert_with(|| segment.clone());
            }
        });
    }
}
