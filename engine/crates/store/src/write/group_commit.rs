//! Group commit: what happens to a segment's batches between the append and the watermark.
//!
//! ```text
//! try_append ─▶ Queue ─▶ prepare ─▶ (io_uring │ blocking thread │ journal) ─▶ complete
//!                 ▲                                                              │
//!                 └────────────── more is pending ◀──────────────────────────────┘
//! ```
//! While one batch of a segment is in flight the next one fills, so batches grow with the load
//! and cost nothing when idle.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use walrus_common::platform::clock::now_ms;
use walrus_common::platform::disk;
use walrus_common::platform::lock::lock;
use walrus_common::records::RecordFormat;
use walrus_common::types::Durability;

use super::batch::Batch;
use super::preallocate;
use crate::disk::stall_detector::IoGuard;
use crate::format::{BatchHeader, DATA_START};
use crate::replica::clean_marker;
use crate::segment::Inner;

/// Writeback is started for this much of a segment at a time, once too much lags behind.
const WRITEBACK_STEP_BYTES: u64 = 8 * 1024 * 1024;
/// Synced batches up to this size go through the shared journal.
const JOURNAL_BATCH_BYTES_MAX: usize = 64 * 1024;

/// Segments that may stay on the list though there is nothing to write for them.
const SWEEP_MIN: usize = 1024;

/// Segments that have something to write, in order of arrival.
#[derive(Debug)]
pub(crate) struct Queue {
    ready: Mutex<Ready>,
    arrived: Condvar,
    /// Rings when something arrives and the io_uring thread may be asleep in the kernel.
    bell: Option<crate::backend::eventfd::EventFd>,
}

#[derive(Debug, Default)]
struct Ready {
    /// Each segment at most once (`Inner::listed`). Who waits for its records may have written them
    /// meanwhile; the segment may even be gone.
    segments: VecDeque<Arc<Inner>>,
    /// With so many of them, those that have nothing to write are taken off.
    sweep_at: usize,
    sleepers: usize,
    stopping: bool,
    /// Who listened to the bell waits on the condition now.
    deaf: bool,
}

impl Ready {
    /// Adds a segment, unless it is there.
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

    /// Takes the first one off the list.
    fn take(&mut self) -> Option<Arc<Inner>> {
        let segment = self.segments.pop_front()?;
        segment.listed.store(false, Ordering::Relaxed);
        Some(segment)
    }
}

/// Is there still something to write for a listed segment? If not, it is no longer listed.
fn has_work(segment: &Arc<Inner>) -> bool {
    segment.listed.store(false, Ordering::Relaxed);
    let has_work = !lock(&segment.state).pending.is_empty();
    segment.listed.store(has_work, Ordering::Relaxed);
    has_work
}

impl Queue {
    pub(crate) fn new(bell: Option<crate::backend::eventfd::EventFd>) -> Self {
        let ready = Ready { sweep_at: SWEEP_MIN, ..Ready::default() };
        Queue { ready: Mutex::new(ready), arrived: Condvar::new(), bell }
    }

    /// Adds a segment, which the caller marked queued, and wakes a writer for it.
    pub(crate) fn push(&self, segment: Arc<Inner>) {
        let mut ready = lock(&self.ready);
        ready.add(segment);
        self.wake_if(ready.sleepers > 0, ready);
    }

    /// Adds a segment, which the caller marked queued, for whoever comes first: a thread that waits
    /// for its records and writes them, or a writer that is awake.
    pub(crate) fn push_quietly(&self, segment: Arc<Inner>) {
        // Mostly it is there: those who write their own records take nothing off the list.
        if !segment.listed.load(Ordering::Relaxed) {
            lock(&self.ready).add(segment);
        }
    }

    /// Wakes a writer if anything was added quietly.
    pub(crate) fn write_pending(&self) {
        let ready = lock(&self.ready);
        self.wake_if(ready.sleepers > 0 && !ready.segments.is_empty(), ready);
    }

    fn wake_if(&self, needed: bool, ready: MutexGuard<'_, Ready>) {
        let bell = self.bell.as_ref().filter(|_| !ready.deaf);
        drop(ready);
        match bell {
            _ if !needed => {}
            Some(bell) => bell.ring(),
            None => self.arrived.notify_one(),
        }
    }

