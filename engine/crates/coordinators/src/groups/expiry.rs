//! Decides when committed offsets expire. [`Coordinator::maintain`] deletes them.

use std::cell::LazyCell;

use super::coordinator::Coordinator;
use super::group::Group;
use super::pending::PendingOffsets;
use super::records::TopicPartition;

impl Coordinator {
    /// Returns the partitions whose offsets have expired or that were deleted. May name a partition twice.
    pub(super) fn obsolete_offsets<'a>(
        &self,
        name: &str,
        group: &'a Group,
        pending: &PendingOffsets,
        cutoff_ms: u64,
    ) -> Vec<&'a TopicPartition> {
        let mut obsolete = group.expired_offsets(cutoff_ms);
        self.context.metadata.view(|known| {
            let deleted = group.offsets.iter().filter(|(_, offset)| known.is_deleted(offset.partition_id));
            obsolete.extend(deleted.map(|(partition, _)| partition));
        });
        // Keep an offset while a transaction has a pending one for the same partition, because the tombstone would
        // delete the pending offset too.
        obsolete.retain(|partition| !pending.has(name, partition));
        obsolete
    }
}

impl Group {
    /// Returns the partitions whose offsets were committed before `cutoff_ms` and are abandoned: either the group has
    /// been empty since then, or it is stable and no member subscribes to their topic. These are Kafka's rules for
    /// `offsets.retention.minutes`.
    pub(super) fn expired_offsets(&self, cutoff_ms: u64) -> Vec<&TopicPartition> {
        let is_settled = match &self.consumer {
            Some(consumer) => consumer.is_settled(cutoff_ms),
            None => self.classic.is_settled(cutoff_ms),
        };
        let in_use = LazyCell::new(|| self.subscribed_topics());
        let is_abandoned = |topic: &str| is_settled && in_use.as_ref().is_some_and(|topics| !topics.contains(topic));
        let old = self.offsets.iter().filter(|(_, offset)| offset.time_ms < cutoff_ms);
        old.map(|(partition, _)| partition).filter(|partition| is_abandoned(&partition.topic)).collect()
    }
}
