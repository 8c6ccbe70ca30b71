//! When the batches of a segment were written, by the clock of the node that led it: a search for what is young need not
//! read what is old.

use std::io;

use walrus_common::platform::lock::lock;

use crate::format::{BATCH_HEADER_BYTES, BatchHeader};
use crate::{Segment, StoreError, recovery};

/// A batch that the index notes: its first record, and where it lies.
type Noted = (u64, u64);

impl Segment {
    /// Index of a record before which everything was written earlier than `time_ms`, in milliseconds since 1970. (Behind a
    /// clock that was set back in the meantime, it may pass over batches that bear a later time.) Blocking I/O: it looks at
    /// a few batches.
    pub fn first_since(&self, time_ms: u64) -> Result<u64, StoreError> {
        let noted = self.noted()?;
        let first = self.partition_by_time(&noted, time_ms).map_err(|error| self.failed(error))?;
        Ok(noted.get(first).map_or(0, |(index, _)| *index))
    }

    /// Index of a record behind which there is everything that was written in the last `ms` milliseconds before the last
    /// batch, and the last `bytes` of the file: a clock that was set forward makes young batches look old. Blocking I/O, as
    /// [`Segment::first_since`].
    pub fn first_recent(&self, ms: u64, bytes: u64) -> Result<u64, StoreError> {
        let noted = self.noted()?;
        let Some((_, end)) = noted.last().copied() else { return Ok(0) };
        let first = || {
            let last_ms = self.written_ms(end)?.unwrap_or_default();
            self.partition_by_time(&noted, last_ms.saturating_sub(ms))
        };
        let by_time = first().map_err(|error| self.failed(error))?;
        let by_bytes = noted.partition_point(|(_, position)| position + bytes < end);
        Ok(noted.get(by_time.min(by_bytes.saturating_sub(1))).map_or(0, |(index, _)| *index))
    }

    fn noted(&self) -> Result<Vec<Noted>, StoreError> {
        recovery::load_if_sealed(self.inner())?;
        Ok(lock(&self.inner().state).index.entries().to_vec())
    }

    /// The last noted batch before which everything is older.
    fn partition_by_time(&self, noted: &[Noted], time_ms: u64) -> io::Result<usize> {
        let (mut from, mut to) = (0, noted.len());
        while from < to {
            let middle = usize::midpoint(from, to);
            // One that is damaged tells no time, and may be young.
            let is_older = self.written_ms(noted[middle].1)?.is_some_and(|written_ms| written_ms < time_ms);
            (from, to) = if is_older { (middle + 1, to) } else { (from, middle) };
        }
        // Between two noted batches there may be others.
        Ok(from.saturating_sub(1))
    }

    fn written_ms(&self, position: u64) -> io::Result<Option<u64>> {
        let shared = &self.inner().shared;
        let mut header = [0; BATCH_HEADER_BYTES];
        shared.disk.read(&*shared.files.get(self.spec().uid)?, position, &mut header)?;
        Ok(BatchHeader::decode(&header).ok().map(|header| header.timestamp_ms))
    }

    fn failed(&self, error: io::Error) -> StoreError {
        StoreError::io(format!("looking at the times of segment {}", self.spec().uid), error)
    }
}

#[cfg(all(test, not(feature = "sim")))]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_common::platform::clock::now_ms;
    use walrus_common::types::{Durability, SegmentUid};

    use crate::{Segment, SegmentSpec, SplitPolicy, Store, StoreConfig};

    /// More than lies between two noted batches.
    static LARGE: [u8; 100_000] = [7; 100_000];

    /// Waits until the clock shows another time, writes three records, and returns that time.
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
    fn a_search_begins_shortly_before_the_time_that_is_asked_for() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig::new(dir.path())).unwrap();
        let uid = SegmentUid { partition_id: 1, number: 1 };
        let spec = SegmentSpec {
            uid,
            epoch: 1,
            durability: Durability::PageCache,
            segment_entries: 100,
            segment_bytes: 1 << 30,
        };
        let segment = store.create(spec);
        assert_eq!((segment.first_since(1).unwrap(), segment.first_recent(1, 1).unwrap()), (0, 0));
        let times = [write(&segment), write(&segment), write(&segment)];
        let since = |time_ms| segment.first_since(time_ms).unwrap();
        assert_eq!([since(0), since(times[0]), since(times[1]), since(times[2])], [0, 0, 2, 5]);
        assert_eq!(since(u64::MAX), 8, "what comes next may be as young");
        assert!((5..8).contains(&segment.first_recent(0, 0).unwrap()), "what was written last");
        assert_eq!(segment.first_recent(u64::MAX, 0).unwrap(), 0);
        assert_eq!(segment.first_recent(0, 350_000).unwrap(), 4, "so many bytes count, whatever the time");
    }
}
