//! What all handles of a segment share, and how it changes: records copied in, a write that has ended,
//! a failure.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

#[cfg(feature = "sim")]
use walrus_common::platform::disk;
use walrus_common::platform::lock::lock;
#[cfg(feature = "sim")]
use walrus_common::sim::steps;
#[cfg(feature = "sim")]
use walrus_common::sim::steps::Step;
use walrus_common::types::Durability;

use super::Segment;
use crate::disk::stall_detector::IoGuard;
use crate::segment::state::{Incoming, State};
use crate::waiters::Waiters;
use crate::write::background_fsync::Task;
use crate::write::batch::Batch;
use crate::write::{group_commit, zero_copy};
use crate::{Appended, Observer, SegmentSpec, Shared, StoreError};

/// What has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failed {
    /// Whatever comes before a write.
    Preparation,
    /// A write; a flush was part of it in the synced tier.
    Write,
    /// A flush of what was written before.
    Flush,
}

/// What all handles of a segment share.
#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) spec: SegmentSpec,
    pub(crate) shared: Arc<Shared>,
    pub(crate) state: Mutex<State>,
    pub(super) local_end: AtomicU64,
    pub(super) committed: AtomicU64,
    /// See [`Segment::ahead_ms`].
    pub(super) ahead_ms: AtomicU64,
    pub(crate) observer: Option<Arc<dyn Observer>>,
    pub(crate) waiters: Waiters,
    /// On the list of the queue for a writer. Changed under the queue's lock, and made false before the
    /// pending batches are looked at: whoever adds one and then finds it true need do nothing.
    pub(crate) listed: AtomicBool,
    /// Held while the file is flushed. Of two flushes at once the kernel tells only one that a page is
    /// lost.
    pub(crate) flushing: Mutex<()>,
}

