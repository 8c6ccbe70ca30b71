//! Translates a segment's metadata into the [`SegmentSpec`] that the store needs.

use walrus_common::types::{Durability, PartitionId};
use walrus_store::SegmentSpec;
use walrus_store::format::DATA_START;

use super::{SegmentInfo, TopicConfig};

/// Number of offsets at which a segment of a mirror rolls over. The store counts a hole like records, so a sparse log
/// would reach the topic's own limit with nearly every batch.
pub(super) const MIRRORED_OFFSETS: u64 = 1 << 40;

/// Returns the size of a segment file without its header, which would dominate in small segments.
pub fn record_bytes(file_bytes: u64) -> u64 {
    file_bytes.saturating_sub(DATA_START)
}

/// Builds the store's description of a segment. Its durability is the same for every version of `config`, so all nodes
/// agree on it, however far each has applied the metadata.
pub fn segment_spec(partition_id: PartitionId, config: &TopicConfig, segment: &SegmentInfo) -> SegmentSpec {
    SegmentSpec {
        uid: segment.uid(partition_id),
        epoch: segment.epoch,
        durability: if segment.flush { Durability::Synced } else { config.durability },
        segment_entries: if segment.mirrored { MIRRORED_OFFSETS } else { config.segment_entries },
        segment_bytes: config.effective_segment_bytes(),
    }
}
