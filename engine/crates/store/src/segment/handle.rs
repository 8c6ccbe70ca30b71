//! The [`Segment`] handle, which appends records, waits for them and reads them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Instant;

use parking_lot::Mutex;
use walrus_common::records::RecordFormat;
use walrus_common::records::kafka::RecordBatch;
#[cfg(feature = "sim")]
use walrus_common::sim::steps::Step;
use walrus_common::types::{Durability, Offset};

use super::state::{FooterState, Incoming, Overrun, State};
use super::summary::Summarizer;
use super::{Inner, lend, read};
use crate::waiters::{Waiters, block_on, block_on_until};
use crate::write::{group_commit, preallocate, unbuffered};
use crate::{Appended, Observer, ReadBatch, RecordBytes, Role, SegmentSpec, Shared, SplitPolicy, StoreError};

/// A handle to one segment. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Segment {
    inner: Arc<Inner>,
}

impl Segment {
    pub(crate) fn new(
        shared: &Arc<Shared>,
        spec: SegmentSpec,
        count: u64,
        state: State,
        observer: Option<Arc<dyn Observer>>,
    ) -> Self {
        let state = State { next_index: count, ..state };
        let committed = if observer.is_none() { count } else { 0 };
        Segment {
            inner: Arc::new(Inner {
                spec,
                shared: Arc::clone(shared),
                state: Mutex::new(state),
                local_end: AtomicU64::new(count),
                committed: AtomicU64::new(committed),
                summarizer: Mutex::new(Summarizer::new(&shared.summary_budget)),
                observer,
                waiters: Waiters::default(),
                listed: AtomicBool::new(false),
                flushing: Mutex::default(),
            }),
        }
    }

    pub(crate) fn of(inner: &Arc<Inner>) -> Self {
        Segment { inner: Arc::clone(inner) }
    }

    /// Records a replication protocol step of this replica in the simulation's trace.
    #[cfg(feature = "sim")]
    pub fn trace_step(&self, step: Step<'_>) {
        self.inner.trace_step(step);
    }

    pub(crate) fn inner(&self) -> &Arc<Inner> {
        &self.inner
    }

    /// Returns the segment's identity and fixed settings.
    pub fn spec(&self) -> &SegmentSpec {
        &self.inner.spec
    }

    /// Lets the segment exceed its limits by half if it is large, so that the caller can choose when to roll over. See
    /// [`Appended::overruns`]. Call it before the first append.
    pub fn allow_overrun(&self) {
        self.inner.state.lock().overrun = Overrun::Allowed;
    }

    /// Copies records into the pending batch and assigns them the next indices. Does not wait for the device. On
    /// [`StoreError::PoolEmpty`] nothing was appended, and the caller should wait and retry.
    ///
    /// With page-cache durability, this call writes the batch once it is large. A smaller batch is written by the first
    /// thread that waits for it, so a caller that does not wait must call [`Segment::write_pending`].
    pub fn try_append(&self, records: &[&[u8]], take: SplitPolicy) -> Result<Appended, StoreError> {
        let inner = &self.inner;
        let state = inner.lock_open_for(if take == SplitPolicy::AllOrNone { records.len() as u64 } else { 0 })?;
        let available = state.hard_limits(&inner.spec).0.saturating_sub(state.next_index);
        let records = match take {
            SplitPolicy::AllOrNone => records,
            SplitPolicy::UpToLimit => &records[..records.len().min(usize::try_from(available).unwrap_or(usize::MAX))],
        };
        inner.copy_in(state, Incoming::Records(records))
    }

    /// Like [`Segment::try_append`], but atomically appends `count` length-prefixed records (see [`crate::format`]).
    /// The caller must have validated the list.
    ///
    /// With page-cache durability, a large list may be written immediately without being copied.
    pub fn try_append_list(&self, list: &[u8], count: u64) -> Result<Appended, StoreError> {
        self.try_append_encoded(Incoming::List { bytes: list, count })
    }

