//! The queue of segments that wait for one of the store's threads.
//!
//! Writes that wait for the device go to the io_uring thread, which can keep many of them in flight. The others are
//! only a memory copy, and go to the blocking threads. In the ring, such a copy would hold its segment's write slot for
//! milliseconds, while the segment's appends pile up in the pool (`docs/decisions/003`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::{Condvar, Mutex, MutexGuard};
use walrus_common::types::Durability;

use crate::backend::eventfd::EventFd;
use crate::segment::Inner;

/// Minimum queue length at which segments with nothing to write are swept out.
const SWEEP_MIN: usize = 1024;

/// The segments that have pending batches, in arrival order.
#[derive(Debug)]
pub(crate) struct Queue {
    ready: Mutex<Ready>,
    arrived: Condvar,
    /// Wakes the io_uring thread, which sleeps in the kernel instead of on `arrived`, or the simulation's writer.
    event_fd: Option<EventFd>,
}

#[derive(Debug, Default)]
struct Ready {
    /// The segments for the blocking threads. A segment is listed at most once, here or in `ring` (see
    /// `Inner::listed`). An entry may be stale: a waiting thread may have written the batches itself, or the segment
    /// may have been deleted.
    segments: VecDeque<Arc<Inner>>,
    /// Queue length at which stale entries are removed.
    sweep_at: usize,
    sleepers: usize,
    stopping: bool,
    /// `None` if there is no io_uring thread, or once it has exited.
    ring: Option<RingQueue>,
}

/// The segments for the io_uring thread, which is awake or has been notified whenever there are any.
#[derive(Debug, Default)]
struct RingQueue {
    segments: VecDeque<Arc<Inner>>,
    is_asleep: bool,
}

impl Ready {
    /// Adds a segment unless it is already listed.
    fn add(&mut self, segment: Arc<Inner>) {
        if segment.listed.swap(true, Ordering::Relaxed) {
            return;
        }
        if self.segments.len() >= self.sweep_at {
            self.segments.retain(has_work);
            self.sweep_at = (2 * self.segments.len()).max(SWEEP_MIN);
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
    pub(crate) fn new(event_fd: Option<EventFd>) -> Self {
        let ring = (event_fd.is_some() && !cfg!(feature = "sim")).then(RingQueue::default);
        let ready = Ready { sweep_at: SWEEP_MIN, ring, ..Ready::default() };
        Queue { ready: Mutex::new(ready), arrived: Condvar::new(), event_fd }
    }

    /// Adds a segment and wakes a writer thread. The caller has marked the segment as queued.
    pub(crate) fn push(&self, segment: Arc<Inner>) {
        let waits_for_device = segment.spec.durability == Durability::Synced || segment.shared.slow_writes.now();
        let mut ready = self.ready.lock();
        if waits_for_device
            && let Some(ring) = &mut ready.ring
            && !segment.listed.swap(true, Ordering::Relaxed)
        {
            ring.segments.push_back(segment);
            let is_asleep = ring.is_asleep;
            drop(ready);
            if is_asleep {
                self.notify_event_fd();
            }
            return;
        }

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
            self.notify_event_fd();
        } else if needed {
            self.arrived.notify_one();
        }
    }

    fn notify_event_fd(&self) {
        if let Some(event_fd) = &self.event_fd {
            event_fd.notify();
        }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.ready.lock().segments.len()
    }

    /// Returns true while an io_uring thread takes segments.
    pub(crate) fn has_ring(&self) -> bool {
        self.ready.lock().ring.is_some()
    }

    /// Returns the next segment for the io_uring thread. If there is none, the next one notifies the eventfd.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only io_uring needs it"))]
    pub(crate) fn pop_for_ring(&self) -> Option<Arc<Inner>> {
        let mut ready = self.ready.lock();
        let ring = ready.ring.as_mut()?;
        ring.is_asleep = ring.segments.is_empty();
        let segment = ring.segments.pop_front()?;
        segment.listed.store(false, Ordering::Relaxed);
        Some(segment)
    }

    /// Leaves the segments of the io_uring thread, and all later ones, to the blocking threads.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only io_uring needs it"))]
    pub(crate) fn close_ring(&self) {
        let mut ready = self.ready.lock();
        if let Some(ring) = ready.ring.take() {
            ready.segments.extend(ring.segments);
        }
        self.arrived.notify_all();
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
        self.notify_event_fd();
    }

    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only io_uring needs it"))]
    pub(crate) fn is_stopping(&self) -> bool {
        self.ready.lock().stopping
    }
}
