//! Evicts the fsynced pages of partitions that are written as fast as the device allows and that no consumer reads.
//!
//! The kernel then hands the same few pages to the writers again, instead of cycling through all of the memory. That
//! costs less CPU time, and leaves the cache to the partitions that have consumers. See `docs/decisions/022`.

use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use walrus_common::platform::clock::now_ms;
use walrus_common::types::SegmentUid;

use crate::format::DATA_START;
use crate::segment::Inner;

/// A partition keeps its pages for this long after a read, because its consumer may be far behind.
const READ_WITHIN: Duration = Duration::from_mins(1);
/// Partitions share this many slots, so that a read needs no lock. A collision only keeps pages in the cache.
const SLOTS: usize = 1024;

/// When the partitions were last read, in milliseconds since the Unix epoch.
#[derive(Debug)]
pub(crate) struct RecentReads(Box<[AtomicU64]>);

impl Default for RecentReads {
    fn default() -> Self {
        RecentReads((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl RecentReads {
    /// Records that a consumer or another replica reads the segment.
    pub(crate) fn record(&self, uid: SegmentUid) {
        self.slot(uid).store(now_ms(), Ordering::Relaxed);
    }

    /// Returns true if the segment's partition has been read within `time`.
    pub(crate) fn is_within(&self, uid: SegmentUid, time: Duration) -> bool {
        now_ms().abs_diff(self.slot(uid).load(Ordering::Relaxed)) <= time.as_millis() as u64
    }

    fn slot(&self, uid: SegmentUid) -> &AtomicU64 {
        &self.0[uid.partition_id.0 as usize % SLOTS]
    }
}

/// Evicts the batches below position `end`, which were just fsynced while the device is saturated, unless a consumer is
/// likely to want them. Batches that wait in a follower's queue are left to a later call.
pub(crate) fn evict_if_unread(segment: &Inner, file: &File, end: u64) {
    let shared = &segment.shared;
    // A reused file means that the load has lasted long enough for retention to begin. The consumers of a mere burst
    // may not have started yet.
    if segment.state().is_reused() && !shared.recent_reads.is_within(segment.spec.uid, READ_WITHIN) {
        let end = shared.files.lent_batches.first_position(segment.spec.uid).map_or(end, |lent| lent.min(end));
        // Every write changes the header page, so it must stay.
        shared.disk.evict(file, DATA_START, end - DATA_START);
    }
}
