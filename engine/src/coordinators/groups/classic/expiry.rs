//! Decides which committed offsets have expired, by Kafka's rules for `offsets.retention.minutes`.

use std::cell::LazyCell;
use std::collections::HashSet;

use super::{Group, Phase};
use crate::coordinators::groups::CONSUMER_PROTOCOL_TYPE;
use crate::coordinators::groups::records::{TopicPartition, subscribed_topics};

impl Group {
    /// Returns the partitions whose offsets were committed before `cutoff_ms` and are abandoned: either the group has
    /// been empty since then, or it is stable and no member subscribes to their topic.
    pub(crate) fn expired_offsets(&self, cutoff_ms: u64) -> Vec<&TopicPartition> {
        let in_use = LazyCell::new(|| self.topics_in_use(cutoff_ms));
        let is_abandoned = |topic: &str| in_use.as_ref().is_some_and(|topics| !topics.contains(topic));
        let old = self.offsets.iter().filter(|(_, offset)| offset.time_ms < cutoff_ms);
        old.map(|(partition, _)| partition).filter(|partition| is_abandoned(&partition.topic)).collect()
    }

    /// Returns the topics whose offsets must be kept, or `None` if all must.
    fn topics_in_use(&self, cutoff_ms: u64) -> Option<HashSet<String>> {
        let has_consumer_members = self.consumer.as_ref().is_some_and(|group| group.member_count() > 0);
        let is_idle = matches!(self.phase, Phase::Empty) && !self.is_occupied && self.assigned_ms < cutoff_ms;
        if has_consumer_members || is_idle || matches!(self.phase, Phase::Stable) {
            self.subscribed_topics()
        } else {
            None
        }
    }

    /// Returns the topics that the members subscribe to, or `None` if a member is not a consumer.
    pub(crate) fn subscribed_topics(&self) -> Option<HashSet<String>> {
        if let Some(consumer) = self.consumer.as_ref().filter(|group| group.member_count() > 0) {
            return Some(consumer.subscribed_topics().cloned().collect());
        }
        let mut topics = HashSet::new();
        for (_, member) in self.members.iter() {
            if self.protocol_type != CONSUMER_PROTOCOL_TYPE {
                return None;
            }
            topics.extend(subscribed_topics(&member.metadata(&self.protocol))?);
        }
        Some(topics)
    }
}
