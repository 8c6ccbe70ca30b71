//! Estimates when segments were sealed, tolerating wrong clocks. Used for retention and for lookups by timestamp.

use std::collections::VecDeque;

use walrus_common::records::kafka::TIME_AHEAD_MS_MAX;
use walrus_common::types::Offset;

use super::{PartitionInfo, Phase, SegmentInfo};

/// Maximum difference between two correct clocks.
const SKEW_MS_MAX: u64 = 60_000;
/// Allowance for a leader's clock being set back while it timestamps appends.
const SET_BACK_MS: u64 = 10_000;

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
        let (mut ended, mut last_is_known) = (Vec::with_capacity(info.segments.len()), false);
        let (mut latest, mut waiting) = (0, Vec::new());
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

/// A segment that may hold records at or after a given timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    /// Position in the chain.
    pub number: u64,
    pub base_offset: Offset,
    /// Offset after the last record, or `u64::MAX` for the last segment.
    pub end: Offset,
    /// Earliest time at which a matching record can have been appended, in milliseconds since the Unix epoch by the
    /// leader's clock.
    pub appended_ms: u64,
}

impl Candidate {
    /// Returns the earliest append time of a record with a timestamp of `time_ms` or later. `ahead_ms` bounds how far
    /// timestamps are ahead of the leader's clock; `None` assumes the largest lead that is accepted.
    pub fn appended_since(time_ms: u64, ahead_ms: Option<u64>) -> u64 {
        time_ms.saturating_sub(ahead_ms.unwrap_or(TIME_AHEAD_MS_MAX as u64) + SET_BACK_MS)
    }

    /// Returns, in order, the segments that their seal times do not rule out. Record timestamps come from producers,
    /// whose clocks may be ahead.
    pub fn all(info: &PartitionInfo, now_ms: u64, time_ms: u64) -> VecDeque<Candidate> {
        let sealed = SealTimes::of(info, now_ms, u64::MAX).ended.into_iter();
        let ends = sealed.chain([(Offset(u64::MAX), u64::MAX)]);
        let candidate = |(segment, (end, ended_ms)): (&SegmentInfo, (Offset, u64))| {
            let appended_ms = Candidate::appended_since(time_ms, segment.ahead_ms);
            let (number, base_offset) = (segment.number, segment.base_offset);
            let may_hold = ended_ms.saturating_add(SKEW_MS_MAX) >= appended_ms;
            may_hold.then_some(Candidate { number, base_offset, end, appended_ms })
        };
        info.segments.iter().zip(ends).filter_map(candidate).collect()
    }
}
