//! Lends a leader's large batches to its followers' queues, which send them from the page cache with `sendfile`.
//!
//! *Invariant:* a follower stores a lent batch only as its producer's append wrote it. See `docs/decisions/045`.
//! 1. **A batch is lent only after its write has succeeded.**
//! 2. **A truncation recalls the batches that it cuts,** so that no more of their bytes are sent.
//! 3. **A loan refers to one descriptor, and does not keep it open.** A file is reused only once no descriptor and no
//!    socket refers to it, so a loan never sees the bytes of another segment.
//! 4. **The header is sent from memory.** A socket refers to the cached pages long after `sendfile` returns, and a
//!    truncation may still change them. The follower verifies them against the checksum of the append, which not even
//!    another valid batch at the same position would have.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::{Range, RangeInclusive};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use walrus_common::types::SegmentUid;

use crate::Shared;
use crate::format::BATCH_HEADER_BYTES;

/// The batches that are on loan and have not been recalled. The lock is never held during I/O.
#[derive(Debug, Default)]
pub(crate) struct LentBatches(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    /// The file position after each batch.
    ends: BTreeMap<Key, u64>,
    last_serial: u64,
}

/// A batch's segment, its file position, and a serial number. The last tells it from a recalled batch at that position.
type Key = (SegmentUid, u64, u64);

fn keys_of(uid: SegmentUid) -> RangeInclusive<Key> {
    (uid, 0, 0)..=(uid, u64::MAX, u64::MAX)
}

impl LentBatches {
    fn add(&self, uid: SegmentUid, range: &Range<u64>) -> Key {
        let mut table = self.0.lock();
        table.last_serial += 1;
        let key = (uid, range.start, table.last_serial);
        table.ends.insert(key, range.end);
        key
    }

    /// Ends the loans of the batches that extend past `length`. Call it before the file is cut there.
    pub(crate) fn recall(&self, uid: SegmentUid, length: u64) {
        self.0.lock().ends.extract_if(keys_of(uid), |_, end| *end > length).for_each(drop);
    }

    /// Returns the file position of the segment's first batch that is on loan.
    pub(crate) fn first_position(&self, uid: SegmentUid) -> Option<u64> {
        self.0.lock().ends.range(keys_of(uid)).next().map(|((_, position, _), _)| *position)
    }
}

/// A batch that has been written, and whose records are only in its file. Dropping it ends the loan.
#[derive(Debug)]
pub struct LentBatch {
    shared: Arc<Shared>,
    key: Key,
    file: Weak<File>,
    header: [u8; BATCH_HEADER_BYTES],
    /// The file positions of the header and the records.
    range: Range<u64>,
    indices: Range<u64>,
}

impl LentBatch {
    /// Lends the batch that was just written to `range` of `file`. The caller still has the write slot, without which
    /// a truncation could come first and fail to recall it.
    pub(crate) fn new(
        shared: &Arc<Shared>,
        uid: SegmentUid,
        file: &Arc<File>,
        header: [u8; BATCH_HEADER_BYTES],
        range: Range<u64>,
        indices: Range<u64>,
    ) -> Self {
        let key = shared.files.lent_batches.add(uid, &range);
        LentBatch { shared: Arc::clone(shared), key, file: Arc::downgrade(file), header, range, indices }
    }

    /// Returns the indices of the records within the segment.
    pub fn indices(&self) -> Range<u64> {
        self.indices.clone()
    }

    /// Returns the encoded header, which must be sent instead of the one in the file.
    pub fn header(&self) -> &[u8; BATCH_HEADER_BYTES] {
        &self.header
    }

    /// Returns the file positions of the bytes that follow the header.
    pub fn records(&self) -> Range<u64> {
        self.range.start + BATCH_HEADER_BYTES as u64..self.range.end
    }

    /// Returns the size of the header and the records, in bytes.
    pub fn total_bytes(&self) -> usize {
        (self.range.end - self.range.start) as usize
    }

    /// Returns the file from which the records can be sent now, from file position `from` on, without blocking.
    ///
    /// Returns `None` if the loan has lapsed: the file was closed or cut, or one of these pages was evicted. A caller
    /// that has begun to send the batch may keep the file until it is done, so that only the last two can happen.
    pub fn file(&self, from: u64) -> Option<Arc<File>> {
        assert!(self.records().contains(&from), "position {from} is outside the lent records");
        let is_recalled = !self.shared.files.lent_batches.0.lock().ends.contains_key(&self.key);
        let length = (self.range.end - from) as usize;
        self.file.upgrade().filter(|file| !is_recalled && self.shared.disk.is_cached(file, from, length))
    }
}

impl Drop for LentBatch {
    fn drop(&mut self) {
        self.shared.files.lent_batches.0.lock().ends.remove(&self.key);
    }
}
