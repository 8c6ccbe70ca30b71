//! Finds the offsets that `last` and a time stand for.
//!
//! *Invariant:* such a position is never past the last stable offset, so a reader that starts there gets all of each
//! open transaction. Transactions interleave, so the position also moves back to the beginning of those that have
//! records on both of its sides. The indexes omit most commits, so those are found in the headers of nearby batches.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use tokio::time::Instant;
use walrus_common::records::kafka;
use walrus_common::types::{Offset, SeekTo};
use walrus_context::error::BrokerError;
use walrus_partitions::partition::Partition;
use walrus_partitions::read::ReadRequest;

use super::partition_state::PartitionStatus;
use super::{Broker, Origin, RETRY_INTERVAL};

/// How far from a position, or from another batch of its transaction, a batch is looked for.
const REACH_BYTES: usize = 8 << 20;
/// Number of bytes per read.
const READ_BYTES: usize = 512 << 10;
/// Maximum number of offsets in one step backwards.
const STEP_MAX: u64 = 4096;

/// What the search needs to know about a batch.
struct Batch {
    offsets: Range<Offset>,
    bytes: usize,
    /// The producer's id, if the batch is part of a transaction or ends one.
    producer: Option<i64>,
    is_marker: bool,
}

/// A search for a position that splits no transaction, which is given the batches from the latest to the earliest.
struct Boundary {
    wanted: Offset,
    /// The end of the last records of each producer's current transaction, or `None` if only its marker has been seen.
    /// A producer without an entry may write again after `wanted`.
    ends: HashMap<i64, Option<Offset>>,
    /// The beginning of the transactions that `wanted` splits, and the bytes that were seen before it.
    needed: Offset,
    bytes_before_needed: usize,
    /// The same, including the transactions that each earlier position would split in turn.
    whole: Offset,
    bytes_before_whole: usize,
}

impl Boundary {
    /// `later` are the first batches from `wanted` on.
    fn new(wanted: Offset, later: &[Batch]) -> Self {
        let mut ends = HashMap::new();
        for batch in later.iter().rev() {
            if let Some(producer) = batch.producer {
                ends.insert(producer, (!batch.is_marker).then_some(batch.offsets.end));
            }
        }
        Boundary { wanted, ends, needed: wanted, bytes_before_needed: 0, whole: wanted, bytes_before_whole: 0 }
    }

    fn add_earlier(&mut self, batch: &Batch) {
        self.bytes_before_needed += batch.bytes;
        self.bytes_before_whole += batch.bytes;
        let Some(producer) = batch.producer else { return };
        let end = self.ends.entry(producer).or_insert(Some(Offset(u64::MAX)));
        if batch.is_marker {
            *end = None;
            return;
        }

        let end = *end.get_or_insert(batch.offsets.end);
        if end > self.wanted {
            self.needed = batch.offsets.start;
            self.bytes_before_needed = 0;
        }
        if end > self.whole {
            self.whole = batch.offsets.start;
            self.bytes_before_whole = 0;
        }
    }

    /// Returns the position, unless earlier batches may change it.
    fn found(&self) -> Option<Offset> {
        if self.bytes_before_whole >= REACH_BYTES {
            return Some(self.whole);
        }
        // Transactions that overlap without a pause would lead back to the start of the log.
        (self.bytes_before_needed >= 2 * REACH_BYTES).then_some(self.needed)
    }
}

