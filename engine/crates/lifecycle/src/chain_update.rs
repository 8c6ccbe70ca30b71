//! Updates a partition's local chain of segments from the metadata, for the [reconciler](super::reconciler). The work
//! depends on the number of segments that changed, not on the length of the chain.

use std::sync::Arc;
use std::time::Duration;

use walrus_common::types::SegmentUid;
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{INTERNAL_TOPICS, PartitionInfo, Phase, SegmentInfo};
use walrus_partitions::Log;
use walrus_partitions::partition::{Evicted, Partition, SegmentEntry};
use walrus_store::Segment;

/// How long the leader keeps replicating a sealed segment to lagging followers.
const LINGER: Duration = Duration::from_secs(5);
/// Interval between checks of whether those followers have caught up.
const LINGER_CHECK: Duration = Duration::from_millis(50);

/// Updates a partition's chain to match the metadata. `info` holds an excerpt of the segments, which is complete from
/// the number `complete_from`. Returns the segments whose local replicas are no longer needed.
pub(crate) fn follow(
    log: &Arc<Log>,
    partition: &Partition,
    info: &PartitionInfo,
    complete_from: u64,
) -> Vec<SegmentUid> {
    let mut removed: Vec<SegmentEntry> = Vec::new();
    let mut unwanted: Vec<SegmentUid> = Vec::new();
    partition.change(|chain| {
        chain.log_start_offset = info.first_offset();
        chain.evicted = Evicted::of(info);
        chain.gaps.clone_from(&info.lost);
        chain.has_open_loss = info.has_open_loss();
        chain.transactions = info.transactions;
        chain.losses = info.losses;
        chain.swaps = info.compaction.swaps;

        let trimmed = chain.segments.partition_point(|entry| entry.number < info.segments[0].number);
        removed.extend(chain.segments.drain(..trimmed));

        let mut old = chain.segments.split_off(chain.segments.partition_point(|entry| entry.number < complete_from));
        for segment in &info.segments {
            chain.history.record(segment, log.context().config.node_id);
            if segment.number < complete_from {
                let index = chain.segments.binary_search_by_key(&segment.number, |entry| entry.number);
                let entry = &mut chain.segments[index.expect("an earlier pass has added the segment")];
                let known = (entry.rewrite == segment.rewrite).then(|| entry.clone());
                let before = std::mem::replace(entry, follow_segment(log, partition, segment, known, &mut unwanted));
                if before.rewrite != segment.rewrite {
                    removed.push(before);
                }
                continue;
            }

            let mut entry = None;
            while let Some(next) = old.pop_front_if(|next| next.number <= segment.number) {
                if next.uid(info.id) == segment.uid(info.id) {
                    entry = Some(next);
                } else {
                    // The segment was sealed without records, has lost all of them, or was replaced by compaction.
                    removed.push(next);
                }
            }
            chain.segments.push_back(follow_segment(log, partition, segment, entry, &mut unwanted));
        }
        removed.extend(old);

        if cfg!(debug_assertions) {
            info.segments.iter().for_each(|segment| chain.check_segment(info.id, segment.number));
        }

        let output = info.compaction.output().filter(|output| log.replicas().is_named(&output.replicas));
        let before = std::mem::replace(&mut chain.output, output.map(|output| output.uid(info.id)));
        unwanted.extend(before.filter(|uid| chain.output != Some(*uid) && chain.entry(*uid).is_none()));
    });

    if let Some(state) = partition.used_transactions() {
        state.writes().advance_to(info.last().number);
    }
    abandon_unfinished(info, &removed);
    unwanted.extend(removed.into_iter().map(|entry| entry.uid(partition.id)));
    unwanted
}

/// Returns true if a segment left the chain because it was empty, in which case its successor has the same base offset.
///
/// Otherwise retention or compaction removed it. Producers may still be waiting here for records in such a segment,
/// because after a pause, a node can learn of the seal and the removal in the same pass. Those records may have been
/// committed, so the producers must not get a response that says they were not stored.
fn was_empty(info: &PartitionInfo, entry: &SegmentEntry) -> bool {
    let next = info.segments.partition_point(|segment| segment.number <= entry.number);
    next < info.segments.len() && info.segments[next].base_offset == entry.base_offset
}

