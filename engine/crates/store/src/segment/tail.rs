//! Keeps the newest large batches of synced partitions in memory while they have consumers.
//!
//! Those batches bypass the page cache, so a live consumer would otherwise wait for the device to read them back. A
//! partition whose reader does not keep up with this memory is written through the page cache instead.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::platform::memory::MemoryLimit;
#[cfg(feature = "sim")]
use walrus_common::sim::uses::{self, Mechanism};
use walrus_common::types::{Durability, SegmentUid};

use super::Inner;
use super::read::{Cut, compact, limit_of};
use crate::flush::eviction::RecentReads;
use crate::{Batch, ReadBatch};

/// The size of all batches, with ample memory.
const BYTES_MAX: usize = 32 << 20;
/// How long a batch is kept at least, if there is space. A partition also counts as read for this long.
const KEEP_TIME: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Tail {
    bytes_max: usize,
    reads: RecentReads,
    /// The reads that needed the file.
    misses: RecentReads,
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    /// By their segment and the index after their last record.
    batches: BTreeMap<(SegmentUid, u64), KeptBatch>,
    /// The oldest comes first.
    order: VecDeque<((SegmentUid, u64), Instant)>,
    bytes: usize,
}

#[derive(Debug, Clone)]
struct KeptBatch {
    base_index: u64,
    position: u64,
    bytes: Bytes,
}

impl Tail {
    pub(crate) fn new(memory: MemoryLimit) -> Self {
        let bytes_max = memory.scale(BYTES_MAX);
        Tail { bytes_max, reads: RecentReads::default(), misses: RecentReads::default(), kept: Mutex::default() }
    }

    /// Records that a reader of the segment needs its file.
    pub(crate) fn record_miss(&self, uid: SegmentUid) {
        self.misses.record(uid);
    }

    /// Returns true if the partition's next batches should go through the page cache.
    pub(crate) fn is_missed(&self, uid: SegmentUid) -> bool {
        self.misses.is_within(uid, KEEP_TIME)
    }

    /// Copies the batches that were written at `position`, if their partition has a consumer.
    pub(crate) fn add(&self, uid: SegmentUid, mut position: u64, batches: &[Arc<Batch>]) {
        let bytes: usize = batches.iter().map(|batch| batch.total_bytes()).sum();
        // Compaction reads the partition too, but no one waits for the batches of its output.
        if uid.rewrite() > 0 || !self.reads.is_within(uid, KEEP_TIME) || bytes > self.bytes_max {
            return;
        }
        self.kept.lock().drop_while(|kept, _| kept.bytes + bytes > self.bytes_max);

        for batch in batches {
            let bytes = batch.pieces().collect::<Vec<_>>().concat().into();
            let key = (uid, batch.end_index());
            let mut kept = self.kept.lock();
            let replaced = kept.batches.insert(key, KeptBatch { base_index: batch.base_index, position, bytes });
            kept.bytes = kept.bytes + batch.total_bytes() - replaced.map_or(0, |it| it.bytes.len());
            kept.order.push_back((key, Instant::now()));
            position += batch.total_bytes() as u64;
        }
    }

    /// Frees the batches that no live consumer can still want.
    pub(crate) fn expire(&self, now: Instant) {
        self.kept.lock().drop_while(|_, added| added + KEEP_TIME <= now);
    }

    fn find(&self, uid: SegmentUid, index: u64) -> Option<(u64, KeptBatch)> {
        let kept = self.kept.lock();
        let ((_, end_index), batch) = kept.batches.range((uid, index + 1)..=(uid, u64::MAX)).next()?;
        (batch.base_index <= index).then(|| (*end_index, batch.clone()))
    }
}

impl Kept {
    fn drop_while(&mut self, is_due: impl Fn(&Kept, Instant) -> bool) {
        while let Some((key, added)) = self.order.front().copied()
            && is_due(self, added)
        {
            self.order.pop_front();
            self.bytes -= self.batches.remove(&key).map_or(0, |batch| batch.bytes.len());
        }
    }
}

/// Like [`crate::Segment::read`], but returns `None` unless the first record is in this memory. Does no I/O.
pub(super) fn read(segment: &Inner, from: u64, max_records: u64, max_bytes: usize) -> Option<Vec<ReadBatch>> {
    if segment.spec.durability == Durability::PageCache {
        return None;
    }
    let tail = &segment.shared.tail;
    let uid = segment.spec.uid;
    tail.reads.record(uid);
    let mut cut = Cut::new(from, limit_of(segment, &segment.state()), max_records, max_bytes);
    if !cut.wants_more() {
        return None;
    }

    while cut.wants_more()
        && let Some((end_index, batch)) = tail.find(uid, cut.next_index())
    {
        let first = cut.out.len();
        cut.add_verified(batch.position, &batch.bytes);
        compact(&mut cut.out[first..], batch.bytes.len());
        if cut.next_index() < end_index {
            break;
        }
    }
    if cut.out.is_empty() {
        tail.record_miss(uid);
        return None;
    }
    #[cfg(feature = "sim")]
    uses::add(Mechanism::TailRead, 1);
    cut.finish(segment, Ok(true)).ok()
}
