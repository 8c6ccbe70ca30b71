//! When the segments of a topic were sealed, although clocks may be wrong.

use std::collections::VecDeque;

use walrus_common::records::kafka::TIME_AHEAD_MS_MAX;
use walrus_common::types::Offset;

use super::{PartitionInfo, Phase, SegmentInfo};

/// The clocks of two nodes may differ by this much without one being wrong.
const SKEW_MS_MAX: u64 = 60_000;
/// A clock may have been set back by this much while it timed what was appended.
const SET_BACK_MS: u64 = 10_000;

/// When the segments of a chain were sealed.
///
/// Each opening and each sealing was timed by the clock of some node, which may have been wrong just then. The
/// times along a chain rise, so one that lies in the future, or well before an earlier one, is not believed:
/// the next that is counts in its place. So none of them is too early, and none is later than what came after it.
pub struct SealTimes {
    /// The end of each sealed segment, with the latest time at which it can have been sealed.
    pub ended: Vec<(Offset, u64)>,
    /// Is the time believed at which the last segment was opened?
    pub last_is_known: bool,
}

impl SealTimes {
    /// As of `now_ms`. Where less than eight minutes matter (`limit_ms`), clocks may differ by less.
    pub fn of(info: &PartitionInfo, now_ms: u64, limit_ms: u64) -> Self {
        let skew_ms = SKEW_MS_MAX.min(limit_ms / 8);
        let (mut ended, mut last_is_known) = (Vec::with_capacity(info.segments.len()), false);
        let (mut latest, mut waiting) = (0, Vec::new());
        let mut note = |time: u64, end: Option<Offset>| {
            waiting.extend(end);
            let believed = time <= now_ms + skew_ms && time + skew_ms >= latest;
            if believed {
                latest = latest.max(time);
                ended.extend(waiting.drain(..).map(|end| (end, latest)));
            }
            believed
        };
        for segment in &info.segments {
            last_is_known = note(segment.opened_at_ms, None);
            if let Phase::Sealed { count, at_ms, .. } = segment.phase {
                note(at_ms, Some(segment.base_offset + count));
            }
        }
        ended.extend(waiting.into_iter().map(|end| (end, now_ms)));
        SealTimes { ended, last_is_known }
    }
}

/// A segment that may hold records of a time or later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    /// Its number in the chain.
    pub number: u64,
    /// Offset of its first record.
    pub base_offset: Offset,
    /// Offset behind its last record; the highest there is for the last segment.
    pub end: Offset,
    /// They were appended at this time or later, in milliseconds since 1970, by the clock of its leader.
    pub appended_ms: u64,
}

impl Candidate {
    /// When a record of `time_ms` or later was appended at the earliest, if the times of records are ahead of their leader's
    /// clock by `ahead_ms` at most. `None`: nobody knows.
    pub fn appended_since(time_ms: u64, ahead_ms: Option<u64>) -> u64 {
        time_ms.saturating_sub(ahead_ms.unwrap_or(TIME_AHEAD_MS_MAX as u64) + SET_BACK_MS)
    }

    /// In order, as far as the seals tell. Records bear the times of their producers, whose clocks may be ahead.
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