    /// Segments on the list.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        lock(&self.ready).segments.len()
    }

    /// Nobody listens to the bell any more: writers wait in [`Queue::pop_blocking`].
    pub(crate) fn give_up_bell(&self) {
        let mut ready = lock(&self.ready);
        ready.deaf = true;
        ready.sleepers = 0;
    }

    /// The next segment; waits for one. `None`: the store stops and nothing is left.
    pub(crate) fn pop_blocking(&self) -> Option<Arc<Inner>> {
        let mut ready = lock(&self.ready);
        loop {
            if let Some(segment) = ready.take() {
                return Some(segment);
            }
            if ready.stopping {
                return None;
            }
            ready.sleepers += 1;
            ready = self.arrived.wait(ready).unwrap_or_else(std::sync::PoisonError::into_inner);
            ready.sleepers -= 1;
        }
    }

    /// The next segment if there is one. If there is none, arrivals ring the bell from now on.
    pub(crate) fn pop_or_sleep(&self) -> Option<Arc<Inner>> {
        let mut ready = lock(&self.ready);
        let next = ready.take();
        ready.sleepers = usize::from(next.is_none());
        next
    }

    /// No more segments will come, once those that are there are written.
    pub(crate) fn stop(&self) {
        lock(&self.ready).stopping = true;
        self.arrived.notify_all();
        if let Some(bell) = &self.bell {
            bell.ring();
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        lock(&self.ready).stopping
    }
}

/// Whoever appends writes batches of this size itself; smaller ones are left to grow.
pub(crate) const WRITE_HERE_BYTES_MIN: usize = 256 * 1024;
/// A write into the page cache that sleeps and takes longer was held back by the kernel.
const SLOW_WRITE: Duration = Duration::from_millis(5);
/// For so long after one, batches are left to the store's threads.
const SLOW_TIME: Duration = Duration::from_millis(200);
/// For so long after a write that took longer, it is looked whether writes sleep, which costs a system call each.
const SUSPICIOUS_TIME: Duration = Duration::from_secs(1);

/// One batch on its way to its place in a file.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) segment: Arc<Inner>,
    pub(crate) batch: Arc<Batch>,
    pub(crate) file: Arc<File>,
    pub(crate) position: u64,
    /// It is under way until this is dropped.
    pub(crate) beat: IoGuard,
}

impl Write {
    /// Must it be flushed before it counts?
    pub(crate) fn is_synced(&self) -> bool {
        self.segment.spec.durability == Durability::Synced
    }

    /// Does it share a flush with the small writes of other segments?
    pub(crate) fn wants_journal(&self) -> bool {
        self.is_synced()
            && self.batch.total_bytes() <= JOURNAL_BATCH_BYTES_MAX
            && !self.segment.shared.journal.is_held()
    }

    /// Writes it here and now.
    pub(crate) fn run(&self) -> io::Result<()> {
        let disk = &self.segment.shared.disk;
        disk.write(&self.file, self.position, &mut self.batch.io_slices(), self.is_synced())
    }

    /// Writes it here and now, to be flushed later (the journal holds it until then).
    pub(crate) fn run_unsynced(&self) -> io::Result<()> {
        let disk = &self.segment.shared.disk;
        disk.write(&self.file, self.position, &mut self.batch.io_slices(), false)
    }
}

/// Takes the first pending batch of a segment, closes it, and makes its place ready.
/// `None`: there was nothing to write, or its place could not be had (the segment failed).
pub(crate) fn prepare(segment: Arc<Inner>) -> Option<Write> {
    let (mut batch, position, reserved_end) = {
        let mut state = lock(&segment.state);
        state.queued = false;
        // Whoever writes it now queues it again when more is pending.
        if state.in_flight {
            return None;
        }
        if state.settled && !state.pending.is_empty() {
            state.in_flight = true;
            drop(state);
            return clean_marker::wake(segment);
        }
        let batch = state.pending.pop_front()?;
        state.in_flight = true;
        (batch, state.durable_position.max(DATA_START), state.reserved_end)
    };
    let beat = segment.begin_operation();
    if !batch.is_raw() {
        batch.close(BatchHeader {
            form: RecordFormat::default(),
            crc: 0,
            length: 0,
            uid: segment.spec.uid,
            epoch: segment.spec.epoch,
            base_index: batch.base_index,
            count: 0,
            filler: 0,
            timestamp_ms: now_ms(),
        });
    }
    match preallocate::make_place(&segment, position + batch.total_bytes() as u64, reserved_end) {
        Ok(file) => {
            let batch = Arc::new(batch);
            segment.submitted(&batch);
            Some(Write { segment, batch, file, position, beat })
        }
        Err(error) => {
            segment.fail_unwritten(&error, "making room");
            None
        }
    }
}

/// Writes the first pending batch here and now, while it is still in this CPU's cache; false if
/// there is none, or another thread is writing. Page-cache tier only: a flush is worth sharing.
pub(crate) fn write_here(segment: &Arc<Inner>) -> bool {
    let Some(write) = prepare(Arc::clone(segment)) else { return false };
    let result = segment.shared.slow_writes.watch(|| write.run());
    complete(write, result);
    true
}

/// Writes the first pending batch here and now, or leaves it to the journal if that is to share its
/// flush.
pub(crate) fn write_next(segment: Arc<Inner>) {
    let Some(write) = prepare(segment) else { return };
    if write.wants_journal() {
        let shared = Arc::clone(&write.segment.shared);
        shared.journal.submit(write);
    } else {
        let result = write.run();
        complete(write, result);
    }
}

