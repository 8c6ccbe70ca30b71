//! Finds positions in a segment by write time, so that a search for recent records can skip old ones. Write times come
//! from the clock of the segment's leader.

use std::io;

use crate::format::{BATCH_HEADER_BYTES, BatchHeader};
use crate::{Segment, StoreError, recovery};

/// An entry of the sparse index: a batch's first record index and its file position.
type IndexEntry = (u64, u64);

impl Segment {
    /// Returns a record index before which every batch was written earlier than `time_ms` (Unix time). If the leader's
    /// clock jumped back, batches with a later time may be skipped. Blocks to read a few batch headers.
    pub fn first_since(&self, time_ms: u64) -> Result<u64, StoreError> {
        let index_entries = self.index_entries()?;
        let first = self.partition_by_time(&index_entries, time_ms).map_err(|error| self.failed(error))?;
        Ok(index_entries.get(first).map_or(0, |(index, _)| *index))
    }

    /// Returns a record index from which the segment includes both its last `ms` milliseconds of writes and its last
    /// `bytes` bytes. The byte bound covers a clock that jumped forward, which makes recent batches look old. Blocks
    /// like [`Segment::first_since`].
    pub fn first_recent(&self, ms: u64, bytes: u64) -> Result<u64, StoreError> {
        let index_entries = self.index_entries()?;
        let Some((_, end)) = index_entries.last().copied() else { return Ok(0) };
        let first = || {
            let last_ms = self.written_ms(end)?.unwrap_or_default();
            self.partition_by_time(&index_entries, last_ms.saturating_sub(ms))
        };
        let by_time = first().map_err(|error| self.failed(error))?;
        let by_bytes = index_entries.partition_point(|(_, position)| position + bytes < end);
        Ok(index_entries.get(by_time.min(by_bytes.saturating_sub(1))).map_or(0, |(index, _)| *index))
    }

    fn index_entries(&self) -> Result<Vec<IndexEntry>, StoreError> {
        recovery::load_if_sealed(self.inner())?;
        Ok(self.inner().state.lock().index.entries().to_vec())
    }

    /// Returns the position in `index_entries` of the last entry before which all batches are older than `time_ms`.
    fn partition_by_time(&self, index_entries: &[IndexEntry], time_ms: u64) -> io::Result<usize> {
        let (mut from, mut to) = (0, index_entries.len());
        while from < to {
            let middle = usize::midpoint(from, to);
            // A corrupt header has no time, so treat the batch as recent.
            let is_older = self.written_ms(index_entries[middle].1)?.is_some_and(|written_ms| written_ms < time_ms);
            (from, to) = if is_older { (middle + 1, to) } else { (from, middle) };
        }
        // Step back one entry, because the index is sparse and skips batches.
        Ok(from.saturating_sub(1))
    }

    fn written_ms(&self, position: u64) -> io::Result<Option<u64>> {
        let shared = &self.inner().shared;
        let mut header = [0; BATCH_HEADER_BYTES];
        shared.disk.read(&*shared.files.get(self.spec().uid)?, position, &mut header)?;
        Ok(BatchHeader::decode(&header).ok().map(|header| header.timestamp_ms))
    }

    fn failed(&self, error: io::Error) -> StoreError {
        StoreError::io(format!("searching segment {} by time", self.spec().uid), error)
    }
}

#[cfg(all(test, not(feature = "sim")))]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_common::platform::clock::now_ms;
    use walrus_common::types::{Durability, Epoch, PartitionId, SegmentUid};

    use crate::{Segment, SegmentSpec, SplitPolicy, Store, StoreConfig};

    /// Larger than the index stride, so that every batch is indexed.
    static LARGE: [u8; 100_000] = [7; 100_000];

    /// Waits for the clock to tick, writes three records, and returns the time at which it started writing.
    fn write(segment: &Segment) -> u64 {
        let before = now_ms();
        while now_ms() == before {
            std::thread::yield_now();
        }
        let began = now_ms();
        for _ in 0..3 {
            let appended = segment.try_append(&[&LARGE], SplitPolicy::AllOrNone).unwrap();
            segment.wait_local_end_blocking(appended.first_index + 1).unwrap();
        }
        began
    }

    #[test]
    fn a_search_starts_shortly_before_the_requested_time() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig::new(dir.path())).unwrap();
        let uid = SegmentUid { partition_id: PartitionId(1), number: 1 };
        let spec = SegmentSpec {
            uid,
            epoch: Epoch(1),
            durability: Durability::PageCache,
            segment_entries: 100,
            segment_bytes: 1 << 30,
        };
        let segment = store.create(spec);
        assert_eq!((segment.first_since(1).unwrap(), segment.first_recent(1, 1).unwrap()), (0, 0));
        let times = [write(&segment), write(&segment), write(&segment)];
        let since = |time_ms| segment.first_since(time_ms).unwrap();
        assert_eq!([since(0), since(times[0]), since(times[1]), since(times[2])], [0, 0, 2, 5]);
        assert_eq!(since(u64::MAX), 8, "the batches after the last entry may be recent");
        assert!((5..8).contains(&segment.first_recent(0, 0).unwrap()), "the most recent write");
        assert_eq!(segment.first_recent(u64::MAX, 0).unwrap(), 0);
        assert_eq!(segment.first_recent(0, 350_000).unwrap(), 4, "the byte bound applies regardless of time");
    }
}
