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
use walrus_metadata::state::{SegmentInfo, TopicConfig};

use super::rollover;
use crate::log::Log;
use crate::log::partition::Partition;

/// Gives the partition its topic's current settings.
pub(super) fn apply(log: &Arc<Log>, partition: &Arc<Partition>, config: &TopicConfig, last: &SegmentInfo) {
    if *partition.config() != *config {
        // Stop the segment before the new rules take effect. If the old `min.insync.replicas` exceeded the segment's
        // replicas, its commit quorum ignores that minimum. A lowered minimum would then admit writes, and the segment
        // could commit them on fewer replicas than the new minimum.
        roll_over_if_outdated(log, partition, config, last);
        partition.configure(config);
    }
}

/// Returns the number of replicas that must store a record of this segment before the leader commits it.
pub(super) fn commit_quorum(config: &TopicConfig, segment: &SegmentInfo) -> usize {
    let needed = config.commit_quorum(segment.write_quorum as usize, segment.replicas.len());
    if injected_bugs::is_on(Bug::AckedByOne) { 1 } else { needed }
}

/// Starts a rollover if this node leads the `last` segment and it contradicts `config`.
pub(super) fn roll_over_if_outdated(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    config: &TopicConfig,
    last: &SegmentInfo,
) {
    // A segment that is already sealed or fenced commits nothing more.
    let Some(open) = partition.led_segment().filter(|open| open.spec().uid.number == last.number) else { return };
    let spec = open.spec();
    let is_outdated = spec.durability != config.effective_durability()
 || last.mirrored != config.is_mirror()
        // A segment that is smaller than necessary does no harm.
        || spec.segment_bytes > config.effective_segment_bytes()
        || log.led.get(spec.uid).is_some_and(|(_, leading)| leading.needed != commit_quorum(config, last));
    if is_outdated {
        rollover::start(log, partition, &open, None);
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use std::path::Path;

    use walrus_common::types::{Durability, TopicSettings};
    use walrus_metadata::state::segment_spec::segment_spec;

    use crate::broker::settings::Change;
    use crate::broker::topics;
    use crate::node::test_nodes::{Running, eventually};

    #[test]
    fn records_written_after_a_change_have_the_new_durability_and_earlier_segments_keep_theirs() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
        let nodes = Running::start_cluster(&dirs.each_ref().map(|dir| dir.path() as &Path));
        let mut client = nodes[0].client();
        let settings = TopicSettings { durability: Some(Durability::PageCache), ..TopicSettings::default() };
        client.register("t", settings).expect("is registered");
        client.put("t", b"first").expect("is stored");
        for (node, value) in nodes.iter().zip(["1", "9223372036854775807", "5"]) {
            let changes = [Change::set("flush.messages", Some(value))];
            eventually("the setting is changed", || {
                node.runtime.block_on(topics::configure(node.broker(), "t", &changes, false)).ok()
            });
            client.put("t", value.as_bytes()).expect("is stored");
        }
        let log = nodes[0].log();
        nodes[0].runtime.block_on(log.catch_up()).expect("there is a quorum");
        let durabilities = log.context.metadata.view(|state| {
            let (info, config) = (state.named("t"), &state.topics["t"].config);
            [0, 1, 2, 3].map(|offset| {
                let segment = info.segments.iter().rfind(|segment| segment.base_offset.0 <= offset);
                segment_spec(info.id, config, segment.expect("the record has a segment")).durability
            })
        });
        assert_eq!(
            durabilities,
            [Durability::PageCache, Durability::Synced, Durability::PageCache, Durability::Synced]
        );
    }
}
