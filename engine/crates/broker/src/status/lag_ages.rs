//! Finds the age of a group's oldest unread record, which is its lag as a time.
//!
//! The partition's leader reads the record and returns only its timestamp. A group that does not move costs one read,
//! because the timestamps are cached by offset.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};
use walrus_common::collections::SmallMap;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::{NodeId, Offset, PartitionId};
use walrus_context::memory::lru::Lru;
use walrus_metadata::state::State;
use walrus_partitions::read::time_search::next_timestamp;

use super::Status;
use super::peers::{Request, Response};

/// Number of timestamps that are cached, at about 150 bytes each.
const CACHED_MAX: usize = 100_000;
/// Maximum number of records that one call has each leader read.
const READS_MAX: usize = 1000;
/// The time after which a leader returns the timestamps that it has so far.
const READ_TIME_MAX: Duration = Duration::from_secs(1);

/// An offset in a partition.
pub(crate) type Position = (PartitionId, Offset);

/// The timestamp of the first record at or after a position, in milliseconds since the Unix epoch.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Timestamp {
    position: Position,
    /// The partition's number of compaction swaps before the read. It is part of the cache key, because the next swap
    /// may remove the record.
    swaps: u64,
    time_ms: i64,
}

/// The timestamps by position and number of swaps.
pub(super) struct Timestamps(Mutex<Lru<(Position, u64), i64>>);

impl Default for Timestamps {
    fn default() -> Self {
        Timestamps(Mutex::new(Lru::new(CACHED_MAX)))
    }
}

impl Status {
    /// Returns the age of the first record at or after each position, in milliseconds. Leaves out the positions that
    /// are beyond the limits of one call, which are the last ones.
    pub(super) async fn ages_ms(&self, positions: impl Iterator<Item = Position>) -> HashMap<Position, u64> {
        let metadata = &self.broker.context.metadata;
        let mut found = HashMap::new();
        let mut seen = HashSet::new();
        let mut missing = SmallMap::<NodeId, Vec<Position>>::new();
        for position in positions.filter(|position| seen.insert(*position)) {
            let locate =
                |state: &State| state.partition_by_id(position.0).map(|it| (it.last().leader, it.compaction.swaps));
            let Some((leader, swaps)) = metadata.view(locate) else { continue };
            if let Some(time_ms) = self.timestamps.0.lock().get((position, swaps)) {
                found.insert(position, time_ms);
            } else {
                let asked = missing.entry(leader).or_default();
                if asked.len() < READS_MAX {
                    asked.push(position);
                }
            }
        }

        let requests =
            missing.into_iter().map(|(leader, positions)| self.ask([leader], Request::Timestamps(positions)));
        for (_, response) in join_all(requests).await.into_iter().flatten() {
            let Response::Timestamps(timestamps) = response else { continue };
            let mut cache = self.timestamps.0.lock();
            for Timestamp { position, swaps, time_ms } in timestamps {
                cache.insert((position, swaps), time_ms, 1);
                found.insert(position, time_ms);
            }
        }

        // A producer may have set no timestamp, which is −1, or one in the future.
        let now_ms = now_ms();
        let age = |(position, time_ms)| Some((position, now_ms.saturating_sub(u64::try_from(time_ms).ok()?)));
        found.into_iter().filter_map(age).collect()
    }

    /// Reads the timestamps at these positions, for as long as [`READ_TIME_MAX`] allows.
    pub(super) async fn read_timestamps(&self, positions: Vec<Position>) -> Vec<Timestamp> {
        let log = &self.broker.log;
        let deadline = Instant::now() + READ_TIME_MAX;
        let mut found = Vec::new();
        for (id, offset) in positions.into_iter().take_while(|_| Instant::now() < deadline) {
            let Some(partition) = log.partitions().by_id(id) else { continue };
            let swaps = partition.swaps();
            let time_ms = timeout_at(deadline, next_timestamp(log, &partition, offset)).await.ok().flatten();
            found.extend(time_ms.map(|time_ms| Timestamp { position: (id, offset), swaps, time_ms }));
        }
        found
    }
}
