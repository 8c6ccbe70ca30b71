//! The commands that create, configure and delete topics.
//!
//! The state has one entry per partition, each with its own id. They are named `orders`, `orders/1`, `orders/2` and so
//! on.

use std::collections::BTreeMap;
use std::iter;

use walrus_common::types::{Epoch, NodeId, Offset, PartitionId, partition_name};

use super::{ConfigChange, Outcome, PartitionInfo, Placement, State, TopicConfig, open_segment};

impl TopicConfig {
    fn change(&mut self, change: ConfigChange) {
        match change {
            ConfigChange::RetentionMs(limit) => self.retention_ms = limit,
            ConfigChange::RetentionBytes(limit) => self.retention_bytes = limit,
            ConfigChange::SegmentBytes(bytes) => self.segment_bytes = bytes,
            ConfigChange::Compact(compact) => self.compact = compact,
        }
    }
}

impl State {
    /// Creates a topic, assigning the placements to its partitions round-robin.
    pub(crate) fn create_topic(
        &mut self,
        name: &str,
        config: &TopicConfig,
        first: &Placement,
        others: &[Placement],
        at_ms: u64,
    ) -> Outcome {
        if let Some(topic) = self.partitions.get(name) {
            return Outcome::Exists(topic.id);
        }
        let id = PartitionId(self.commands);
        for (number, placement) in (0..config.partitions).zip(iter::once(first).chain(others).cycle()) {
            let id = PartitionId(self.commands + u64::from(number));
            self.create_partition(partition_name(name, number), id, config, placement, at_ms);
        }
        self.commands += u64::from(config.partitions.max(1)) - 1;
        Outcome::Created(id)
    }

    fn create_partition(
        &mut self,
        name: String,
        id: PartitionId,
        config: &TopicConfig,
        placement: &Placement,
        at_ms: u64,
    ) {
        let partition = PartitionInfo {
            id,
            config: config.clone(),
            segments: vec![open_segment(1, Offset::default(), Epoch::FIRST, placement, at_ms)],
            cursors: BTreeMap::new(),
            first_generation: 0,
            configured: 0,
            log_start_offset: Offset::default(),
            lost: Vec::new(),
            losses: 0,
            changed: id.0,
        };
        self.partitions.insert(name.clone(), partition);
        self.names.insert(id, name);
    }

    /// Returns true if this state includes the command that assigned `id`. If no partition has the id, it was deleted.
    pub fn has_assigned(&self, id: PartitionId) -> bool {
        id.0 <= self.commands
    }

    /// Returns the name and state of each partition of a topic, in order.
    pub fn partitions_of(&self, topic: &str) -> impl Iterator<Item = (String, &PartitionInfo)> {
        let count = self.partitions.get(topic).map_or(0, |info| info.config.partitions);
        let names = (0..count).map(move |number| partition_name(topic, number));
        names.filter_map(|name| self.partitions.get(&name).map(|info| (name, info)))
    }

    pub(crate) fn add_partitions(
        &mut self,
        name: &str,
        id: PartitionId,
        partitions: u32,
        placements: &[Placement],
        at_ms: u64,
    ) -> Outcome {
        let Some(topic) = self.partitions.get(name).filter(|topic| topic.id == id) else { return Outcome::Stale };
        let before = topic.config.partitions;
        if partitions <= before || placements.is_empty() {
            return Outcome::Stale;
        }
        self.configure(name, |config| config.partitions = partitions);
        let Some(config) = self.partitions.get(name).map(|topic| topic.config.clone()) else { return Outcome::Stale };
        let first = self.commands;
        for (number, placement) in (before..partitions).zip(placements.iter().cycle()) {
            let id = PartitionId(first + u64::from(number - before));
            self.create_partition(partition_name(name, number), id, &config, placement, at_ms);
        }
        self.commands += u64::from(partitions - before) - 1;
        Outcome::Applied(vec![true])
    }

    pub(crate) fn configure_topic(
        &mut self,
        name: &str,
        id: PartitionId,
        configured: Option<u64>,
        changes: &[ConfigChange],
    ) -> Outcome {
        let is_meant =
            |topic: &PartitionInfo| topic.id == id && configured.is_none_or(|known| known == topic.configured);
        if !self.partitions.get(name).is_some_and(is_meant) {
            return Outcome::Stale;
        }
        self.configure(name, |config| changes.iter().for_each(|change| config.change(*change)));
        Outcome::Applied(vec![true])
    }

    /// Changes the settings of all partitions of a topic.
    fn configure(&mut self, name: &str, change: impl Fn(&mut TopicConfig)) {
        let changed = self.commands;
        let names: Vec<String> = self.partitions_of(name).map(|(name, _)| name).collect();
        for name in names {
            if let Some(partition) = self.partitions.get_mut(&name) {
                change(&mut partition.config);
                (partition.configured, partition.changed) = (changed, changed);
            }
        }
    }

    pub(crate) fn delete_records(&mut self, partition_id: PartitionId, upto: Offset) -> Outcome {
        let changed = self.commands;
        let Some(partition) = self.partition_by_id_mut(partition_id) else { return Outcome::Stale };
        partition.log_start_offset = partition.log_start_offset.max(upto);
        partition.changed = changed;
        self.trim(partition_id, upto);
        Outcome::Applied(vec![true])
    }

    pub(crate) fn delete_topic(&mut self, name: &str, id: PartitionId) -> Outcome {
        if self.partitions.get(name).is_none_or(|topic| topic.id != id) {
            return Outcome::Stale;
        }
        let gone: Vec<(String, PartitionId, NodeId)> =
            self.partitions_of(name).map(|(name, info)| (name, info.id, info.last().leader)).collect();
        for (name, id, _) in &gone {
            self.partitions.remove(name);
            self.names.remove(id);
        }
        Outcome::Deleted { leaders: gone.into_iter().map(|(_, _, leader)| leader).collect() }
    }
}
