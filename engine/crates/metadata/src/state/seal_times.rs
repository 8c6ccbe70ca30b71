//! Estimates when segments were sealed, tolerating wrong clocks. Used for retention.

use walrus_common::types::Offset;

use super::{PartitionInfo, Phase};

/// Maximum difference between two correct clocks.
const SKEW_MS_MAX: u64 = 60_000;

/// The estimated seal times of a partition's segments.
///
/// Each open and seal time comes from some node's clock, which may have been wrong at that moment. Times must increase
/// along the chain, so a time in the future, or well before an earlier one, is discarded and the next plausible time is
/// used instead. As a result no estimate is too early, and the estimates never decrease.
pub struct SealTimes {
    /// The end offset of each sealed segment, with the latest time at which it can have been sealed.
    pub ended: Vec<(Offset, u64)>,
    /// True if the open time of the last segment is plausible.
    pub last_is_known: bool,
}

impl SealTimes {
    /// Computes the estimates as of `now_ms`. `limit_ms` is the age that the caller will compare them with; the
    /// tolerated clock skew is at most an eighth of it.
    pub fn of(info: &PartitionInfo, now_ms: u64, limit_ms: u64) -> Self {
        let skew_ms = SKEW_MS_MAX.min(limit_ms / 8);
        let mut ended = Vec::with_capacity(info.segments.len());
        let mut last_is_known = false;
        let mut latest = 0;
        let mut waiting = Vec::new();
        let mut observe = |time: u64, end: Option<Offset>| {
            waiting.extend(end);
            let plausible = time <= now_ms + skew_ms && time + skew_ms >= latest;
            if plausible {
                latest = latest.max(time);
                ended.extend(waiting.drain(..).map(|end| (end, latest)));
            }
            plausible
        };

        for segment in &info.segments {
            last_is_known = observe(segment.opened_at_ms, None);
            if let Phase::Sealed { count, at_ms, .. } = segment.phase {
                observe(at_ms, Some(segment.base_offset + count));
            }
        }

        ended.extend(waiting.into_iter().map(|end| (end, now_ms)));
        SealTimes { ended, last_is_known }
    }
}
