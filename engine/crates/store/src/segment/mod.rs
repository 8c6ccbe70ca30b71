//! One segment: the handle that appends, waits and reads.
//!
//! ```text
//!   records   0 ············ watermark ············ next_index
//!             └── durable ──┘└─ in flight ─┴─ pending ─┘
//! ```
//! `local_end` only rises. What is at or past it may still vanish, so nobody acknowledges or
//! reads it.
//!
//! With other copies the *committed tail* takes the watermark's place towards producers and
//! readers: an [`Observer`] hears of every batch, and says through [`Segment::commit`] up to where
//! enough copies hold the records. Without an observer the two are one.

pub(crate) mod footer;
pub(crate) mod index;
mod inner;
pub(crate) mod read;
pub(crate) mod state;
mod time_search;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use walrus_common::platform::clock::now_ms;
use walrus_common::platform::lock::lock;
use walrus_common::records::kafka::{RecordBatch, TIME_AHEAD_MS_MAX};
#[cfg(feature = "sim")]
use walrus_common::sim::steps::Step;
use walrus_common::types::{Durability, Offset};

pub(crate) use self::inner::Inner;
use self::state::{Incoming, State};
use crate::waiters::{Waiters, block_on};
use crate::write::{group_commit, preallocate, zero_copy};
use crate::{Appended, Observer, ReadBatch, SegmentSpec, Shared, SplitPolicy, StoreError};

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
                ahead_ms: AtomicU64::new(0),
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

    /// This copy has taken a step of the protocol.
    #[cfg(feature = "sim")]
    pub(crate) fn took(&self, step: Step<'_>) {
        self.inner.took(step);
    }

    pub(crate) fn inner(&self) -> &Arc<Inner> {
        &self.inner
    }

    /// What it is.
    pub fn spec(&self) -> &SegmentSpec {
        &self.inner.spec
    }

    /// Copies records into the active batch and gives them the next indices. Does not wait for
    /// the device. `PoolEmpty`: nothing was taken, wait and try again.
    ///
    /// Page-cache tier: the batch is written by the caller once it has grown large, else by whoever
    /// first waits for a record in it. A caller that will not wait calls [`Segment::write_pending`].
    pub fn try_append(&self, records: &[&[u8]], take: SplitPolicy) -> Result<Appended, StoreError> {
        let inner = &self.inner;
        let state = inner.lock_open()?;
        let room = inner.spec.segment_entries.saturating_sub(state.next_index);
        let records = match take {
            SplitPolicy::AllOrNone => records,
            SplitPolicy::UpToLimit => &records[..records.len().min(usize::try_from(room).unwrap_or(usize::MAX))],
        };
        inner.copy_in(state, Incoming::Records(records))
    }

    /// As [`Segment::try_append`], all or none, of `count` records that have the form of a batch's
    /// records already (see [`crate::format`]), which the caller has checked.
    ///
    /// Page-cache tier: a large list is written at once, from where it lies.
    pub fn try_append_list(&self, list: &[u8], count: u64) -> Result<Appended, StoreError> {
        self.try_append_encoded(Incoming::List { bytes: list, count })
    }

    /// As [`Segment::try_append_list`], of a record batch that a Kafka client has sent. `base_offset`: of the segment's
    /// first record.
    pub fn try_append_batch(&self, batch: RecordBatch<'_>, base_offset: Offset) -> Result<Appended, StoreError> {
        let latest_ms = batch.times.latest_ms();
        let ahead_ms = latest_ms.map_or(TIME_AHEAD_MS_MAX, |latest_ms| latest_ms.saturating_sub(now_ms() as i64));
        // Before it takes the records: whoever closes it later hears of them.
        self.inner.ahead_ms.fetch_max(u64::try_from(ahead_ms).unwrap_or(0), Ordering::Relaxed);
        self.try_append_encoded(Incoming::RecordBatch { batch, base_offset })
    }

    /// How far the times of the records that were appended through this node are ahead of its clock at most, in
    /// milliseconds.
    pub fn ahead_ms(&self) -> u64 {
        self.inner.ahead_ms.load(Ordering::Relaxed)
    }

    fn try_append_encoded(&self, incoming: Incoming<'_>) -> Result<Appended, StoreError> {
        let inner = &self.inner;
        let state = inner.lock_open()?;
        if inner.may_write_directly(&state, incoming.bytes()) {
            inner.shared.pool.check_size(incoming.bytes())?;
            return Ok(zero_copy::write(inner, state, incoming));
        }
        inner.copy_in(state, incoming)
    }

    /// As [`Segment::try_append`], blocking while the pool is empty.
    pub fn append_blocking(&self, records: &[&[u8]], take: SplitPolicy) -> Result<Appended, StoreError> {
        let shared = &self.inner.shared;
        loop {
            match self.try_append(records, take) {
                Err(StoreError::PoolEmpty) => shared.pool.waiters().until_blocking(|| shared.space()),
                outcome => return outcome,
            }
        }
    }

    /// First index that is not yet durable here, in the segment's tier.
    pub fn local_end(&self) -> u64 {
        self.inner.local_end.load(Ordering::Acquire)
    }

    /// First index that was not yet given to a record (`local_end()` ≤ this).
    pub fn next_index(&self) -> u64 {
        lock(&self.inner.state).next_index
    }

    /// Bytes of header and batches in the file, up to the watermark; 0 while there is no file.
    /// A sealed segment knows it once it was read.
    pub fn size_bytes(&self) -> u64 {
        lock(&self.inner.state).durable_position
    }

    /// Makes its file now, if it is empty and in the page-cache tier, so that the first write need
    /// not: ext4 may search long for a free inode. (In the synced tier that would cost flushes for
    /// topics to which nobody may ever write.) Blocks for the time of a file's creation.
    pub fn make_file_ahead(&self) {
        if self.inner.spec.durability == Durability::PageCache {
            preallocate::make_file_ahead(&self.inner);
        }
    }

    /// Has what was appended written without anybody waiting for it.
    pub fn write_pending(&self) {
        self.inner.shared.queue.write_pending();
    }

    /// First index that may not be acknowledged yet: below it, enough copies hold every record.
    /// This copy itself may be behind.
    pub fn committed(&self) -> u64 {
        self.inner.committed.load(Ordering::Acquire)
    }

    /// First index that may not be read here: what is below is committed, and this copy has it.
    pub fn readable_end(&self) -> u64 {
        self.inner.readable_end()
    }

    /// Enough copies hold everything below `index`. Never goes back.
    pub fn commit(&self, index: u64) {
        if self.inner.committed.fetch_max(index, Ordering::AcqRel) < index {
            self.inner.waiters.wake_all();
        }
    }

    /// Whoever waits now for a commit that did not come is told that the outcome is not known.
    pub fn fail_waiters(&self) {
        let mut state = lock(&self.inner.state);
        state.undecided_below = state.next_index;
        drop(state);
        self.inner.waiters.wake_all();
    }

    /// Ready when everything below `index` may be acknowledged, or with the reason why it may not:
    /// [`StoreError::Cut`] if it is certain that the records are not stored. May
    /// write what is pending into the page cache itself.
    pub fn poll_committed(&self, index: u64, cx: &mut Context<'_>) -> Poll<Result<(), StoreError>> {
        let inner = &self.inner;
        if self.committed() >= index {
            return Poll::Ready(Ok(()));
        }
        inner.waiters.poll_until(cx, || {
            // Also after the waker is registered: who was writing at the first look may have ended
            // in between, and left our records to us.
            group_commit::write_up_to(inner, index);
            if self.committed() >= index {
                return Some(Ok(()));
            }
            let state = lock(&inner.state);
            match state.sealed_count {
                Some(count) if count >= index => return Some(Ok(())),
                // Also if it ended meanwhile: it may have been removed with these records.
                _ if state.undecided_below >= index => {
                    return Some(Err(StoreError::Undecided { uid: inner.spec.uid }));
                }
                Some(_) => return Some(Err(StoreError::Cut { uid: inner.spec.uid })),
                None => {}
            }
            // Other copies may hold what this one could not store: only the seal decides that.
            if inner.observer.is_some() { None } else { state.failure.clone().map(Err) }
        })
    }

    /// Async form of [`Segment::poll_committed`].
    pub async fn wait_committed(&self, index: u64) -> Result<(), StoreError> {
        std::future::poll_fn(|cx| self.poll_committed(index, cx)).await
    }

    /// Ready when `local_end() >= index`, or with the failure that makes it impossible. May write
    /// what is pending into the page cache itself.
    pub fn poll_local_end(&self, index: u64, cx: &mut Context<'_>) -> Poll<Result<(), StoreError>> {
        let inner = &self.inner;
        if self.local_end() >= index {
            return Poll::Ready(Ok(()));
        }
        inner.waiters.poll_until(cx, || {
            // Also after the waker is registered: who was writing at the first look may have ended
            // in between, and left our records to us.
            group_commit::write_up_to(inner, index);
            if self.local_end() >= index {
                return Some(Ok(()));
            }
            lock(&inner.state).failure.clone().map(Err)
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

    /// Does it take appends?
    pub fn is_open(&self) -> bool {
        self.inner.lock_open().is_ok()
    }

    /// The failure that ended the segment, if one did.
    pub fn failure(&self) -> Option<StoreError> {
        lock(&self.inner.state).failure.clone()
    }

    /// Takes no more appends; what is in the active batch is still written.
    pub fn close(&self) {
        lock(&self.inner.state).closed = true;
    }

    /// After [`Segment::close`], once nothing is in flight: ends the segment at `count`
    /// (≤ watermark). Index and footer are written in the background, after a flush. Idempotent.
    pub fn seal(&self, count: u64) -> Result<(), StoreError> {
        {
            let state = lock(&self.inner.state);
            if !state.closed && state.failure.is_none() || count > self.local_end() {
                return Err(StoreError::Closed);
            }
        }
        self.end_at(count);
        Ok(())
    }

    /// The metadata show that the segment ends at `count`: nothing past it is taken any more, what
    /// this copy holds past it is cut off, and whoever waits for a commit learns what became of it.
    /// Index and footer are written in the background, as soon as the copy is whole. Idempotent.
    pub fn end_at(&self, count: u64) {
        let mut state = lock(&self.inner.state);
        state.closed = true;
        if state.sealed_count.replace(count).is_some() {
            return;
        }
        drop(state);
        #[cfg(feature = "sim")]
        self.took(Step::End { count });
        self.inner.waiters.wake_all();
        self.inner.finish_if_whole();
    }

    /// Do other nodes hold copies of it, so that being stored here is not being committed?
    pub fn has_other_replicas(&self) -> bool {
        self.inner.observer.is_some()
    }

    /// The segment is about to be removed: takes nothing more, and waits until nothing is being
    /// written any more. Whoever waits for a commit is told that it will not come. Blocks.
    pub fn abandon(&self) {
        self.end_at(0);
        self.inner.settle();
    }

    /// Completes once a sealed copy is whole, with its footer, and flushed: true. False: that has
    /// failed (ask again to have it tried again), or the segment was abandoned.
    pub async fn finished(&self) -> bool {
        self.inner.finish_if_whole();
        self.inner
            .waiters
            .until(|| {
                let state = lock(&self.inner.state);
                (state.finished || state.unfinished).then_some(state.finished)
            })
            .await
    }

    /// The count at which it was sealed.
    pub fn sealed_count(&self) -> Option<u64> {
        lock(&self.inner.state).sealed_count
    }

    /// First index that is certain not to be acknowledged, as far as is known now.
    pub fn acknowledged_end(&self) -> u64 {
        self.sealed_count().unwrap_or_else(|| self.committed())
    }

    /// Reads batches from `from_index` on, up to the readable end (or the sealed count): about
    /// `max_bytes` and at most `max_records`, but at least one record if there is one. Empty at
    /// the end. Blocking I/O, mostly from the page cache.
    pub fn read(&self, from_index: u64, max_records: u64, max_bytes: usize) -> Result<Vec<ReadBatch>, StoreError> {
        read::read(&self.inner, from_index, max_records, max_bytes)
    }

    /// Completes once a record at `index` may be read, or the segment failed or was sealed.
    pub async fn readable(&self, index: u64) {
        self.inner
            .waiters
            .until(|| {
                let state = lock(&self.inner.state);
                let over = self.readable_end() > index || state.failure.is_some() || state.sealed_count.is_some();
                over.then_some(())
            })
            .await;
    }
}