    /// Like [`Segment::try_append_list`], but for a Kafka record batch. `base_offset` is the offset of the segment's
    /// first record.
    pub fn try_append_batch(&self, batch: RecordBatch<'_>, base_offset: Offset) -> Result<Appended, StoreError> {
        self.try_append_encoded(Incoming::RecordBatch { batch, base_offset })
    }

    fn try_append_encoded(&self, incoming: Incoming<'_>) -> Result<Appended, StoreError> {
        let inner = &self.inner;
        let state = inner.lock_open_for(incoming.count())?;
        if let Some(file) = inner.file_for_unbuffered_write(&state, incoming) {
            inner.shared.pool.check_size(incoming.bytes())?;
            return Ok(unbuffered::write(inner, state, &file, incoming));
        }
        inner.copy_in(state, incoming)
    }

    /// Like [`Segment::try_append`], but blocks while the buffer pool is exhausted.
    pub fn append_blocking(&self, records: &[&[u8]], take: SplitPolicy) -> Result<Appended, StoreError> {
        let shared = &self.inner.shared;
        loop {
            match self.try_append(records, take) {
                Err(StoreError::PoolEmpty) => shared.pool.waiters().until_blocking(|| shared.space()),
                outcome => return outcome,
            }
        }
    }

    /// Returns true if the writeback backlog is at its limit and this segment has had its share. The caller should then
    /// call [`crate::Store::wait_for_writeback`] instead of appending. Synced segments are never throttled.
    pub fn is_throttled(&self, role: Role) -> bool {
        self.inner.spec.durability == Durability::PageCache && self.inner.shared.throttle.throttles(&self.inner, role)
    }

    /// Returns the first index that is not yet stored on this node with the segment's durability.
    pub fn local_end(&self) -> u64 {
        self.inner.local_end.load(Ordering::Acquire)
    }

    /// Returns the index that the next record will get. It is never below [`Segment::local_end`].
    pub fn next_index(&self) -> u64 {
        self.inner.state.lock().next_index
    }

    /// Returns the file size in bytes up to the local end. This is 0 if there is no file yet, and for a handle from
    /// [`crate::Store::sealed`] until its first read.
    pub fn size_bytes(&self) -> u64 {
        self.inner.state.lock().durable_position
    }

    /// Creates the file of an empty page-cache segment before its first write, because ext4 can take a long time to
    /// find a free inode. Blocks. Synced segments are skipped, because they would spend fsyncs on partitions that may
    /// stay empty.
    pub fn make_file_ahead(&self) {
        if self.inner.spec.durability == Durability::PageCache {
            preallocate::make_file_ahead(&self.inner);
        }
    }

    /// Wakes a writer thread for pending records that no caller waits for.
    pub fn write_pending(&self) {
        self.inner.shared.queue.write_pending();
    }

    /// Returns the high watermark: enough replicas hold every record below this index. This replica may be behind it.
    pub fn committed(&self) -> u64 {
        self.inner.committed.load(Ordering::Acquire)
    }

    /// Returns the end of the readable records: the lower of the high watermark and the local end.
    pub fn readable_end(&self) -> u64 {
        self.inner.readable_end()
    }

    /// Advances the high watermark to `index`. A lower value is ignored.
    pub fn commit(&self, index: u64) {
        if self.inner.committed.fetch_max(index, Ordering::AcqRel) < index {
            self.inner.waiters.wake_all();
        }
    }

    /// Fails the commit waits for all records appended so far with [`StoreError::Undecided`], unless they are
    /// committed.
    pub fn fail_waiters(&self) {
        let mut state = self.inner.state.lock();
        state.undecided_below = state.next_index;
        drop(state);
        self.inner.waiters.wake_all();
    }

