//! Decides when committed offsets expire, and has the coordinators delete them.
//!
//! *Invariant:* unless `--group-retention-ms` is set, an offset expires only once it lies before the start of its log.

use std::cell::LazyCell;
use std::sync::Arc;

use tokio::time::Instant;
use walrus_common::platform::clock::now_ms;
use walrus_common::wall_clock::WallClock;
use walrus_context::jobs::{BoxFuture, Job, JobKind, JobResult, Outcome, Pace, Subject};
use walrus_metadata::state::State as Metadata;
use walrus_partitions::partition::{Partition, Route};

use super::Coordinators;
use super::coordinator::Coordinator;
use super::group::Group;
use super::pending::PendingOffsets;
use super::records::{StoredOffset, TopicPartition};
use crate::state_log::after_error;

/// Returns for how long a stored offset stands in for the commits that repeat it. Offsets are kept for this much longer
/// than `retention_ms`, so that none expires within that time after its last commit.
pub(super) fn renewal_ms(retention_ms: u64) -> u64 {
    const HOUR_MS: u64 = 3_600_000;
    if retention_ms == 0 { HOUR_MS } else { (retention_ms / 16).min(HOUR_MS) }
}

/// The job that removes expired offsets, members and groups.
pub struct GroupCleanupJob {
    groups: Arc<Coordinators>,
    clock: WallClock,
}

impl GroupCleanupJob {
    pub fn new(groups: Arc<Coordinators>) -> Self {
        GroupCleanupJob { clock: groups.context.wall_clock(), groups }
    }
}

impl Job for GroupCleanupJob {
    fn pace(&self) -> Pace {
        Pace::every(self.groups.context.check_interval(), 1)
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        let GroupCleanupJob { groups, clock } = self;
        Box::pin(async move {
            let retention_ms = groups.context.config.group_unused_ms();
            clock.observe(now_ms(), Instant::now());
            // Expire nothing while the wall clock has recently jumped. A jump forwards would make recent offsets look
            // old.
            let trusted_ms = clock.trusted(retention_ms).filter(|_| retention_ms > 0);
            let cutoff_ms = trusted_ms
                .map_or(0, |now_ms| now_ms.saturating_sub(retention_ms).saturating_sub(renewal_ms(retention_ms)));
            // Includes the partitions that other nodes lead: their coordinators release the state they still hold.
            for partition in groups.partitions() {
                let subject = Subject::Partition(partition.id);
                let input = (groups.for_partition(&partition), partition, cutoff_ms);
                groups.context.jobs.submit(JobKind::GroupCleanup, subject, input, clean_up);
            }
            Ok(Outcome::Done)
        })
    }
}

async fn clean_up((coordinator, partition, cutoff_ms): (Arc<Coordinator>, Arc<Partition>, u64)) -> JobResult {
    if partition.route() == Route::Wait {
        return Ok(Outcome::Postponed);
    }
    coordinator.maintain(cutoff_ms).await.map_or_else(|_| after_error(&partition), |()| Ok(Outcome::Done))
}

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
            if self.context.config.keeps_positions_in_log() {
                obsolete.retain(|partition| is_before_log(known, &group.offsets[*partition]));
            }
            let deleted = group.offsets.iter().filter(|(_, offset)| known.is_deleted(offset.partition_id));
            obsolete.extend(deleted.map(|(partition, _)| partition));
        });
        // Keep an offset while a transaction has a pending one for the same partition, because the tombstone would
        // delete the pending offset too.
        obsolete.retain(|partition| !pending.has(name, partition));
        obsolete
    }
}

/// Returns true if retention has deleted the record at this offset, also from the bucket.
fn is_before_log(metadata: &Metadata, offset: &StoredOffset) -> bool {
    let partition = metadata.partition_by_id(offset.partition_id);
    partition.is_some_and(|info| offset.committed.offset < info.first_offset().0 as i64)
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
