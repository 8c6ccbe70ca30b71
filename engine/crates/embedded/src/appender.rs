//! Pipelined appends.

use std::ops::Range;
use std::time::{Duration, Instant};

use walrus_store::{SplitPolicy, StoreError};

use crate::chain::SegmentEntry;
use crate::{Error, Topic};

/// Appends to a topic without waiting for each record, so that many records share one write. Give each thread its own.
///
/// An enqueued record is only in memory. If the process crashes before it is acknowledged, the record may be lost and
/// its offset may be assigned again. Page-cache records are written once about 256 KiB have accumulated or a thread
/// waits for them, so call [`Appender::flush`] when there is nothing more to enqueue.
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let log = walrus_embedded::Log::open(dir.path(), walrus_embedded::Options::default())?;
/// let mut appender = log.create_topic("events")?.appender();
/// for number in 0..10_000_u32 {
///     appender.enqueue(&number.to_le_bytes())?;
/// }
/// appender.flush()?;
/// assert_eq!(appender.acknowledged_end(), 10_000);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Appender {
    topic: Topic,
    /// The segment of the last append, which saves a lookup in the chain. All earlier segments are fully acknowledged.
    current: SegmentEntry,
    /// The offset after the last record that this appender enqueued.
    enqueued_end: u64,
}

impl Appender {
    pub(crate) fn new(topic: Topic, current: SegmentEntry) -> Self {
        Appender { topic, current, enqueued_end: 0 }
    }

    /// Copies a record into the write buffer and returns its offset. Waits only for buffer space or for a rollover.
    ///
    /// # Errors
    /// Those of [`Topic::append`]. If the write of this record fails, only a later call reports it.
    #[inline]
    pub fn enqueue(&mut self, record: &[u8]) -> Result<u64, Error> {
        self.enqueue_batch(&[record]).map(|offsets| offsets.start)
    }

    /// Like [`Appender::enqueue`], but atomically enqueues several records and returns their offsets.
    ///
    /// # Errors
    /// Those of [`Appender::enqueue`]. The size limit applies to the whole batch.
    #[inline]
    pub fn enqueue_batch(&mut self, records: &[&[u8]]) -> Result<Range<u64>, Error> {
        if records.is_empty() {
            let end = self.topic.open_segment()?.end_offset();
            return Ok(end..end);
        }
        loop {
            match self.current.segment.append_blocking(records, SplitPolicy::AllOrNone) {
                Ok(appended) => {
                    let first_offset = self.current.base_offset + appended.first_index;
                    self.enqueued_end = first_offset + appended.count;
                    return Ok(first_offset..self.enqueued_end);
                }
                Err(StoreError::Closed) => self.current = self.topic.segment_after(&self.current)?,
                Err(error) => return Err(Error::from_store(error)),
            }
        }
    }

    /// Returns the offset below which this appender's records are acknowledged. Does not wait and takes no lock.
    #[inline]
    pub fn acknowledged_end(&self) -> u64 {
        self.current.end_offset()
    }

    /// Waits until the record that this appender enqueued at `offset` is acknowledged, and with it all earlier ones.
    /// Returns false if `timeout` expires first.
    ///
    /// # Errors
    /// [`Error::Invalid`] if `offset` is beyond this appender's last record, [`Error::Deleted`] if the topic was
    /// deleted first, and [`Error::DiskFull`] or [`Error::Storage`] if the record could not be written.
    pub fn wait_for(&self, offset: u64, timeout: Duration) -> Result<bool, Error> {
        if offset >= self.enqueued_end {
            return Err(Error::Invalid(format!("this appender has not enqueued offset {offset}; use Topic::wait_for")));
        }
        let end_index = (offset + 1).saturating_sub(self.current.base_offset);
        match self.current.segment.wait_committed_until(end_index, Instant::now().checked_add(timeout)) {
            // Only a deletion seals a segment before its records are written.
            Err(StoreError::Cut { .. }) => Err(Error::Deleted),
            outcome => outcome.map_err(Error::from_store),
        }
    }

    /// Waits until all records that this appender has enqueued are acknowledged.
    ///
    /// # Errors
    /// [`Error::DiskFull`] or [`Error::Storage`] if one of them could not be written.
    #[inline]
    pub fn flush(&self) -> Result<(), Error> {
        let end_index = self.enqueued_end.saturating_sub(self.current.base_offset);
        self.current.segment.wait_local_end_blocking(end_index).map_err(Error::from_store)
    }
}

impl Drop for Appender {
    /// Starts to write the remaining records, but does not wait for them.
    fn drop(&mut self) {
        if self.acknowledged_end() < self.enqueued_end {
            self.current.segment.write_pending();
        }
    }
}