    /// Polls until all records below `index` are committed. May write pending batches to the page cache.
    ///
    /// Fails with [`StoreError::Cut`] if the segment was sealed without the records, with [`StoreError::Undecided`] if
    /// their outcome is unknown, or with the failure of an unreplicated segment.
    pub fn poll_committed(&self, index: u64, cx: &mut Context<'_>) -> Poll<Result<(), StoreError>> {
        let inner = &self.inner;
        if self.committed() >= index {
            return Poll::Ready(Ok(()));
        }
        inner.waiters.poll_until(cx, || {
            // This also runs after the waker is registered, because the write that was in flight during the first check
            // may have finished and left our records pending.
            group_commit::write_up_to(inner, index);
            if self.committed() >= index {
                return Some(Ok(()));
            }
            let state = inner.state.lock();
            match state.sealed_count {
                Some(count) if count >= index => return Some(Ok(())),
                // Takes precedence over `Cut`: an abandoned segment may have been sealed with these records.
                _ if state.undecided_below >= index => {
                    return Some(Err(StoreError::Undecided { uid: inner.spec.uid }));
                }
                Some(_) => return Some(Err(StoreError::Cut { uid: inner.spec.uid })),
                None => {}
            }
            // Other replicas may have stored what this one could not. Only the seal decides the outcome.
            if inner.observer.is_some() { None } else { state.failure.clone().map(Err) }
        })
    }

    /// Async form of [`Segment::poll_committed`].
    pub async fn wait_committed(&self, index: u64) -> Result<(), StoreError> {
        std::future::poll_fn(|cx| self.poll_committed(index, cx)).await
    }

    /// Blocking form of [`Segment::poll_committed`]. Returns false if `deadline` passes first.
    pub fn wait_committed_until(&self, index: u64, deadline: Option<Instant>) -> Result<bool, StoreError> {
        block_on_until(deadline, |cx| self.poll_committed(index, cx)).transpose().map(|done| done.is_some())
    }

    /// Polls until `local_end() >= index`, or returns the segment's failure. May write pending batches to the page
    /// cache.
    pub fn poll_local_end(&self, index: u64, cx: &mut Context<'_>) -> Poll<Result<(), StoreError>> {
        let inner = &self.inner;
        if self.local_end() >= index {
            return Poll::Ready(Ok(()));
        }
        inner.waiters.poll_until(cx, || {
            // This also runs after the waker is registered; see `poll_committed`.
            group_commit::write_up_to(inner, index);
            if self.local_end() >= index {
                return Some(Ok(()));
            }
            inner.state.lock().failure.clone().map(Err)
        })
    }

    /// Async form of [`Segment::poll_local_end`].
    pub async fn wait_local_end(&self, index: u64) -> Result<(), StoreError> {
        std::future::poll_fn(|cx| self.poll_local_end(index, cx)).await
    }

    /// Blocking form of [`Segment::poll_local_end`].
    pub fn wait_local_end_blocking(&self, index: u64) -> Result<(), StoreError> {
        self.inner.write_all_here();
        block_on(|cx| self.poll_local_end(index, cx))
    }

    /// Returns true if the segment accepts appends.
    pub fn is_open(&self) -> bool {
        self.inner.lock_open().is_ok()
    }

    /// Returns the error that failed the segment, if any.
    pub fn failure(&self) -> Option<StoreError> {
        self.inner.state.lock().failure.clone()
    }

    /// Rejects further appends. Pending batches are still written.
    pub fn close(&self) {
        self.inner.state.lock().closed = true;
    }

    /// Seals a closed or failed segment at `count`, like [`Segment::end_at`]. Call it when no write is in flight. Fails
    /// with [`StoreError::Closed`] if the segment is still open or `count` is past the local end.
    pub fn seal(&self, count: u64) -> Result<(), StoreError> {
        {
            let state = self.inner.state.lock();
            if !state.closed && state.failure.is_none() || count > self.local_end() {
                return Err(StoreError::Closed);
            }
        }
        self.end_at(count);
        Ok(())
    }

