//! Decides from the metadata alone what tiered storage has to do for a partition.

use walrus_common::types::Offset;
use walrus_common::wall_clock::WallClock;
use walrus_metadata::state::segment_spec::record_bytes;
use walrus_metadata::state::{OldestSegment, PartitionInfo, Phase, SegmentInfo, TopicConfig};

use crate::log::lifecycle::retention;

/// A pass ends at the segment with which it has uploaded this much, and likewise for eviction. A failure then costs
/// little, and one partition does not hold up the others for long.
const PASS_BYTES_MAX: u64 = 1 << 30;
const PASS_SEGMENTS_MAX: usize = if cfg!(feature = "sim") { 3 } else { 256 };

/// All that the decisions depend on.
pub(super) struct Facts<'a> {
    pub(super) info: &'a PartitionInfo,
    pub(super) config: &'a TopicConfig,
    /// The [version](walrus_metadata::state::TopicInfo::configured) of `config`.
    pub(super) configured: u64,
    /// Size of the open segment's file.
    pub(super) open_bytes: u64,
    pub(super) clock: &'a WallClock,
    /// Minimum time between two uploads of a partition whose files compaction has replaced.
    pub(super) recapture_ms: u64,
}

/// What the next manifest lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Plan {
    /// The segments of the current one that are not deleted.
    Restate,
    /// The evicted segments, and the files of the chain up to an offset.
    Upload {
        /// A manifest that ends earlier must not be installed.
        required_end: Offset,
        end: Offset,
        evict_before: Offset,
    },
}

impl Plan {
    /// Returns a plan that evicts offloaded segments up to `upto`, or as many as fit in one pass, and adds none.
    pub(super) fn evicting(info: &PartitionInfo, upto: Offset) -> Self {
        let end = info.offloaded_end();
        Plan::Upload { required_end: end, end, evict_before: limited_end(info, Offset(0), upto) }
    }
}

impl Facts<'_> {
    /// Returns `None` if the current manifest is up to date, and no segment is due for eviction.
    pub(super) fn plan(&self) -> Option<Plan> {
        let info = self.info;
        let is_outdated = info.offloaded.as_deref().is_some_and(|offloaded| {
            let has_deleted_records = offloaded.log_start_offset < info.first_offset().min(offloaded.end);
            has_deleted_records || offloaded.configured != self.configured
        });
        let Some(tiering) = self.config.tiering() else { return is_outdated.then_some(Plan::Restate) };

        let offloaded_end = info.offloaded_end();
        let mut required_end = offloaded_end;
        if info.compaction.swaps != info.offloaded.as_deref().map_or(0, |offloaded| offloaded.swaps) {
            let at_ms = info.offloaded.as_deref().map(|offloaded| offloaded.at_ms);
            if at_ms.is_some_and(|at_ms| self.clock.now_ms().saturating_sub(at_ms) < self.recapture_ms) {
                return None;
            }
            // A compacted segment lacks the values that later ones supersede, so a part of the chain would lack keys.
            required_end = info.last().base_offset;
        }
        let end = required_end.max(limited_end(info, offloaded_end, info.stable_end()));

        let by_size =
            tiering.local_retention_bytes.and_then(|limit| retention::too_large(info, limit, self.open_bytes));
        let by_age = tiering.local_retention_ms.and_then(|limit| {
            retention::too_old(info, limit, retention::max_ahead_ms(self.config), self.clock.trusted(limit)?)
        });
        let evict_before = limited_end(info, Offset(0), by_size.max(by_age).unwrap_or_default().min(info.stable_end()));
        let evict_before = evict_before.min(end);

        let has_uploads = info.segments_below(end) > info.segments_below(offloaded_end);
        let has_evictions = info.segments_below(evict_before) > 0;
        (has_uploads || has_evictions || is_outdated).then_some(Plan::Upload { required_end, end, evict_before })
    }

    /// Returns the offset up to which the topic's retention deletes evicted segments. `segments` are the first ones of
    /// the current manifest. The chain is left to [`retention`].
    pub(super) fn expired_end(&self, segments: impl Iterator<Item = OldestSegment>) -> Option<Offset> {
        let info = self.info;
        let offloaded = info.evicted().filter(|_| !self.config.is_mirror())?;
        let limit_bytes = self.config.effective_retention_bytes();
        let timed = self.config.effective_retention_ms().and_then(|limit| Some((limit, self.clock.trusted(limit)?)));
        let pending_bytes: u64 = pending_segments(info).map(bytes_of).sum();
        let mut kept_bytes = offloaded.bytes + pending_bytes + record_bytes(self.open_bytes);
        let evicted = segments.take_while(|segment| segment.end <= info.segments[0].base_offset);
        let expired = evicted.take_while(|segment| {
            kept_bytes = kept_bytes.saturating_sub(segment.bytes);
            segment.end <= info.first_offset()
                || limit_bytes.is_some_and(|limit| kept_bytes >= limit)
                || timed.is_some_and(|(limit, now_ms)| now_ms.saturating_sub(segment.age_from_ms) > limit)
        });
        expired.last().map(|segment| segment.end).filter(|end| *end > info.first_offset())
    }
}

/// Returns the sealed segments that follow the last offloaded record, oldest first.
pub fn pending_segments(info: &PartitionInfo) -> impl Iterator<Item = &SegmentInfo> {
    let offloaded = info.segments_below(info.offloaded.as_deref().map_or(Offset(0), |offloaded| offloaded.end));
    (offloaded..info.segments.len() - 1).map(|index| &info.segments[index])
}

/// Returns the end of the sealed segments between `from` and `upto` that fit in one pass, or `from` if there are none.
fn limited_end(info: &PartitionInfo, from: Offset, upto: Offset) -> Offset {
    let mut bytes = 0;
    let segments = (info.segments_below(from)..info.segments_below(upto)).map(|index| &info.segments[index]);
    let fitting = segments.take(PASS_SEGMENTS_MAX).take_while(|segment| {
        let fits = bytes < PASS_BYTES_MAX;
        bytes += bytes_of(segment);
        fits
    });
    fitting.last().and_then(SegmentInfo::sealed_end).unwrap_or(from)
}

fn bytes_of(segment: &SegmentInfo) -> u64 {
    if let Phase::Sealed { bytes, .. } = segment.phase { record_bytes(bytes) } else { 0 }
}
