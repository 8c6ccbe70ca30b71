//! Topics, and the commands that create, configure and delete them.

use std::collections::BTreeMap;
use std::iter;

use serde::{Deserialize, Serialize};
use walrus_common::collections::CollectOrdered;
use walrus_common::counts::Holes;
use walrus_common::level::is_default;
use walrus_common::types::{Offset, PartitionId};

use super::{ConfigChange, Outcome, PartitionInfo, Placement, State, TopicConfig, open_segment};

/// A topic: its settings and its partitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicInfo {
    /// The id of partition 0. It distinguishes the topic from an earlier one with the same name.
    pub id: PartitionId,
    pub config: TopicConfig,
    /// Version of `config`: the number of the command that last changed it, or 0.
    pub configured: u64,
    /// The ids of its partitions, by index. There are `config.partitions` of them.
    pub partitions: Vec<PartitionId>,
    /// The end of each partition of a mirror at its promotion, or nothing if that was not recorded. The records from
    /// there on are not copies. This is not part of `config`, of which each partition keeps a clone.
    #[serde(default, skip_serializing_if = "is_default")]
    pub promoted_ends: Vec<Offset>,
}

impl TopicConfig {
    fn change(&mut self, change: &ConfigChange) {
        match *change {
            ConfigChange::Replace(ref config) => {
                let TopicConfig { partitions, durability, segment_entries, .. } = *self;
                *self = TopicConfig { partitions, durability, segment_entries, ..TopicConfig::clone(config) };
            }
            ConfigChange::PromotedEnds(_) => {}
        }
    }
}

impl State {
    /// Returns the topic of a partition of this state.
    pub fn topic_of(&self, partition: &PartitionInfo) -> &TopicInfo {
        self.topics.get(&partition.topic).expect("a partition is deleted with its topic")
    }

    /// Returns a topic's partition with this index.
    pub fn partition(&self, topic: &str, index: u32) -> Option<&PartitionInfo> {
        self.partitions.get(self.topics.get(topic)?.partitions.get(index as usize)?)
    }

