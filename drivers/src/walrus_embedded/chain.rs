//! A partition as a chain of segments, recorded only in the file names.

use std::sync::{Mutex, MutexGuard, PoisonError};

use walrus_common::types::{Durability, Epoch, PartitionId, SegmentUid};
use walrus_store::{Segment, SegmentSpec, Store};

use super::failed;
use crate::DriverError;

/// What all segments of a session have in common.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub(super) durability: Durability,
    pub(super) segment_entries: u64,
    pub(super) segment_bytes: u64,
}

/// One partition. Only its last segment accepts records.
pub(super) struct Chain {
    store: Store,
    partition_id: PartitionId,
    limits: Limits,
    segments: Mutex<Vec<Segment>>,
}

/// Recovers the segments of an earlier session, and opens a new segment for each topic.
pub(super) fn open(store: &Store, limits: Limits, topics: usize) -> Result<Vec<Chain>, DriverError> {
    let mut chains: Vec<Chain> = (0..topics as u64)
        .map(|topic| Chain {
            store: store.clone(),
            partition_id: PartitionId(topic + 1),
            limits,
            segments: Mutex::default(),
        })
        .collect();
    for uid in store.list().map_err(failed)? {
        let Some(chain) = chains.get_mut(uid.partition_id.0 as usize - 1) else {
            continue;
        };
        let (segment, recovered) = store.recover(chain.spec(uid)).map_err(failed)?;
        if let Some(range) = recovered.corrupt_ranges.first() {
            return Err(DriverError::System(format!("segment {uid} is corrupt at {range:?}")));
        }
        chain.segments().push(segment);
    }
    for chain in &chains {
        chain.open_next(&mut chain.segments());
    }
    Ok(chains)
}

impl Chain {
    fn spec(&self, uid: SegmentUid) -> SegmentSpec {
        SegmentSpec {
            uid,
            epoch: Epoch(uid.number),
            durability: self.limits.durability,
            segment_entries: self.limits.segment_entries,
            segment_bytes: self.limits.segment_bytes,
        }
    }

    fn segments(&self) -> MutexGuard<'_, Vec<Segment>> {
        self.segments.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open_next(&self, segments: &mut Vec<Segment>) {
        let number = segments.last().map_or(0, |last| last.spec().uid.number) + 1;
        segments.push(self.store.create(self.spec(SegmentUid { partition_id: self.partition_id, number })));
    }

    /// Returns the open segment and its position in the chain.
    pub(super) fn last(&self) -> (usize, Segment) {
        let segments = self.segments();
        let position = segments.len() - 1;
        (position, segments[position].clone())
    }

    /// Returns the open segment after the one at `full` has filled up. The first producer to call this seals the full
    /// one.
    pub(super) fn roll_over(&self, full: usize) -> Result<(usize, Segment), DriverError> {
        let mut segments = self.segments();
        if full + 1 == segments.len() {
            let segment = segments[full].clone();
            segment.close();
            let count = segment.next_index();
            segment.wait_local_end_blocking(count).map_err(failed)?;
            segment.seal(count).map_err(failed)?;
            self.open_next(&mut segments);
        }
        drop(segments);
        Ok(self.last())
    }

    pub(super) fn segment(&self, position: usize) -> Segment {
        self.segments()[position].clone()
    }

    pub(super) fn has_after(&self, position: usize) -> bool {
        position + 1 < self.segments().len()
    }

    /// Returns the position and local end of the open segment.
    pub(super) fn end(&self) -> (usize, u64) {
        let (position, segment) = self.last();
        (position, segment.local_end())
    }
}
