//! Limits the small segments that a low `segment.ms` or `max.compaction.lag.ms` makes in the topics of one user.
//!
//! Without a limit, a user who writes one record to each partition could add a segment per partition to every node's
//! metadata in every round of retention. Postponing such a rollover is cheap: it delays compaction, but no writer.

use std::collections::BTreeMap;
use std::sync::Arc;

use walrus_common::collections::SortCold;
use walrus_common::platform::clock::now_ms;
use walrus_metadata::state::TopicConfig;
use walrus_partitions::Log;
use walrus_partitions::partition::Partition;

/// Each owner gets one early rollover in this time on each node, but at least one per round.
const INTERVAL_MS: u64 = 200;
/// A segment of this age is never postponed.
const AGE_MAX_MS: u64 = 3_600_000;

/// A rollover that may be postponed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Early {
    opened_at_ms: u64,
    owner: String,
}

/// Returns those of the `aged` partitions that may roll over in this round.
pub(crate) fn admit(log: &Log, aged: Vec<Arc<Partition>>) -> Vec<Arc<Partition>> {
    let classified = aged.into_iter().map(|partition| (classify(log, &partition), partition)).collect();
    select(classified, log.context().config.monitor_check_ms.div_ceil(INTERVAL_MS).max(1))
}

fn classify(log: &Log, partition: &Partition) -> Option<Early> {
    let owner = partition.config().owner.clone()?;
    let is_small = partition.led_segment()?.size_bytes() < TopicConfig::SMALL_SEGMENT_BYTES;
    let opened_at_ms =
        log.context().metadata.view(|state| Some(state.partition_by_id(partition.id)?.last().opened_at_ms))?;
    (is_small && now_ms().abs_diff(opened_at_ms) < AGE_MAX_MS).then_some(Early { opened_at_ms, owner })
}

/// Returns all rollovers that are not early, and at most `per_owner` early ones for each owner. The oldest segments go
/// first, so that every partition eventually gets its turn.
fn select<T>(mut aged: Vec<(Option<Early>, T)>, per_owner: u64) -> Vec<T> {
    aged.sort_cold_by(|(a, _), (b, _)| a.cmp(b));
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    let mut has_turn = |early: Early| {
        let count = counts.entry(early.owner).or_default();
        *count += 1;
        *count <= per_owner
    };
    aged.into_iter().filter_map(|(early, partition)| early.is_none_or(&mut has_turn).then_some(partition)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_owner_rolls_over_its_oldest_segments_first() {
        let early = |owner: &str, opened_at_ms| (Some(Early { opened_at_ms, owner: owner.to_owned() }), opened_at_ms);
        let aged = vec![early("a", 5), early("b", 6), (None, 1), early("a", 4), (None, 2)];
        assert_eq!(select(aged, 1), [1, 2, 4, 6]);
    }
}
