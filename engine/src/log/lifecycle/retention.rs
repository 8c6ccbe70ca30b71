//! Retention: removing the oldest sealed segments of a topic by size, by age, and because their records were deleted.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::Offset;
use walrus_metadata::state::seal_times::SealTimes;
use walrus_metadata::state::segment_spec::record_bytes;
use walrus_metadata::state::{Command, PartitionInfo, Phase, State};

use super::rollover;
use crate::log::Log;
use crate::log::partition::Partition;

/// A wall clock that differs from the even one by more than this was set.
const JUMP_MS: u64 = 1000;
/// After a start, or after it was set, the wall clock must run evenly for so long before anything goes by it.
const EVEN_MS_MAX: u64 = 60_000;
/// With so many bytes, an open segment is closed once all its records were deleted. (Some programs delete what they have
/// read every half minute, and a new segment is news for every node.)
const DELETED_BYTES_MIN: u64 = 16 << 20;

/// Looks at every topic from time to time, until the broker stops: also in the midst of a look, which can take long while
/// nobody leads Raft.
pub async fn run(log: Arc<Log>) {
    tokio::select! {
        () = look_regularly(&log) => {}
        () = log.shutdown.stopping() => {}
    }
}

async fn look_regularly(log: &Arc<Log>) {
    let mut clock = WallClock::default();
    loop {
        tokio::time::sleep(Duration::from_millis(log.config.monitor_check_ms)).await;
        clock.look(now_ms(), Instant::now());
        let with_deleted = log.metadata.view(with_deleted_records);
        for topic in log.partitions.all() {
            let config = topic.config();
            if config.retention_ms.is_some() || config.retention_bytes.is_some() || with_deleted.contains(&topic.id) {
                retain(log, &topic, Some(&clock)).await;
            }
        }
    }
}

/// Topics whose first segment has records that were deleted.
fn with_deleted_records(state: &State) -> HashSet<u64> {
    let has_some =
        |info: &&PartitionInfo| info.segments.first().is_some_and(|first| first.base_offset < info.log_start_offset);
    state.topics.values().filter(has_some).map(|info| info.id).collect()
}

/// The topic goes on in a new segment, so the oldest one may be too many: a busy topic need not wait for the
/// next regular look.
pub fn rolled_over(log: &Arc<Log>, topic: &Arc<Partition>) {
    if topic.config().retention_bytes.is_some() {
        let (log, topic) = (Arc::clone(log), Arc::clone(topic));
        tokio::spawn(async move { retain(&log, &topic, None).await });
    }
}

/// Only the leader of the open segment looks after the rest. Without a clock nothing goes by its age. A compacted topic
/// has the last record of each key for ever, whatever its limits, and so far all others, too.
async fn retain(log: &Arc<Log>, topic: &Arc<Partition>, clock: Option<&WallClock>) {
    if topic.config().compact {
        return;
    }
    // Also while the disk is full: whatever frees space must run then.
    let Some(open) = topic.led_segment() else { return };
    let open_bytes = open.size_bytes();
    // A time by which something may go: the clock must have run evenly for a while.
    let now_ms = topic.config().retention_ms.and_then(|limit| clock?.trusted(limit));
    let plan = log.metadata.view(|state| {
        // A leader that was paused may still hold an open segment for which others have sealed: its size would count twice.
        let (_, info) =
            state.partition_by_id(topic.id).filter(|(_, info)| info.last().number == open.spec().uid.number)?;
        let upto = too_large(info, open_bytes).max(now_ms.and_then(|now_ms| too_old(info, now_ms))).max(deleted(info));
        // Settings that were changed elsewhere, or are changed before this is applied, may keep what would go now.
        let trim = upto.map(|upto| Command::Trim { partition_id: topic.id, upto, configured: Some(info.configured) });
        let is_deleted = info.last().base_offset + open.committed() <= info.log_start_offset;
        Some((trim, now_ms.map_or(Age::Young, |now_ms| age(info, now_ms)), is_deleted))
    });
    let Some((trim, age, is_deleted)) = plan else { return };
    // The files go once the metadata no longer name the segments.
    if let Some(trim) = trim
        && let Err(error) = log.metadata.propose(trim).await
    {
        tracing::error!(topic = %topic.name, %error, "retention could not be recorded");
    }
    let may_go = age == Age::Old || is_deleted && open_bytes >= DELETED_BYTES_MIN;
    if age == Age::Unknown || may_go && open.committed() > 0 {
        // Only sealed segments can go, so one is closed even if it is not full.
        rollover::start(log, topic, &open, None);
    }
}

