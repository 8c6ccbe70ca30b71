//! The handle to a topic, and the result of a read.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use walrus_common::records;
use walrus_store::{ReadBatch, Store, StoreError};

use crate::chain::{Chain, Sealed, SegmentEntry};
use crate::manifest::{Entry, ManifestFile};
use crate::{Appender, Error, Shared};

/// A handle to a sequence of records in a [`Log`](crate::Log). It is cheap to clone, and any number of threads can
/// append and read at once.
#[derive(Clone)]
pub struct Topic(Arc<Inner>);

struct Inner {
    name: String,
    manifest: Arc<ManifestFile>,
    chain: Mutex<Chain>,
}

impl std::fmt::Debug for Topic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Topic").field(&self.0.name).finish()
    }
}

impl Topic {
    pub(crate) fn new(shared: &Shared, name: &str, entry: Entry, sealed: Vec<Sealed>) -> Self {
        let chain = Mutex::new(Chain::new(&shared.store, shared.options, entry, sealed));
        Topic(Arc::new(Inner { name: name.to_owned(), manifest: Arc::clone(&shared.manifest), chain }))
    }

    /// Returns the topic's name.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Appends a record, waits until it is acknowledged, and returns its offset. Concurrent appends share writes and
    /// fsyncs.
    ///
    /// # Errors
    /// [`Error::TooLarge`] if the record does not fit in the write buffer, [`Error::DiskFull`] or [`Error::Storage`] if
    /// this or an earlier write to the topic failed, and [`Error::Closed`] or [`Error::Deleted`] if the log is closed
    /// or the topic deleted.
    pub fn append(&self, record: &[u8]) -> Result<u64, Error> {
        self.append_batch(&[record]).map(|offsets| offsets.start)
    }

    /// Like [`Topic::append`], but atomically appends several records and returns their offsets.
    ///
    /// # Errors
    /// Those of [`Topic::append`]. The size limit applies to the whole batch.
    pub fn append_batch(&self, records: &[&[u8]]) -> Result<Range<u64>, Error> {
        let mut appender = self.appender();
        let offsets = appender.enqueue_batch(records)?;
        appender.flush()?;
        Ok(offsets)
    }

    /// Returns a handle with which one thread can append without waiting for each record.
    pub fn appender(&self) -> Appender {
        Appender::new(self.clone(), self.chain().open.clone())
    }

    /// Reads consecutive records from `offset`, or from the end of the [skipped offsets](Topic::gaps). Returns up to
    /// `max_bytes`, but always at least one record unless the topic has no more. Continue at [`Records::next_offset`].
    ///
    /// # Errors
    /// [`Error::OutOfRange`] if `offset` is below the start offset or above the end offset, [`Error::Corrupt`] if the
    /// first record is damaged or lost, [`Error::Storage`] if its file cannot be read, and [`Error::Closed`] or
    /// [`Error::Deleted`].
    pub fn read(&self, offset: u64, max_bytes: usize) -> Result<Records, Error> {
        let SegmentEntry { segment, base_offset } = self.chain().find(offset)?.clone();
        if offset < base_offset
            && let Some(offsets) = self.chain().lost_at(offset)
        {
            return Err(Error::Corrupt {
                offsets,
                reason: "their segment file is missing or was cut short".to_owned(),
            });
        }

        let first_offset = offset.max(base_offset);
        match segment.read(first_offset - base_offset, u64::MAX, max_bytes) {
            Ok(batches) => {
                let count: u64 = batches.iter().map(|batch| batch.count).sum();
                Ok(Records { base_offset, offsets: first_offset..first_offset + count, batches })
            }
            Err(StoreError::Corrupt { first_index, end_index, reason, .. }) => {
                let offsets = base_offset + first_index..base_offset + end_index;
                Err(Error::Corrupt { offsets, reason: reason.to_string() })
            }
            Err(error) => {
                // The file may have been deleted during the read.
                self.chain().find(offset)?;
                Err(Error::from_store(error))
            }
        }
    }