    /// Returns the partitions of a topic in order, or none if the topic does not exist.
    pub fn partitions_of<'a>(&'a self, topic: &str) -> impl Iterator<Item = &'a PartitionInfo> + use<'a> {
        let ids = self.topics.get(topic).map_or_default(|topic| topic.partitions.as_slice());
        ids.iter().map(|id| &self.partitions[id])
    }

    /// Returns true if this state includes the command that assigned `id`. If no partition has the id, it was deleted.
    pub fn has_assigned(&self, id: PartitionId) -> bool {
        id.0 <= self.commands
    }

    /// Returns true if the partition has been deleted, but not if it is newer than this state.
    pub fn is_deleted(&self, id: PartitionId) -> bool {
        self.has_assigned(id) && self.partition_by_id(id).is_none()
    }

    /// Returns true if the partition's settings have not changed since version `configured`.
    pub(super) fn has_settings(&self, partition: &PartitionInfo, configured: u64) -> bool {
        self.topic_of(partition).configured == configured
    }

    /// Creates a topic, assigning the placements to its partitions round-robin.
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
        let id = PartitionId(self.commands);
        let mut config = TopicConfig { partitions: config.partitions.max(1), ..config.clone() };
        config.inherit(&self.topic_defaults.for_topic(name));
        let topic = TopicInfo { id, config, configured: 0, partitions: Vec::new(), promoted_ends: Vec::new() };
        self.topics.insert(name.to_owned(), topic);
        self.create_partitions(name, iter::once(first).chain(others).cycle(), at_ms);
        Outcome::Created(id)
    }

    pub(crate) fn trim(&mut self, partition_id: PartitionId, upto: Offset) -> Outcome {
        let changed = self.commands;
        let Some(partition) = self.partitions.get_mut(&partition_id) else { return Outcome::Stale };
        let expired = partition.segments_below(upto);
        let end = match expired.checked_sub(1).map(|last| &partition.segments[last]) {
            Some(last) => last.sealed_end().expect("only sealed segments expire"),
            None if partition.evicted().is_some() => upto.min(partition.segments[0].base_offset),
            None => return Outcome::Stale,
        };
        if partition.offloaded.is_some() {
            // Otherwise the segments would count as evicted for as long as the manifest lists them.
            partition.log_start_offset = partition.log_start_offset.max(end);
        }
        partition.segments.trim(expired);
        partition.drop_passed_gaps();
        partition.changed = changed;
        Outcome::Applied(vec![true])
    }

    /// Creates the partitions that a topic lacks according to its settings. Each takes a command number as its id.
    fn create_partitions<'a>(&mut self, name: &str, placements: impl Iterator<Item = &'a Placement>, at_ms: u64) {
        let topic = self.topics.get_mut(name).expect("the caller found the topic");
        let indices = topic.partitions.len() as u32..topic.config.partitions;
        for ((index, placement), number) in indices.zip(placements).zip(self.commands..) {
            let partition = PartitionInfo {
                id: PartitionId(number),
                topic: name.to_owned(),
                index,
                segments: vec![open_segment(&topic.config, placement, at_ms)].into(),
                cursors: BTreeMap::new(),
                delivered: BTreeMap::new(),
                first_generation: 0,
                log_start_offset: Offset::default(),
                lost: Vec::new(),
                losses: 0,
                accepted_losses: 0,
                holes: Holes::NONE,
                skips_ahead: false,
                offloaded: None,
                before_loss: None,
                evicted_batches: None,
                aborted_by_loss: Vec::new(),
                segment_producers: Vec::new(),
                reassignment: None,
                transactions: None,
                compaction: super::CompactionState::default(),
                changed: number,
            };
            topic.partitions.push(partition.id);
            self.partitions.insert(partition);
            self.commands = number;
        }
        assert_eq!(topic.partitions.len(), topic.config.partitions as usize);
    }

    pub(crate) fn add_partitions(
        &mut self,
        name: &str,
        id: PartitionId,
        partitions: u32,
        placements: &[Placement],
        at_ms: u64,
    ) -> Outcome {
        let grows = |topic: &TopicInfo| topic.id == id && partitions > topic.config.partitions;
        if !self.topics.get(name).is_some_and(grows) || placements.is_empty() {
            return Outcome::Stale;
        }
        self.configure(name, |config| config.partitions = partitions);
        self.create_partitions(name, placements.iter().cycle(), at_ms);
        Outcome::Applied(vec![true])
    }

    pub(crate) fn configure_topic(
        &mut self,
        name: &str,
        id: PartitionId,
        configured: u64,
        changes: &[ConfigChange],
    ) -> Outcome {
        let is_meant = |topic: &TopicInfo| topic.id == id && topic.configured == configured;
        let Some(topic) = self.topics.get_mut(name).filter(|topic| is_meant(topic)) else { return Outcome::Stale };
        for change in changes {
            if let ConfigChange::PromotedEnds(ends) = change {
                topic.promoted_ends = ends.clone();
            }
        }
        self.configure(name, |config| changes.iter().for_each(|change| config.change(change)));
        Outcome::Applied(vec![true])
    }

    /// Changes a topic's settings, and marks its partitions as changed so that the nodes pick the settings up.
    pub(super) fn configure(&mut self, name: &str, change: impl FnOnce(&mut TopicConfig)) {
        let topic = self.topics.get_mut(name).expect("the caller found the topic");
        let own_switches = |config: &TopicConfig| {
            ["remote.storage.enable", "remote.log.delete.on.disable"].map(|name| config.overrides.get(name).cloned())
        };
        let switches = own_switches(&topic.config);
        change(&mut topic.config);
        topic.config.inherit(&self.topic_defaults.for_topic(name));
        // Only a change of the topic's own settings counts. Otherwise removing a default that has tiered the
        // topic, or any change of the topic after that, would delete its evicted records.
        let discards = topic.config.discards_offloaded() && own_switches(&topic.config) != switches;
        topic.configured = self.commands;
        for id in &topic.partitions {
            let partition = self.partitions.get_mut(id).expect("a topic's partitions exist");
            partition.changed = self.commands;
            if discards && partition.offloaded.is_some() {
                partition.drop_offloaded();
            }
        }
    }

    pub(crate) fn delete_records(&mut self, partition_id: PartitionId, upto: Offset) -> Outcome {
        let Some(partition) = self.partitions.get_mut(&partition_id) else { return Outcome::Stale };
        partition.log_start_offset = partition.log_start_offset.max(upto);
        partition.changed = self.commands;
        self.trim(partition_id, upto);
        Outcome::Applied(vec![true])
    }

    pub(crate) fn delete_topic(&mut self, name: &str, id: PartitionId) -> Outcome {
        if self.topics.get(name).is_none_or(|topic| topic.id != id) {
            return Outcome::Stale;
        }
        let ids = self.topics.remove(name).into_iter().flat_map(|topic| topic.partitions);
        let deleted = ids.filter_map(|id| self.partitions.remove(id));
        Outcome::Deleted { leaders: deleted.map(|partition| partition.last().leader).collect_ordered() }
    }
}