impl Inner {
    /// The state, if appends are taken.
    pub(super) fn lock_open(&self) -> Result<MutexGuard<'_, State>, StoreError> {
        let state = lock(&self.state);
        if let Some(failure) = &state.failure {
            return Err(failure.clone());
        }
        if state.closed || state.promised > self.spec.epoch {
            return Err(StoreError::Closed);
        }
        Ok(state)
    }

    /// Copies what comes into the active batch, and sees to it that it is written in time.
    pub(super) fn copy_in(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, State>,
        incoming: Incoming<'_>,
    ) -> Result<Appended, StoreError> {
        let first_index = state.next_index;
        if let Err(error) = state.copy_in(incoming, self.spec.durability, &self.shared.pool) {
            drop(state);
            // What fills the pool may belong to nobody who waits.
            self.shared.queue.write_pending();
            return Err(error);
        }
        let full = state.close_if_full(&self.spec);
        let here = state.is_grown(self.spec.durability) && !self.shared.slow_writes.now();
        let wake_writer = !here && state.wants_writer();
        state.queued |= wake_writer;
        drop(state);
        if here {
            group_commit::write_here(self);
        } else if wake_writer {
            self.hand_over();
        }
        Ok(Appended { first_index, count: incoming.count(), full })
    }

    /// May a list of so many bytes go to the file from where it lies? Only if nothing is before it,
    /// if no other node wants to have it too, and if it is worth a write of its own.
    pub(super) fn may_write_directly(&self, state: &State, bytes: usize) -> bool {
        zero_copy::is_worth_it(bytes, &self.shared.pool)
            && self.spec.durability == Durability::PageCache
            && self.observer.is_none()
            && !state.in_flight
            && !state.settled
            && state.pending.is_empty()
            && !self.shared.slow_writes.now()
    }

    /// Something is pending and marked queued: in the page-cache tier whoever waits for it writes it,
    /// with no change of threads; a flush is left to the store's threads at once, to be shared. So is
    /// what holds memory that others wait for: its owner may take its time.
    pub(crate) fn hand_over(self: &Arc<Self>) {
        let shared = &self.shared;
        if self.spec.durability == Durability::PageCache && !shared.slow_writes.now() && !shared.pool.is_awaited() {
            shared.queue.push_quietly(Arc::clone(self));
            // Who began to wait between the look and the push has found nothing to kick.
            if shared.slow_writes.now() || shared.pool.is_awaited() {
                shared.queue.write_pending();
            }
        } else {
            shared.queue.push(Arc::clone(self));
        }
    }

    /// In the simulation whoever blocks has to write what it waits for: nobody else can run.
    pub(crate) fn write_all_here(self: &Arc<Self>) {
        #[cfg(feature = "sim")]
        self.shared.under_way.end_of(self);
        while cfg!(feature = "sim") && group_commit::write_here(self) {}
    }

    /// A write begins; it is under way until what this returns is dropped.
    pub(crate) fn begin_operation(&self) -> IoGuard {
        self.shared.health.begin(self.spec.durability)
    }

    /// This copy has taken a step of the protocol.
    #[cfg(feature = "sim")]
    pub(crate) fn took(&self, step: Step<'_>) {
        steps::copy(disk::address(&self.shared.disk), self.spec.uid, step);
    }

    /// First index that is not durable.
    pub(crate) fn local_end(&self) -> u64 {
        self.local_end.load(Ordering::Acquire)
    }

    /// First index that is not committed, or not durable here.
    pub(crate) fn readable_end(&self) -> u64 {
        self.committed.load(Ordering::Acquire).min(self.local_end())
    }

    /// Has a sealed copy finished that holds everything below its end, once.
    pub(crate) fn finish_if_whole(self: &Arc<Self>) {
        let mut state = lock(&self.state);
        if state.sealed_count.is_some_and(|count| self.local_end() >= count) && !state.finishing {
            state.finishing = true;
            state.unfinished = false;
            drop(state);
            self.shared.background.send(Task::Seal(Arc::clone(self)));
        }
    }

    /// A batch is about to be written.
    pub(crate) fn submitted(self: &Arc<Self>, batch: &Arc<Batch>) {
        if let Some(observer) = &self.observer {
            observer.submitted(&Segment::of(self), batch);
        }
    }

    /// Nothing is being written any more. Returns whether the segment must be queued, since
    /// something has become pending meanwhile.
    pub(crate) fn let_others_write(&self) -> bool {
        let mut state = lock(&self.state);
        state.in_flight = false;
        let more = state.wants_writer();
        state.queued |= more;
        more
    }

    /// The sealed file has not got its end.
    pub(crate) fn not_finished(&self, try_again: bool) {
        let mut state = lock(&self.state);
        state.finishing = !try_again;
        state.unfinished = true;
        drop(state);
        self.waiters.wake_all();
    }

    /// A write of the batch that ends at `end_index` is durable: moves the watermark, wakes the
    /// waiters once. Returns whether the segment must be queued again.
    pub(crate) fn advance(self: &Arc<Self>, batch_bytes: u64, base_index: u64, end_index: u64) -> bool {
        let mut state = lock(&self.state);
        state.in_flight = false;
        if state.failure.is_some() {
            // A flush has failed meanwhile. What was past the watermark then is given up: the segment
            // may be sealed there by now.
            drop(state);
            self.waiters.wake_all();
            return false;
        }
        let position = state.durable_position;
        state.index.note(base_index, position);
        state.durable_position = position + batch_bytes;
        state.pending_bytes -= batch_bytes;
        let more = state.wants_writer();
        state.queued |= more;
        self.local_end.store(end_index, Ordering::Release);
        #[cfg(feature = "sim")]
        self.took(Step::Store { from: base_index, to: end_index });
        if self.observer.is_none() {
            self.committed.store(end_index, Ordering::Release);
        }
        drop(state);
        self.waiters.wake_all();
        if let Some(observer) = &self.observer {
            self.finish_if_whole();
            observer.progressed(&Segment::of(self));
        }
        more
    }

    /// The write that is in flight failed: as [`Inner::fail`].
    pub(crate) fn fail_write(self: &Arc<Self>, error: &std::io::Error, what: &str) {
        self.end_with(error, what, Failed::Write);
    }

    /// The same, before anything was written.
    pub(crate) fn fail_unwritten(self: &Arc<Self>, error: &std::io::Error, what: &str) {
        self.end_with(error, what, Failed::Preparation);
    }

    /// A flush failed: nothing more is taken or acknowledged, and what is pending is dropped. A write
    /// may be in flight; its end comes on its own. The first failure counts.
    pub(crate) fn fail(self: &Arc<Self>, error: &std::io::Error, what: &str) {
        self.end_with(error, what, Failed::Flush);
    }

    /// Does the file have records that no flush of it has covered?
    fn has_unflushed(&self) -> bool {
        let state = lock(&self.state);
        state.flushed_position < state.durable_position
    }

    /// Puts on record that the file may lack something on the device, for whoever opens it next.
    pub(crate) fn mark_suspect(&self) {
        let (fences, uid) = (&self.shared.fences, self.spec.uid);
        // Nothing else can be written either, perhaps.
        lock(&self.shared.unsound).insert(uid);
        let has_entry = self.observer.is_some() || fences.get(uid).is_some();
        if has_entry && let Err(error) = fences.record([uid], |entry| entry.damaged = true) {
            tracing::error!(segment = %uid, %error, "it could not be noted that the copy is in doubt");
        }
    }

    fn end_with(self: &Arc<Self>, error: &std::io::Error, what: &str, failed: Failed) {
        let (write_ended, shortage) = (failed != Failed::Flush, StoreError::shortage(error));
        // A synced write may fail because of earlier pages, which only the journal may hold.
        let is_of_earlier_pages =
            failed == Failed::Write && self.spec.durability == Durability::Synced && self.has_unflushed();
        // Else what could not be written for lack of space was never acknowledged, and the rest is untouched.
        let is_sound = write_ended && shortage.is_some() && !is_of_earlier_pages;
        let failure = shortage.unwrap_or_else(|| {
            let reason = format!("{what}: {error}").into();
            StoreError::Poisoned { uid: self.spec.uid, reason }
        });
        if write_ended {
            self.shared.health.note_failure(&failure);
        }
        #[cfg(feature = "sim")]
        self.took(Step::Failed);
        let mut state = lock(&self.state);
        state.failure.get_or_insert(failure);
        state.next_index = self.local_end();
        state.pending_bytes = 0;
        state.in_flight &= !write_ended;
        if write_ended && self.spec.durability == Durability::Synced && !is_sound {
            // The flush that was part of it may have been the one to be told of a lost page.
            state.flush_failed = true;
            self.shared.flush_failed.store(true, Ordering::Relaxed);
        }
        let dropped = std::mem::take(&mut state.pending);
        drop(state);
        drop(dropped);
        if !is_sound {
            self.mark_suspect();
        }
        self.waiters.wake_all();
        if let Some(observer) = &self.observer {
            observer.progressed(&Segment::of(self));
        }
        tracing::error!(segment = %self.spec.uid, %error, "{what} failed; the segment takes no more writes");
    }
}