/// Up to which offset the topic can do without its oldest segments: what is left is never less than was
/// asked for.
fn too_large(info: &PartitionInfo, open_bytes: u64) -> Option<Offset> {
    let limit = info.config.retention_bytes?;
    let sealed = info.segments.iter().filter_map(|segment| match segment.phase {
        Phase::Sealed { count, bytes, .. } => Some((segment.base_offset + count, record_bytes(bytes))),
        Phase::Open | Phase::Sealing { .. } => None,
    });
    let mut kept_bytes = record_bytes(open_bytes) + sealed.clone().map(|(_, bytes)| bytes).sum::<u64>();
    let expired = sealed.take_while(|(_, bytes)| {
        kept_bytes = kept_bytes.saturating_sub(*bytes);
        kept_bytes >= limit
    });
    expired.last().map(|(end_offset, _)| end_offset)
}

/// Up to which offset segments were sealed longer ago than records are kept.
fn too_old(info: &PartitionInfo, now_ms: u64) -> Option<Offset> {
    let limit = info.config.retention_ms?;
    let ended = SealTimes::of(info, now_ms, limit).ended;
    let expired = ended.into_iter().take_while(|(_, ended_ms)| now_ms.saturating_sub(*ended_ms) > limit);
    expired.last().map(|(end_offset, _)| end_offset)
}

/// Up to which offset all records were deleted, and their segments are still there.
fn deleted(info: &PartitionInfo) -> Option<Offset> {
    let sealed = info.segments.iter().map_while(|segment| match segment.phase {
        Phase::Sealed { count, .. } => Some(segment.base_offset + count),
        Phase::Open | Phase::Sealing { .. } => None,
    });
    sealed.take_while(|end_offset| *end_offset <= info.log_start_offset).last()
}

/// What is to be done with the open segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Age {
    /// Nothing.
    Young,
    /// It is closed if it has records.
    Old,
    /// It was opened by a clock that was wrong, and so tells nothing of those before it either: the next one
    /// will.
    Unknown,
}

fn age(info: &PartitionInfo, now_ms: u64) -> Age {
    let Some(limit) = info.config.retention_ms else { return Age::Young };
    if !SealTimes::of(info, now_ms, limit).last_is_known {
        Age::Unknown
    } else if now_ms.saturating_sub(info.last().opened_at_ms) > limit {
        Age::Old
    } else {
        Age::Young
    }
}

/// The wall clock, which may be set at any time, beside one that runs evenly.
#[derive(Debug, Default)]
pub struct WallClock {
    /// Both at the first look since the wall clock last jumped.
    since: Option<(u64, Instant)>,
    now_ms: u64,
    even_for_ms: u64,
}

impl WallClock {
    /// To be called regularly: a clock that is set between two looks is noticed.
    pub fn look(&mut self, now_ms: u64, now: Instant) {
        let (since_ms, since) = *self.since.get_or_insert((now_ms, now));
        self.now_ms = now_ms;
        self.even_for_ms = now.duration_since(since).as_millis() as u64;
        if now_ms.abs_diff(since_ms + self.even_for_ms) > JUMP_MS {
            (self.since, self.even_for_ms) = (Some((now_ms, now)), 0);
        }
    }

