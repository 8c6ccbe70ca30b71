//! A segment of a chain as the store needs to know it.

use walrus_common::types::SegmentUid;
use walrus_store::SegmentSpec;
use walrus_store::format::DATA_START;

use super::{SegmentInfo, TopicConfig};

/// Segments that make up as much as a topic is to keep: whole ones go, so they must be much smaller.
const SEGMENTS_KEPT_MIN: u64 = 8;

/// Bytes of a segment's records: a file begins with a header, which would count for much in small ones.
pub fn record_bytes(file_bytes: u64) -> u64 {
    file_bytes.saturating_sub(DATA_START)
}

/// What the store needs to know about a segment.
pub fn segment_spec(partition_id: u64, config: &TopicConfig, segment: &SegmentInfo) -> SegmentSpec {
    let share_of_kept = config.retention_bytes.map_or(u64::MAX, |kept| DATA_START + (kept / SEGMENTS_KEPT_MIN).max(1));
    SegmentSpec {
        uid: SegmentUid { partition_id, number: segment.number },
        epoch: segment.epoch,
        durability: config.durability,
        segment_entries: config.segment_entries,
        segment_bytes: config.segment_bytes.min(share_of_kept),
    }
}