impl Broker {
    /// Returns the leader's `STATE`, waiting for a leader up to the request timeout. Only its offsets are reliable: to a
    /// node without a replica, the open segment looks empty.
    pub(crate) async fn state_from_leader(&self, name: &str) -> Result<PartitionStatus, BrokerError> {
        let deadline = self.default_deadline();
        loop {
            let state = self.state_of(name, Origin::Client).await?;
            if state.from_leader {
                return Ok(state);
            }
            if Instant::now() >= deadline {
                return Err(BrokerError::no_leader());
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the offset that a position stands for. Fails if a numeric one is outside the log.
    pub async fn offset_of(self: &Arc<Self>, partition: &Arc<Partition>, to: SeekTo) -> Result<Offset, BrokerError> {
        let PartitionStatus { first_offset, next_offset, last_stable_offset, .. } =
            self.state_from_leader(&partition.name).await?;
        let wanted = match to {
            SeekTo::First => return Ok(first_offset),
            SeekTo::Offset(offset) if (first_offset.0..=next_offset.0).contains(&offset) => return Ok(Offset(offset)),
            SeekTo::Offset(_) => return Err(BrokerError::out_of_range(first_offset, next_offset)),
            SeekTo::Last => next_offset,
            SeekTo::Time(ms) => self.first_since(partition, ms, next_offset).await?.unwrap_or(next_offset),
        };

        let stable = match last_stable_offset {
            Some(stable) => stable,
            None if partition.is_transactional() => {
                return Err(BrokerError::not_ready("the partition's open transactions are not known yet; try again"));
            }
            None => next_offset,
        };
        let wanted = wanted.min(stable).max(first_offset);
        if last_stable_offset.is_none() || wanted == next_offset || wanted == first_offset {
            return Ok(wanted);
        }
        Box::pin(self.boundary_at(partition, wanted, first_offset..next_offset)).await
    }

    /// Returns the latest offset of `log` up to `wanted` that splits no transaction.
    async fn boundary_at(
        &self,
        partition: &Arc<Partition>,
        wanted: Offset,
        log: Range<Offset>,
    ) -> Result<Offset, BrokerError> {
        let mut boundary = Boundary::new(wanted, &self.batches(partition, wanted..log.end, REACH_BYTES).await?);
        let mut end = wanted;
        let mut step = 1;
        while end > log.start {
            let start = Offset(end.0.saturating_sub(step)).max(log.start);
            let batches = self.batches(partition, start..end, usize::MAX).await?;
            for batch in batches.iter().rev() {
                boundary.add_earlier(batch);
                if let Some(found) = boundary.found() {
                    return Ok(found.max(log.start));
                }
            }

            end = batches.first().map_or(start, |first| first.offsets.start.min(start));
            // Gaps and compacted ranges can be very long.
            step = if batches.is_empty() { step.saturating_mul(2) } else { step.saturating_mul(2).min(STEP_MAX) };
        }
        Ok(boundary.whole.max(log.start))
    }

    /// Returns the batches that overlap `offsets`, up to about `bytes_max` bytes of them.
    async fn batches(
        &self,
        partition: &Arc<Partition>,
        mut offsets: Range<Offset>,
        bytes_max: usize,
    ) -> Result<Vec<Batch>, BrokerError> {
        let mut batches = Vec::new();
        let mut bytes = 0;
        while !offsets.is_empty() && bytes < bytes_max {
            let request = ReadRequest::batches(offsets.start, offsets.end - offsets.start, READ_BYTES);
            let read = self.fetch(partition, request).await?;
            for (header, _) in read.buffers().flat_map(|chunk| kafka::batches(chunk)) {
                let start = Offset(header.base_offset as u64);
                if start < offsets.end {
                    let is_marker = header.is_control();
                    let producer = (is_marker || header.is_transactional()).then(|| header.producer().id);
                    batches.push(Batch {
                        offsets: start..start + header.span(),
                        bytes: header.total_bytes,
                        producer,
                        is_marker,
                    });
                }
            }

            if read.next_offset <= offsets.start {
                break;
            }
            bytes += read.bytes();
            offsets.start = read.next_offset;
        }
        Ok(batches)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In `log`, a lower-case letter is a batch of a transaction, its capital is the marker, and `.` is any other batch.
    fn boundary(log: &str, wanted: usize, bytes: usize) -> u64 {
        let batch = |(offset, letter): (u64, u8)| Batch {
            offsets: Offset(offset)..Offset(offset + 1),
            bytes,
            producer: (letter != b'.').then(|| letter.to_ascii_lowercase().into()),
            is_marker: letter.is_ascii_uppercase(),
        };
        let batches: Vec<Batch> = (0..).zip(log.bytes()).map(batch).collect();
        let mut boundary = Boundary::new(Offset(wanted as u64), &batches[wanted..]);
        let found = batches[..wanted].iter().rev().find_map(|batch| {
            boundary.add_earlier(batch);
            boundary.found()
        });
        found.unwrap_or(boundary.whole).0
    }

    #[test]
    fn a_position_moves_back_only_as_far_as_it_would_split_transactions() {
        for (log, wanted, expected) in [
            ("aaAaaA", 3, 3),
            ("aaAaaA", 4, 3),
            (".abA", 2, 2),
            (".abaA", 2, 1),
            (".a.a.aA", 4, 1),
            (".cacCbaA", 5, 1),
            (".caCbaA", 4, 2),
        ] {
            assert_eq!(boundary(log, wanted, 1), expected, "{log} at {wanted}");
        }
    }

    #[test]
    fn a_long_transaction_is_followed_to_its_beginning_but_endless_overlaps_are_not() {
        assert_eq!(boundary(&format!(".{}A", "a".repeat(100)), 90, 1 << 20), 1);
        assert_eq!(boundary(&"baAabB".repeat(100), 595, 1 << 20), 591);
    }
}
