//! The topics that this node knows of.

use std::collections::HashMap;
use std::sync::{Arc, RwLock};

use walrus_common::platform::lock;
use walrus_common::types::partition_name;
use walrus_store::Segment;

use super::Partition;

/// The topics, by name and by id.
#[derive(Default)]
pub struct PartitionRegistry {
    known: RwLock<Known>,
}

#[derive(Default)]
struct Known {
    by_name: HashMap<Arc<str>, Arc<Partition>>,
    by_id: HashMap<u64, Arc<Partition>>,
}

impl PartitionRegistry {
    /// The topic of this name, or one of its partitions: without a number it is the first one.
    pub fn get(&self, name: &str) -> Option<Arc<Partition>> {
        let known = lock::read(&self.known);
        known.by_name.get(name).or_else(|| known.by_name.get(name.strip_suffix("/0")?)).cloned()
    }

    /// The partition that a client writes to whose `turn` it is, if it names none: if possible, one that this node leads.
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

    /// The topic with this id.
    pub fn by_id(&self, id: u64) -> Option<Arc<Partition>> {
        lock::read(&self.known).by_id.get(&id).cloned()
    }

    /// All topics, in no order.
    pub fn all(&self) -> Vec<Arc<Partition>> {
        lock::read(&self.known).by_id.values().cloned().collect()
    }

    /// Adds a topic that metadata have.
    pub fn insert(&self, topic: &Arc<Partition>) {
        let mut known = lock::write(&self.known);
        known.by_name.insert(Arc::clone(&topic.name), Arc::clone(topic));
        known.by_id.insert(topic.id, Arc::clone(topic));
    }

    /// Forgets a topic that metadata no longer have.
    pub fn remove(&self, topic: &Partition) {
        let mut known = lock::write(&self.known);
        known.by_id.remove(&topic.id);
        if known.by_name.get(&topic.name).is_some_and(|found| found.id == topic.id) {
            known.by_name.remove(&topic.name);
        }
    }

    /// Puts this node's copy of a segment that is not sealed into its chain, if it is there.
    pub fn attach(&self, segment: &Segment) {
        let uid = segment.spec().uid;
        let Some(topic) = self.by_id(uid.partition_id) else { return };
        topic.change(|chain| {
            if let Some(last) = chain.segments.back_mut()
                && last.number == uid.number
            {
                last.segment.get_or_insert_with(|| segment.clone());
            }
        });
    }
}