    /// The time, if it has gone on evenly for so long that records kept for `limit_ms` may go by it.
    pub fn trusted(&self, limit_ms: u64) -> Option<u64> {
        (self.even_for_ms >= EVEN_MS_MAX.min(limit_ms / 8)).then_some(self.now_ms)
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::{AckPolicy, Durability, Rotation};
    use walrus_metadata::state::{SegmentInfo, TopicConfig};
    use walrus_store::format::DATA_START;

    use super::*;

    fn segment(number: u64, phase: Phase) -> SegmentInfo {
        SegmentInfo {
            number,
            base_offset: Offset((number - 1) * 10),
            epoch: number,
            leader: 1,
            leader_incarnation: 1,
            replicas: Vec::new(),
            write_quorum: 1,
            phase,
            opened_at_ms: 1000 * number,
            ahead_ms: None,
            short: Vec::new(),
        }
    }

    /// A file with so many bytes of records.
    const fn file(record_bytes: u64) -> u64 {
        DATA_START + record_bytes
    }

    /// Segments 1 and 2 sealed with 10 records and 100 bytes each, at 2,000 and 3,000 ms; 3 open.
    fn topic(retention_bytes: Option<u64>, retention_ms: Option<u64>) -> PartitionInfo {
        let sealed = |at_ms| Phase::Sealed { count: 10, bytes: file(100), at_ms };
        PartitionInfo {
            id: 1,
            config: TopicConfig {
                partitions: 1,
                rotation: Rotation::Always,
                compact: false,
                replicas: 1,
                durability: Durability::PageCache,
                acks: AckPolicy::Quorum,
                segment_entries: 10,
                segment_bytes: 1000,
                retention_bytes,
                retention_ms,
            },
            segments: vec![segment(1, sealed(2000)), segment(2, sealed(3000)), segment(3, Phase::Open)],
            cursors: std::collections::BTreeMap::new(),
            first_generation: 0,
            configured: 0,
            log_start_offset: Offset::default(),
            lost: Vec::new(),
            losses: 0,
            changed: 0,
        }
    }

    #[test]
    fn by_size_the_oldest_go_and_never_less_is_left_than_was_asked_for() {
        assert_eq!(too_large(&topic(Some(151), None), file(50)), None);
        assert_eq!(too_large(&topic(Some(150), None), file(50)), Some(Offset(10)));
        assert_eq!(too_large(&topic(Some(51), None), file(50)), Some(Offset(10)));
        assert_eq!(too_large(&topic(Some(50), None), file(50)), Some(Offset(20)));
    }

    #[test]
    fn by_age_it_counts_from_the_seal() {
        let topic = topic(None, Some(5000));
        assert_eq!(too_old(&topic, 7000), None);
        assert_eq!(too_old(&topic, 7001), Some(Offset(10)));
        assert_eq!(age(&topic, 8000), Age::Young);
        assert_eq!(age(&topic, 8001), Age::Old);
    }

    #[test]
    fn a_segment_whose_records_were_all_deleted_goes() {
        let upto = |log_start_offset| {
            deleted(&PartitionInfo { log_start_offset: Offset(log_start_offset), ..topic(None, None) })
        };
        assert_eq!([0, 9, 10, 19, 25].map(upto), [None, None, Some(Offset(10)), Some(Offset(10)), Some(Offset(20))]);
    }

    /// Segment 1 was sealed, and 2 opened, while the clock showed `wrong_ms` in the place of 2,000.
    fn sealed_by_a_wrong_clock(wrong_ms: u64) -> PartitionInfo {
        let mut topic = topic(None, Some(5000));
        topic.segments[0].phase = Phase::Sealed { count: 10, bytes: 100, at_ms: wrong_ms };
        topic.segments[1].opened_at_ms = wrong_ms;
        topic
    }

    #[test]
    fn a_clock_that_was_wrong_for_a_moment_neither_keeps_for_ever_nor_deletes_what_is_young() {
        for wrong_ms in [0, 1 << 50] {
            let topic = sealed_by_a_wrong_clock(wrong_ms);
            assert_eq!(too_old(&topic, 7500), None, "it may have been sealed as late as the next one: {wrong_ms}");
            assert_eq!(too_old(&topic, 8001), Some(Offset(20)), "it goes with the next one: {wrong_ms}");
        }
    }

    #[test]
    fn a_segment_that_was_opened_by_a_wrong_clock_gives_way_to_one_with_a_right_time() {
        for wrong_ms in [0, 1 << 50] {
            let mut topic = topic(None, Some(5000));
            topic.segments[1].phase = Phase::Sealed { count: 10, bytes: 100, at_ms: wrong_ms };
            topic.segments[2].opened_at_ms = wrong_ms;
            assert_eq!(too_old(&topic, 9000), Some(Offset(10)), "what has a right time goes in time");
            assert_eq!(age(&topic, 4000), Age::Unknown);
            topic.segments[2].opened_at_ms = 4000;
            assert_eq!((age(&topic, 4001), too_old(&topic, 9001)), (Age::Young, Some(Offset(20))));
        }
    }

    #[test]
    fn nothing_goes_by_a_clock_that_was_set_just_now() {
        let start = Instant::now();
        let mut clock = WallClock::default();
        let mut look = |wall_ms, even_ms| {
            clock.look(wall_ms, start + Duration::from_millis(even_ms));
            (clock.trusted(800), clock.trusted(u64::MAX))
        };
        assert_eq!(look(5000, 0), (None, None));
        assert_eq!(look(5100, 100), (Some(5100), None));
        assert_eq!(look(65_000, 60_000), (Some(65_000), Some(65_000)));
        assert_eq!(look(1 << 50, 60_100), (None, None), "it jumps ahead");
        assert_eq!(look(65_200, 60_200), (None, None), "and back");
        assert_eq!(look(65_300, 60_300), (Some(65_300), None));
    }
}
