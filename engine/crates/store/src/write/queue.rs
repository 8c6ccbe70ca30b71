//! The queue of page-cache segments that wait for one of the store's writer threads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::segment::Inner;

/// Minimum queue length at which segments with nothing to write are swept out.
const SWEEP_MIN: usize = 1024;

/// The segments that have pending batches, in arrival order.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    ready: Mutex<Ready>,
    arrived: Condvar,
    /// Wakes the simulation's writer, which is a task.
    pub(crate) news: tokio::sync::Notify,
}

#[derive(Debug, Default)]
struct Ready {
    /// A segment is listed at most once (see `Inner::listed`). An entry may be stale: a waiting thread may have written
    /// the batches itself, or the segment may have been deleted.
    segments: VecDeque<Arc<Inner>>,
    /// Queue length at which stale entries are removed.
    sweep_at: usize,
    sleepers: usize,
    stopping: bool,
}

impl Ready {
    /// Adds a segment unless it is already listed.
    fn add(&mut self, segment: Arc<Inner>) {
        if segment.listed.swap(true, Ordering::Relaxed) {
            return;
        }
        if self.segments.len() >= self.sweep_at.max(SWEEP_MIN) {
            self.segments.retain(has_work);
            self.sweep_at = 2 * self.segments.len();
        }
        self.segments.push_back(segment);
    }

    /// Removes and returns the first segment.
    fn take(&mut self) -> Option<Arc<Inner>> {
        let segment = self.segments.pop_front()?;
        segment.listed.store(false, Ordering::Relaxed);
        Some(segment)
    }
}

/// Returns true if a listed segment still has pending batches. Otherwise clears its `listed` flag.
fn has_work(segment: &Arc<Inner>) -> bool {
    segment.listed.store(false, Ordering::Relaxed);
    let has_work = segment.state().has_pending();
    segment.listed.store(has_work, Ordering::Relaxed);
    has_work
}

impl Queue {
    /// Adds a segment and wakes a writer thread. The caller has marked the segment as queued.
    pub(crate) fn push(&self, segment: Arc<Inner>) {
        let mut ready = self.ready.lock();
        ready.add(segment);
        self.wake_if(ready.sleepers > 0, ready);
    }

    /// Adds a segment and wakes a blocking thread. Returns false instead if those threads may have exited.
    pub(super) fn push_unless_stopping(&self, segment: &Arc<Inner>) -> bool {
        let mut ready = self.ready.lock();
        if ready.stopping {
            return false;
        }
        ready.add(Arc::clone(segment));
        self.wake_if(ready.sleepers > 0, ready);
        true
    }

    /// Like [`Queue::push`], but wakes no thread. The batch is written by a thread that waits for its records or by a
    /// writer thread that is already awake, whichever comes first.
    pub(crate) fn push_quietly(&self, segment: Arc<Inner>) {
        // The segment is usually still listed, because inline writes do not remove it.
        if !segment.listed.load(Ordering::Relaxed) {
            self.ready.lock().add(segment);
        }
    }

    /// Wakes a blocking thread if any segment is queued for one.
    pub(crate) fn write_pending(&self) {
        let ready = self.ready.lock();
        self.wake_if(ready.sleepers > 0 && !ready.segments.is_empty(), ready);
    }

    fn wake_if(&self, needed: bool, ready: MutexGuard<'_, Ready>) {
        drop(ready);
        if needed && cfg!(feature = "sim") {
            self.news.notify_one();
        } else if needed {
            self.arrived.notify_one();
        }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.ready.lock().segments.len()
    }

    /// Waits for the next segment. Returns `None` once the queue is stopped and empty.
    pub(crate) fn pop_blocking(&self) -> Option<Arc<Inner>> {
        let mut ready = self.ready.lock();
        loop {
            if let Some(segment) = ready.take() {
                return Some(segment);
            }
            if ready.stopping {
                return None;
            }
            ready.sleepers += 1;
            self.arrived.wait(&mut ready);
            ready.sleepers -= 1;
        }
    }

    /// Like [`Queue::pop_blocking`], but never waits. If there is none, the next push wakes the simulation's writer.
    pub(crate) fn pop_or_sleep(&self) -> Option<Arc<Inner>> {
        let mut ready = self.ready.lock();
        let next = ready.take();
        ready.sleepers = usize::from(next.is_none());
        next
    }

    /// Makes the writer threads exit once the queue is empty.
    pub(crate) fn stop(&self) {
        self.ready.lock().stopping = true;
        self.arrived.notify_all();
    }
}
