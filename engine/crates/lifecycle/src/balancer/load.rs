//! Estimates each partition's write rate from the high watermarks that its leaders report.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::{Offset, PartitionId};
use walrus_metadata::state::State;
use walrus_partitions::rpc::messages::LedPartition;

/// Time constant of the moving average. Shorter bursts barely change it.
const WINDOW_MS: u64 = 60_000;
/// A partition becomes busy at this many bytes per second.
const BUSY_FROM: u64 = 16 << 10;
/// A busy partition becomes idle again below this rate. Busy partitions are balanced by load and idle ones by number,
/// so with a single threshold, a partition near it would keep switching between the two.
const IDLE_BELOW: u64 = BUSY_FROM / 4;
/// An idle partition is forgotten after this time without a report. A partition's first report only sets the starting
/// offset and adds no load. If the partition were forgotten between bursts of writes, each burst would be such a first
/// report, and its load would never show.
const FORGET_AFTER: Duration = Duration::from_millis(10 * WINDOW_MS);

/// The write rates of the partitions that were written recently.
#[derive(Default)]
pub(super) struct Loads(HashMap<PartitionId, Rate>);

struct Rate {
    high_watermark: Offset,
    at: Instant,
    reported_at: Instant,
    /// The last known average size of a record.
    record_bytes: u64,
    bytes_per_second: u64,
    is_busy: bool,
}

impl Loads {
    /// Takes in the leaders' reports, which may leave out the partitions that were not written.
    pub(super) fn observe<'a>(&mut self, state: &State, reports: impl Iterator<Item = &'a LedPartition>, now: Instant) {
        for led in reports {
            let Some(partition) = state.partition_by_id(led.uid.partition_id) else { continue };
            let rate = self.0.entry(partition.id).or_insert_with(|| Rate::new(led.high_watermark, now));
            // A deposed leader may report an older offset.
            let high_watermark = led.high_watermark.max(rate.high_watermark);
            let records = partition.stored_offsets(rate.high_watermark, high_watermark);
            rate.high_watermark = high_watermark;
            rate.add(records, led.record_bytes, now);
            rate.reported_at = now;
        }
        self.0.retain(|id, rate| {
            rate.add(0, 0, now);
            (rate.is_busy || now - rate.reported_at < FORGET_AFTER) && state.partition_by_id(*id).is_some()
        });
    }

    /// Returns the rates of the partitions that are not idle.
    pub(super) fn busy(&self) -> BTreeMap<PartitionId, u64> {
        self.0.iter().filter(|(_, rate)| rate.is_busy).map(|(id, rate)| (*id, rate.bytes_per_second)).collect_ordered()
    }

    /// Returns a partition's rate in bytes per second, or 0 if it is idle.
    pub(super) fn of(&self, id: PartitionId) -> u64 {
        self.0.get(&id).filter(|rate| rate.is_busy).map_or(0, |rate| rate.bytes_per_second)
    }
}

impl Rate {
    fn new(high_watermark: Offset, at: Instant) -> Self {
        Rate { high_watermark, at, reported_at: at, record_bytes: 0, bytes_per_second: 0, is_busy: false }
    }

    fn add(&mut self, records: u64, record_bytes: u64, now: Instant) {
        // A segment that has just been opened has no average yet.
        if record_bytes > 0 {
            self.record_bytes = record_bytes;
        }
        let elapsed_ms = now.duration_since(std::mem::replace(&mut self.at, now)).as_millis() as u64;
        let added = records.saturating_mul(self.record_bytes).saturating_mul(1000);
        let total = self.bytes_per_second.saturating_mul(WINDOW_MS).saturating_add(added);
        self.bytes_per_second = total / (WINDOW_MS + elapsed_ms);
        self.is_busy = self.bytes_per_second >= if self.is_busy { IDLE_BELOW } else { BUSY_FROM };
    }
}

#[cfg(test)]
mod tests {
    use walrus_metadata::state::fixtures;

    use super::*;

    /// Writes records of 1,000 bytes at a steady rate for ten minutes.
    fn write(rate: &mut Rate, bytes_per_second: u64) {
        for _ in 0..120 {
            rate.add(5 * bytes_per_second / 1000, 1000, rate.at + Duration::from_secs(5));
        }
    }

    #[test]
    fn a_partition_that_is_no_longer_reported_becomes_idle_and_is_forgotten() {
        let mut state = State::default();
        state.apply(&fixtures::create_topic("t", 1));
        let mut rate = Rate::new(Offset(0), Instant::now());
        write(&mut rate, 1_000_000);
        let start = rate.at;
        let mut loads = Loads(HashMap::from([(state.named("t").id, Rate { reported_at: start, ..rate })]));
        let observe = |round: u32| {
            loads.observe(&state, std::iter::empty(), start + Duration::from_secs(5) * round);
            (loads.busy().len(), loads.0.len())
        };
        let mut busy_and_known: Vec<_> = (1..=120).map(observe).collect();
        busy_and_known.dedup();
        assert_eq!(busy_and_known, [(1, 1), (0, 1), (0, 0)]);
    }

    #[test]
    fn a_rate_between_the_thresholds_keeps_the_partition_busy_or_idle() {
        let mut rate = Rate::new(Offset(0), Instant::now());
        for (bytes_per_second, is_busy) in [(8_000, false), (1_000_000, true), (8_000, true), (1_000, false)] {
            write(&mut rate, bytes_per_second);
            assert!(rate.bytes_per_second.abs_diff(bytes_per_second) < 200, "{}", rate.bytes_per_second);
            assert_eq!(rate.is_busy, is_busy, "{bytes_per_second}");
        }
    }
}
