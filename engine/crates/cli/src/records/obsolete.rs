//! Counts the records of a topic that compaction would remove, by reading them.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use super::reader::{ChunkDecoder, Event, Reader, all_partitions, stored_ranges};
use crate::failure::Failure;
use crate::kafka::{Cluster, LATEST};
use crate::output::count;
use crate::session::Session;

/// Maximum number of offsets that are read. Each key takes up to 40 bytes of memory.
const OFFSETS_MAX: u64 = 5_000_000;
/// How long an operator waits for the count.
const TIME_MAX: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Obsolete {
    /// Records whose key has a later record.
    replaced: u64,
    /// Tombstones that are the last record of their key.
    pub(crate) tombstones: u64,
}

impl Obsolete {
    pub(crate) fn total(self) -> u64 {
        self.replaced + self.tombstones
    }
}

/// Fails if the topic cannot be read to its end within moments.
pub(crate) fn count_obsolete(session: &Session, cluster: &mut Cluster, name: &str) -> Result<Obsolete, Failure> {
    let topic = cluster.topic(name)?;
    let partitions = all_partitions(&topic);
    let ends = cluster.offsets(name, &partitions, LATEST)?;
    let ranges = stored_ranges(cluster, name, &partitions)?;
    if ranges.values().zip(ends).any(|(range, end)| range.end < end) {
        return Err(Failure::Refused("some are behind an open transaction".into()));
    }
    let offsets: u64 = ranges.values().map(|range| range.end.abs_diff(range.start)).sum();
    let too_large = || Failure::Refused(format!("reading up to {} takes too long", count(offsets, "record")));
    if offsets > OFFSETS_MAX {
        return Err(too_large());
    }

    let started = Instant::now();
    let hasher = RandomState::new();
    let mut is_deleted = HashMap::new();
    let mut replaced = 0;
    let mut decoder = ChunkDecoder::new();
    let reader = Reader::start(&session.config, &topic, ranges, false);
    while let Some(event) = reader.next_event()? {
        if started.elapsed() > TIME_MAX {
            return Err(too_large());
        }
        let Event::Chunks(chunks) = event else { continue };
        for chunk in &chunks {
            decoder.for_each(chunk, |_, record, _| {
                // Compaction keeps the records without a key.
                if let Some(key) = record.key {
                    let earlier = is_deleted.insert(hasher.hash_one((chunk.partition, key)), record.value.is_none());
                    replaced += u64::from(earlier.is_some());
                }
                Ok(())
            })?;
        }
    }
    Ok(Obsolete { replaced, tombstones: is_deleted.values().filter(|is_deleted| **is_deleted).count() as u64 })
}
