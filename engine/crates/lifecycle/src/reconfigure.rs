//! Applies a topic's changed settings to a partition, including its open segment.
//!
//! A segment's durability, commit quorum and size are fixed when it is opened, because its replicas and a later
//! recovery depend on them. The leader therefore rolls over a segment that contradicts the settings.
//!
//! **Invariant:** once a node has reconciled a change, it accepts no record into a segment that is less durable than
//! the new settings require. The reconciler stops such a segment before it reports the change as applied, and the
//! request that made the change waits for that report from every leader.

use std::sync::Arc;

use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::types::Durability;
use walrus_metadata::state::{SegmentInfo, TopicConfig};
use walrus_partitions::partition::Partition;
use walrus_partitions::{Log, rollover};

/// Gives the partition its topic's current settings.
pub(crate) fn apply(log: &Arc<Log>, partition: &Arc<Partition>, config: &TopicConfig, last: &SegmentInfo) {
    if *partition.config() != *config {
        // Stop the segment before the new rules take effect. If the old `min.insync.replicas` exceeded the segment's
        // replicas, its commit quorum ignores that minimum. A lowered minimum would then admit writes, and the segment
        // could commit them on fewer replicas than the new minimum.
        roll_over_if_outdated(log, partition, config, last);
        partition.configure(config);
    }
}

/// Returns the number of replicas that must store a record of this segment before the leader commits it.
pub(crate) fn commit_quorum(config: &TopicConfig, segment: &SegmentInfo) -> usize {
    let needed = config.commit_quorum(segment.write_quorum as usize, segment.replicas.len());
    if injected_bugs::is_on(Bug::AckedByOne) { 1 } else { needed }
}

/// Starts a rollover if this node leads the `last` segment and it contradicts `config`.
pub(crate) fn roll_over_if_outdated(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    config: &TopicConfig,
    last: &SegmentInfo,
) {
    // A segment that is already sealed or fenced commits nothing more.
    let Some(open) = partition.led_segment().filter(|open| open.spec().uid.number == last.number) else { return };
    let spec = open.spec();
    // Transactions may be the reason for a synced segment, and then the next one would be synced too.
    let may_stay_synced = spec.durability == Durability::Synced && partition.is_transactional();
    let is_outdated = spec.durability != config.effective_durability() && !may_stay_synced
        || last.mirrored != config.is_mirror()
        // A segment that is smaller than necessary does no harm.
        || spec.segment_bytes > config.effective_segment_bytes()
        || log.led().get(spec.uid).is_some_and(|(_, leading)| leading.needed != commit_quorum(config, last));
    if is_outdated {
        rollover::start(log, partition, &open, None);
    }
}