/// Stops writes to the incomplete replicas of removed segments. Complete replicas stay readable. Blocks.
fn abandon_unfinished(info: &PartitionInfo, removed: &[SegmentEntry]) {
    for entry in removed {
        if let Some(segment) = &entry.segment
            && entry.sealed_count.is_none_or(|count| segment.local_end() < count)
        {
            if !was_empty(info, entry) {
                segment.fail_waiters();
            }
            segment.abandon();
        }
    }
}

/// Returns true if the partition is about to lose segments because a client has deleted their records.
pub(crate) fn deletes_segments(partition: &Partition, info: &PartitionInfo) -> bool {
    let first = &info.segments[0];
    let is_trimmed = partition.chain().segments.front().is_some_and(|known| known.number < first.number);
    // With tiered storage, retention and eviction advance the log start offset too.
    let is_by_request = info.log_start_offset >= first.base_offset && info.offloaded.is_none();
    is_trimmed && is_by_request && !INTERNAL_TOPICS.contains(&&*info.topic)
}

/// Updates one chain entry from the metadata. A replica that is no longer needed is only added to `unwanted`, because
/// deleting it is slow and the chain is locked.
fn follow_segment(
    log: &Arc<Log>,
    partition: &Partition,
    segment: &SegmentInfo,
    entry: Option<SegmentEntry>,
    unwanted: &mut Vec<SegmentUid>,
) -> SegmentEntry {
    let mut entry = entry.unwrap_or(SegmentEntry {
        number: segment.number,
        rewrite: segment.rewrite,
        mirrored: segment.mirrored,
        epoch: segment.epoch,
        base_offset: segment.base_offset,
        sealed_count: None,
        segment: None,
    });
    entry.epoch = segment.epoch;
    entry.base_offset = segment.base_offset;

    if let Phase::Sealed { count, .. } = segment.phase {
        let named = log.replicas().is_named(&segment.replicas);
        let before = entry.sealed_count.replace(count);
        if before.is_some_and(|before| before != count) {
            // A recorded data loss has shortened the segment, so it needs a new handle.
            log.replicas().remove(entry.uid(partition.id));
            entry.segment = None;
        }

        let fresh = before.is_none();
        if fresh {
            entry.segment = end(log, partition, segment, count, entry.segment.take());
        } else if named && entry.segment.is_none() {
            entry.segment = Some(log.store().sealed(segment_spec(partition.id, &partition.config(), segment), count));
        }

        // Discard the local replica if the segment was just sealed without this node, or if the replica has moved away.
        // A file that repair is still fetching matches neither case and must be kept: it is not attached to the chain,
        // and joins the replica set only once it is complete.
        if !named && (fresh || entry.segment.is_some()) {
            unwanted.push(entry.uid(partition.id));
            entry.segment = None;
        }
    }
    entry
}

/// Ends the local replica of a newly sealed segment at `count` records, and returns its handle.
fn end(
    log: &Arc<Log>,
    partition: &Partition,
    segment: &SegmentInfo,
    count: u64,
    replica: Option<Segment>,
) -> Option<Segment> {
    let uid = segment.uid(partition.id);
    let opened = log.replicas().remove(uid).map(|replica| replica.segment);
    // End both handles if there are two. A recovery reopens a failed replica with a new handle, while producers still
    // wait on the old one for their outcome.
    opened.iter().chain(&replica).for_each(|replica| replica.end_at(count));
    let replica = opened.or(replica);
    release(log, uid, count);
    match replica {
        None if log.replicas().is_named(&segment.replicas) => {
            Some(log.store().sealed(segment_spec(partition.id, &partition.config(), segment), count))
        }
        replica => replica,
    }
}

/// Stops replicating a sealed segment once all followers have caught up, or after [`LINGER`].
fn release(log: &Arc<Log>, uid: SegmentUid, count: u64) {
    let Some((_, leading)) = log.led().get(uid) else { return };
    let log = Arc::clone(log);
    tokio::spawn(async move {
        let deadline = tokio::time::Instant::now() + LINGER;
        while leading.lacking(count) && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(LINGER_CHECK).await;
        }
        log.led().remove(uid);
    });
}
