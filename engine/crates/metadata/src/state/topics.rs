//! Topics come, change and go: what the commands of users and administrators do to the metadata.
//!
//! A topic of several partitions is an entry for each, with an id of its own: `orders`, `orders/1`, `orders/2` and so on.

use std::collections::BTreeMap;
use std::iter;

use walrus_common::types::{Offset, partition_name};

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
    /// The partitions are dealt out to the leaders in turn.
    pub(crate) fn create_topic(
        &mut self,
        name: &str,
        config: &TopicConfig,
        first: &Placement,
        others: &[Placement],
        at_ms: u64,
    ) -> Outcome {
        if let Some(topic) = self.topics.get(name) {
            return Outcome::Exists(topic.id);
        }
        let id = self.commands;
        for (number, placement) in (0..config.partitions).zip(iter::once(first).chain(others).cycle()) {
            self.create_partition(partition_name(name, number), id + u64::from(number), config, placement, at_ms);
        }
        self.commands += u64::from(config.partitions.max(1)) - 1;
        Outcome::Created(id)
    }

    fn create_partition(&mut self, name: String, id: u64, config: &TopicConfig, placement: &Placement, at_ms: u64) {
        let topic = PartitionInfo {
            id,
            config: config.clone(),
            segments: vec![open_segment(1, Offset::default(), 1, placement, at_ms)],
            cursors: BTreeMap::new(),
            first_generation: 0,
            configured: 0,
            log_start_offset: Offset::default(),
            lost: Vec::new(),
            losses: 0,
            changed: id,
        };
        self.topics.insert(name.clone(), topic);
        self.names.insert(id, name);
    }

    /// The partitions of a topic, in order, with their names.
    pub fn partitions(&self, topic: &str) -> impl Iterator<Item = (String, &PartitionInfo)> {
        let count = self.topics.get(topic).map_or(0, |info| info.config.partitions);
        let names = (0..count).map(move |number| partition_name(topic, number));
        names.filter_map(|name| self.topics.get(&name).map(|info| (name, info)))
    }

    pub(crate) fn add_partitions(
        &mut self,
        name: &str,
        id: u64,
        partitions: u32,
        placements: &[Placement],
        at_ms: u64,
    ) -> Outcome {
        let Some(topic) = self.topics.get(name).filter(|topic| topic.id == id) else { return Outcome::Stale };
        let before = topic.config.partitions;
        if partitions <= before || placements.is_empty() {
            return Outcome::Stale;
        }
        self.configure(name, |config| config.partitions = partitions);
        let Some(config) = self.topics.get(name).map(|topic| topic.config.clone()) else { return Outcome::Stale };
        let first = self.commands;
        for (number, placement) in (before..partitions).zip(placements.iter().cycle()) {
            let id = first + u64::from(number - before);
            self.create_partition(partition_name(name, number), id, &config, placement, at_ms);
        }
        self.commands += u64::from(partitions - before) - 1;
        Outcome::Applied(vec![true])
    }

    pub(crate) fn configure_topic(
        &mut self,
        name: &str,
        id: u64,
        configured: Option<u64>,
        changes: &[ConfigChange],
    ) -> Outcome {
        let is_meant =
            |topic: &PartitionInfo| topic.id == id && configured.is_none_or(|known| known == topic.configured);
        if !self.topics.get(name).is_some_and(is_meant) {
            return Outcome::Stale;
        }
        self.configure(name, |config| changes.iter().for_each(|change| config.change(*change)));
        Outcome::Applied(vec![true])
    }

    /// Changes the settings of all partitions of a topic.
    fn configure(&mut self, name: &str, change: impl Fn(&mut TopicConfig)) {
        let changed = self.commands;
        let names: Vec<String> = self.partitions(name).map(|(name, _)| name).collect();
        for name in names {
            if let Some(topic) = self.topics.get_mut(&name) {
                change(&mut topic.config);
                (topic.configured, topic.changed) = (changed, changed);
            }
        }
    }

    pub(crate) fn delete_records(&mut self, partition_id: u64, upto: Offset) -> Outcome {
        let changed = self.commands;
        let Some(topic) = self.partition_by_id_mut(partition_id) else { return Outcome::Stale };
        topic.log_start_offset = topic.log_start_offset.max(upto);
        topic.changed = changed;
        self.trim(partition_id, upto);
        Outcome::Applied(vec![true])
    }

    pub(crate) fn delete_topic(&mut self, name: &str, id: u64) -> Outcome {
        if self.topics.get(name).is_none_or(|topic| topic.id != id) {
            return Outcome::Stale;
        }
        let gone: Vec<(String, u64, u64)> =
            self.partitions(name).map(|(name, info)| (name, info.id, info.last().leader)).collect();
        for (name, id, _) in &gone {
            self.topics.remove(name);
            self.names.remove(id);
        }
        Outcome::Deleted { leaders: gone.into_iter().map(|(_, _, leader)| leader).collect() }
    }
}