    /// Waits until the end offset is past `offset`, so that a read from there makes progress. Returns false if
    /// `timeout` expires first.
    ///
    /// # Errors
    /// [`Error::DiskFull`] or [`Error::Storage`] if a write to the topic has failed, and [`Error::Closed`] or
    /// [`Error::Deleted`], also during the wait.
    pub fn wait_for(&self, offset: u64, timeout: Duration) -> Result<bool, Error> {
        let deadline = Instant::now().checked_add(timeout);
        loop {
            let open = self.open_segment()?;
            let end_index = offset.saturating_add(1).saturating_sub(open.base_offset);
            match open.segment.wait_committed_until(end_index, deadline) {
                // The segment was sealed, so the record will be in a later one.
                Err(StoreError::Cut { .. }) => {}
                outcome => return outcome.map_err(Error::from_store),
            }
        }
    }

    /// Like [`Log::sync`](crate::Log::sync), for this topic only.
    ///
    /// # Errors
    /// [`Error::DiskFull`] or [`Error::Storage`] if a write or fsync has failed, and [`Error::Closed`] or
    /// [`Error::Deleted`].
    pub fn sync(&self) -> Result<(), Error> {
        let store = self.chain().store()?.clone();
        sync(&store, std::slice::from_ref(self))
    }

    /// Returns the first offset that retention has not deleted.
    pub fn start_offset(&self) -> u64 {
        self.chain().start_offset
    }

    /// Returns the offset at which the acknowledged records end, and from which a reader sees only new ones.
    pub fn end_offset(&self) -> u64 {
        self.chain().open.end_offset()
    }

    /// Returns the size of the retained segments in bytes, without their indexes and preallocated space.
    pub fn size_bytes(&self) -> u64 {
        self.chain().size_bytes()
    }

    /// Returns the retained ranges of offsets that have no records, because records there may have been lost.
    ///
    /// With [`Durability::PageCache`](crate::Durability::PageCache), every topic gets a gap if the machine restarts
    /// without the log having been closed. The log cannot tell how many records were lost, if any, so it skips up to
    /// 2³² offsets. Reads pass that gap. A segment file that is missing or cut short also leaves one, in which they fail.
    pub fn gaps(&self) -> Vec<Range<u64>> {
        self.chain().gaps()
    }

    pub(crate) fn chain(&self) -> MutexGuard<'_, Chain> {
        self.0.chain.lock()
    }

    pub(crate) fn open_segment(&self) -> Result<SegmentEntry, Error> {
        let chain = self.chain();
        chain.store()?;
        Ok(chain.open.clone())
    }

    /// Returns the open segment after `closed` has rejected an append. The first appender to call this rolls over.
    #[cold]
    pub(crate) fn segment_after(&self, closed: &SegmentEntry) -> Result<SegmentEntry, Error> {
        let mut chain = self.chain();
        if chain.open.uid() == closed.uid() {
            chain.roll_over(&self.0.name, &self.0.manifest)?;
        }
        Ok(chain.open.clone())
    }
}

/// Writes and fsyncs the records of `topics`. A failed topic does not keep the others from being fsynced.
pub(crate) fn sync(store: &Store, topics: &[Topic]) -> Result<(), Error> {
    let mut segments = Vec::new();
    let mut open_numbers = Vec::new();
    let mut written = Ok(());
    for topic in topics {
        let chain = topic.chain();
        let open = chain.open.clone();
        segments.extend(chain.unsynced());
        drop(chain);
        written = written.and(open.drain());
        open_numbers.push(open.uid().number);
    }
    store.sync(&segments).map_err(Error::from_store)?;
    for (topic, number) in topics.iter().zip(open_numbers) {
        let mut chain = topic.chain();
        chain.synced_below = chain.synced_below.max(number);
    }
    written
}

/// The records that [`Topic::read`] returned. Their offsets are consecutive, and their checksums have been verified.
#[derive(Debug, Clone)]
pub struct Records {
    /// The base offset of the segment that the batches are from.
    base_offset: u64,
    offsets: Range<u64>,
    batches: Vec<ReadBatch>,
}

impl Records {
    /// Returns each record with its offset.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.batches.iter().flat_map(|batch| {
            let records = records::Records::parse(&batch.records).expect("a verified batch holds complete records");
            (self.base_offset + batch.base_index..).zip(records)
        })
    }

    /// Returns the offset to read from next.
    pub fn next_offset(&self) -> u64 {
        self.offsets.end
    }

    /// Returns the number of records.
    pub fn len(&self) -> usize {
        (self.offsets.end - self.offsets.start) as usize
    }

    /// Returns true if there are no records, because the read was at the end of the topic.
    pub fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }
}