/// Somebody waits for the record before `index`: writes what is pending up to there, or sees to it
/// that it is written.
pub(crate) fn write_up_to(segment: &Arc<Inner>, index: u64) {
    if segment.spec.durability == Durability::Synced {
        return;
    }
    if segment.shared.slow_writes.now() {
        return segment.shared.queue.write_pending();
    }
    while segment.local_end() < index && write_here(segment) {}
}

/// Whether the kernel holds writers back at the moment, because too much is dirty. Then nobody but
/// the store's own threads should wait for it.
#[derive(Debug)]
pub(crate) struct SlowWrites {
    start: Instant,
    /// In milliseconds since `start`.
    until_ms: AtomicU64,
    /// Until then writes may turn out to be slow, likewise.
    suspicious_until_ms: AtomicU64,
}

impl SlowWrites {
    pub(crate) fn new() -> Self {
        SlowWrites { start: Instant::now(), until_ms: AtomicU64::new(0), suspicious_until_ms: AtomicU64::new(0) }
    }

    /// Does a write into the page cache, and notes it if the kernel held it back.
    pub(crate) fn watch<T>(&self, write: impl FnOnce() -> T) -> T {
        let slept = self.is_before(&self.suspicious_until_ms).then(disk::times_slept);
        let began = Instant::now();
        let done = write();
        // In the simulation real time does not count.
        if !cfg!(feature = "sim") && began.elapsed() > SLOW_WRITE {
            self.extend(&self.suspicious_until_ms, SUSPICIOUS_TIME);
            // A thread that was merely preempted did not sleep.
            if slept.is_some_and(|slept| disk::times_slept() > slept) {
                self.extend(&self.until_ms, SLOW_TIME);
            }
        }
        done
    }

    fn extend(&self, until_ms: &AtomicU64, time: Duration) {
        until_ms.store((self.start.elapsed() + time).as_millis() as u64, Ordering::Relaxed);
    }

    fn is_before(&self, until_ms: &AtomicU64) -> bool {
        let until_ms = until_ms.load(Ordering::Relaxed);
        until_ms > 0 && (self.start.elapsed().as_millis() as u64) < until_ms
    }

    /// From now on writes count as slow for good.
    #[cfg(test)]
    pub(crate) fn pin(&self) {
        self.until_ms.store(u64::MAX, Ordering::Relaxed);
    }

    pub(crate) fn now(&self) -> bool {
        #[cfg(feature = "sim")]
        if walrus_common::sim::disk_latency::holds_writers_back() {
            return true;
        }
        self.is_before(&self.until_ms)
    }
}

/// The write returned (and, in the synced tier, was flushed, in place or in the journal).
pub(crate) fn complete(write: Write, result: io::Result<()>) {
    let Write { segment, batch, position, beat, .. } = write;
    drop(beat);
    let (bytes, records) = (batch.total_bytes() as u64, batch.base_index..batch.end_index());
    let raw = batch.is_raw();
    drop(batch);
    if let Err(error) = result {
        segment.fail_write(&error, "writing");
        return;
    }
    let more = written(&segment, position, bytes, records);
    if more && raw {
        // Nobody waits here for what another node has sent.
        segment.shared.queue.push(segment.clone());
    } else if more {
        segment.hand_over();
    }
}

/// These records lie in the file: moves the watermark, and keeps dirty pages few. Returns whether the
/// segment must be queued again.
pub(crate) fn written(segment: &Arc<Inner>, position: u64, bytes: u64, records: Range<u64>) -> bool {
    let more = segment.advance(bytes, records.start, records.end);
    start_writeback(segment, position + bytes, bytes);
    more
}

/// Keeps dirty pages few: hands what lags behind to the device, some megabytes at a time, without
/// waiting, and lists the segment for the next background flush.
fn start_writeback(segment: &Arc<Inner>, end: u64, written: u64) {
    let background = &segment.shared.background;
    let is_late = background.note_written(written);
    let mut state = lock(&segment.state);
    let newly_dirty = !std::mem::replace(&mut state.dirty, true);
    let from = state.writeback_position;
    let start = is_late && end >= from + WRITEBACK_STEP_BYTES;
    if start {
        state.writeback_position = end;
    }
    drop(state);
    if newly_dirty {
        background.list_dirty(segment);
    }
    if start {
        background.start_writeback(segment, from, end - from);
    }
}

#[cfg(all(test, target_os = "linux", not(feature = "sim")))]
mod tests {
    use super::*;

    #[test]
    fn the_second_write_that_sleeps_shows_that_the_kernel_holds_writers_back() {
        let writes = SlowWrites::new();
        let sleeps = || std::thread::sleep(2 * SLOW_WRITE);
        writes.watch(sleeps);
        assert!(!writes.now(), "it may have been preempted");
        writes.watch(sleeps);
        assert!(writes.now());
    }
}