    /// Applies a seal at `count` from the metadata. Later records are rejected or truncated, and commit waiters get
    /// their outcome. The index and footer are written in the background once the replica is complete. Idempotent.
    pub fn end_at(&self, count: u64) {
        let mut state = self.inner.state.lock();
        state.closed = true;
        if state.sealed_count.replace(count).is_some() {
            return;
        }
        drop(state);
        #[cfg(feature = "sim")]
        self.trace_step(Step::End { count });
        self.inner.waiters.wake_all();
        self.inner.finish_if_complete();
    }

    /// Returns true if the segment is replicated, so that a local write alone does not commit a record.
    pub fn has_other_replicas(&self) -> bool {
        self.inner.observer.is_some()
    }

    /// Prepares the segment for deletion: rejects appends, fails commit waiters and blocks until all writes are done.
    pub fn abandon(&self) {
        self.end_at(0);
        self.inner.drain();
    }

    /// Returns true once the sealed replica is complete, has its footer and is fsynced. Returns false if the segment
    /// was abandoned or the attempt failed. Calling it again retries a failed attempt.
    pub async fn finished(&self) -> bool {
        self.inner.finish_if_complete();
        self.inner
            .waiters
            .until(|| match self.inner.state.lock().footer {
                FooterState::NotRequested | FooterState::Requested => None,
                FooterState::Written => Some(true),
                FooterState::Failed | FooterState::Skipped => Some(false),
            })
            .await
    }

    /// Returns the final number of records if the segment is sealed.
    pub fn sealed_count(&self) -> Option<u64> {
        self.inner.state.lock().sealed_count
    }

    /// Returns the end of the records that may be acknowledged: the sealed count if known, or else the high watermark.
    pub fn acknowledged_end(&self) -> u64 {
        self.sealed_count().unwrap_or_else(|| self.committed())
    }

    /// Reads from `from_index` up to the readable end, or the sealed count. Returns about `max_bytes` and
    /// `max_records`, at least one record if any is available, and nothing at the end. Blocks on I/O.
    pub fn read(&self, from_index: u64, max_records: u64, max_bytes: usize) -> Result<Vec<ReadBatch>, StoreError> {
        read::read(&self.inner, from_index, max_records, max_bytes)
    }

    /// Like [`Segment::read`], but leaves large batches of format `form` in the file, to be sent with `sendfile`.
    pub fn read_zero_copy(
        &self,
        from_index: u64,
        max_records: u64,
        max_bytes: usize,
        form: RecordFormat,
    ) -> Result<Vec<ReadBatch<RecordBytes>>, StoreError> {
        match lend::read(&self.inner, from_index, max_records, max_bytes, form)? {
            Some(batches) => Ok(batches),
            None => Ok(self.read(from_index, max_records, max_bytes)?.into_iter().map(Into::into).collect()),
        }
    }

    /// Like [`Segment::read`], but never blocks. Returns `None` if the read is large, needs the device, or fails.
    pub fn try_read(&self, from_index: u64, max_records: u64, max_bytes: usize) -> Option<Vec<ReadBatch>> {
        read::try_read(&self.inner, from_index, max_records, max_bytes)
    }

    /// Returns an upper bound of the stored bytes from record `index` to the local end. It is tight if a recent read
    /// ended at that record. Does no I/O.
    pub fn bytes_from(&self, index: u64) -> u64 {
        let state = self.inner.state.lock();
        if index >= self.local_end() { 0 } else { state.durable_position.saturating_sub(state.position_before(index)) }
    }

    /// Returns the bytes that were appended and written through this handle, without batch headers.
    pub fn written_bytes(&self) -> u64 {
        self.inner.state.lock().written_bytes
    }

    /// Waits until the record at `index` is readable, or the segment has failed or is sealed.
    pub async fn readable(&self, index: u64) {
        self.inner
            .waiters
            .until(|| {
                let state = self.inner.state.lock();
                let over = self.readable_end() > index || state.failure.is_some() || state.sealed_count.is_some();
                over.then_some(())
            })
            .await;
    }
}
