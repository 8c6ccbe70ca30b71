//! Translates a segment's metadata into the [`SegmentSpec`] that the store needs.

use walrus_common::types::{PartitionId, SegmentUid};
use walrus_store::SegmentSpec;
use walrus_store::format::DATA_START;

use super::{SegmentInfo, TopicConfig};

/// Minimum number of segments that fit in `retention_bytes`. Retention deletes whole segments, so each must be much
/// smaller than the limit.
const SEGMENTS_KEPT_MIN: u64 = 8;

/// Returns the size of a segment file without its header, which would dominate in small segments.
pub fn record_bytes(file_bytes: u64) -> u64 {
    file_bytes.saturating_sub(DATA_START)
}

/// Builds the store's description of a segment, capping its size at a fraction of `retention_bytes`.
pub fn segment_spec(partition_id: PartitionId, config: &TopicConfig, segment: &SegmentInfo) -> SegmentSpec {
    let share_of_kept = config.retention_bytes.map_or(u64::MAX, |kept| DATA_START + (kept / SEGMENTS_KEPT_MIN).max(1));
    SegmentSpec {
        uid: SegmentUid { partition_id, number: segment.number },
        epoch: segment.epoch,
        durability: config.durability,
        segment_entries: config.segment_entries,
        segment_bytes: config.segment_bytes.min(share_of_kept),
    }
}
