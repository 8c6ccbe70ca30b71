//! The background thread, which does the I/O that acknowledgements do not wait for: writeback, fsync and footers.

use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering;
#[cfg(not(feature = "sim"))]
use std::sync::mpsc::RecvTimeoutError;
use std::sync::mpsc::{Receiver, Sender, channel};
#[cfg(not(feature = "sim"))]
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::types::{Durability, SegmentUid};

use super::writeback::{Schedule, write_back_journaled};
use crate::format::{FlushedMark, MARK_POSITION};
use crate::segment::Inner;
use crate::segment::state::State;
use crate::write::reuse::HOLD_TIME;
use crate::write::spare;
use crate::{Segment, Shared, StoreError};

/// Maximum number of concurrent fsyncs.
#[cfg(not(feature = "sim"))]
const FLUSH_THREADS: usize = 8;
/// Maximum number of tasks between two turns of writeback.
#[cfg(not(feature = "sim"))]
const TASKS_MAX: usize = 256;

/// Unused files must be deleted on time, however long the flush interval is.
#[cfg(not(feature = "sim"))]
const SLEEP_MAX: Duration = Duration::from_secs(5);

/// Work for the background thread.
#[derive(Debug)]
pub(crate) enum Task {
    /// Wakes the thread, because writeback has become urgent or the journal has taken a zone.
    Wake,
    /// Fsyncs a sealed segment and writes its index and footer.
    Seal(Arc<Inner>),
    /// Allocates a file of this size for the segment's successor.
    MakeSpare { segment: Arc<Inner>, bytes: u64 },
    /// Deletes the file that was allocated for this segment.
    ReleaseSpare(SegmentUid),
    /// See [`crate::Store::erase_removed`].
    EraseRemoved,
    /// Fsyncs all dirty segments and exits the thread.
    Stop,
}

/// The handle through which other threads give work to the background thread.
#[derive(Debug)]
pub(crate) struct Background {
    tasks: Sender<Task>,
    /// Page-cache segments that became dirty and that the schedule has not taken yet.
    dirty: Mutex<Vec<Arc<Inner>>>,
    /// Segments that were written to in the current flush interval.
    active: Mutex<Vec<Arc<Inner>>>,
    /// Held during I/O, so only the background thread may lock it while that runs.
    pub(crate) schedule: Mutex<Schedule>,
}

impl Background {
    pub(crate) fn new(flush_interval: Duration) -> (Self, Receiver<Task>) {
        let (tasks, receiver) = channel();
        let schedule = Mutex::new(Schedule::new(flush_interval, Instant::now()));
        (Background { tasks, dirty: Mutex::default(), active: Mutex::default(), schedule }, receiver)
    }

    /// Queues a task. The task is dropped if the thread has exited.
    pub(crate) fn send(&self, task: Task) {
        let _ = self.tasks.send(task);
    }

    /// Schedules the writeback of `bytes` that were just written to the segment.
    pub(crate) fn record_write(&self, segment: &Arc<Inner>, state: &mut State, bytes: u64) {
        if state.set_active(true) {
            self.active.lock().push(Arc::clone(segment));
            if state.note_written() {
                segment.shared.clean_markers.note_first_write(segment);
            }
        }
        if segment.spec.durability == Durability::Synced {
            // The size of the journal bounds the dirty data of synced segments, so it is no part of the backlog.
            state.mark_dirty(0);
        } else {
            if state.mark_dirty(bytes) {
                self.dirty.lock().push(Arc::clone(segment));
            }
            if segment.shared.throttle.add(bytes) {
                self.send(Task::Wake);
            }
        }
    }

    pub(crate) fn take_dirty(&self) -> Vec<Arc<Inner>> {
        std::mem::take(&mut *self.dirty.lock())
    }

    pub(crate) fn active(&self) -> Vec<Arc<Inner>> {
        self.active.lock().clone()
    }

    /// Returns the active segments and begins a new flush interval.
    pub(crate) fn take_active(&self) -> Vec<Arc<Inner>> {
        let active = std::mem::take(&mut *self.active.lock());
        active.iter().for_each(|segment| _ = segment.state().set_active(false));
        active
    }
}

/// Starts the background thread.
#[cfg(not(feature = "sim"))]
pub(crate) fn start(shared: &Arc<Shared>, tasks: Receiver<Task>) -> io::Result<JoinHandle<()>> {
    let shared = Arc::clone(shared);
    thread::Builder::new().name("walrus-background".into()).spawn(move || run(&shared, &tasks))
}

#[cfg(not(feature = "sim"))]
fn run(shared: &Shared, tasks: &Receiver<Task>) {
    let mut next_run = Instant::now();
    loop {
        let first = match tasks.recv_timeout(next_run.saturating_duration_since(Instant::now())) {
            Err(RecvTimeoutError::Disconnected) => Some(Task::Stop),
            received => received.ok(),
        };
        // Writers wait for this thread, so it counts as stalled wherever it blocks.
        let _io_guard = shared.throttle.begin_writeback();
        let mut schedule = shared.background.schedule.lock();
        if !perform(shared, &mut schedule, first.into_iter().chain(tasks.try_iter()).take(TASKS_MAX)) {
            return schedule.flush_all(shared);
        }
        next_run = schedule.run(shared, Instant::now()).min(Instant::now() + SLEEP_MAX);
    }
}

/// Runs tasks. Returns false if one of them is [`Task::Stop`].
pub(crate) fn perform(shared: &Shared, schedule: &mut Schedule, tasks: impl Iterator<Item = Task>) -> bool {
    let mut keeps_running = true;
    for task in tasks {
        match task {
            Task::Wake => {}
            Task::Seal(segment) => schedule.seal(segment),
            Task::MakeSpare { segment, bytes } => spare::start_making(segment, bytes),
            Task::ReleaseSpare(uid) => shared.spares.release(shared, uid),
            Task::EraseRemoved => {
                shared.journal.erase_soon();
                // A file whose write is in flight is trimmed by the next write.
                shared.spares.release_unused(shared, Instant::now() + HOLD_TIME);
            }
            Task::Stop => keeps_running = false,
        }
    }
    keeps_running
}

/// Fsyncs the segment directory if it has changed.
pub(crate) fn sync_dir(shared: &Shared) {
    if let Err(error) = shared.files.sync_dir() {
        tracing::warn!(%error, "failed to fsync the segment directory");
        shared.fsync_failed.store(true, Ordering::Relaxed);
    }
}

/// See [`crate::Store::sync`].
pub(crate) fn sync_now(shared: &Shared, segments: &[Segment]) -> Result<(), StoreError> {
    // Synced records are durable already, in their file or in the journal.
    let needs_fsync = |segment: &&Segment| {
        segment.spec().durability == Durability::PageCache && !segment.inner().state().is_fsynced()
    };
    let dirty: Vec<&Segment> = segments.iter().filter(needs_fsync).collect();
    each(&dirty, |segment| fsync_or_fail(segment.inner()));
    shared.files.sync_dir().map_err(|error| {
        shared.fsync_failed.store(true, Ordering::Relaxed);
        StoreError::io("fsyncing the segment directory", error)
    })?;
    let failed = dirty.iter().find(|segment| segment.inner().state().fsync_failed());
    failed.and_then(|segment| segment.failure()).map_or(Ok(()), Err)
}

/// Runs `work` on the segments in parallel, so that the device and the file system can batch the fsyncs.
#[cfg(not(feature = "sim"))]
pub(crate) fn each<T: Sync>(segments: &[T], work: impl Fn(&T) + Sync) {
    // The common case of one segment is not worth a thread.
    if let [only] = segments {
        return work(only);
    }
    let share = segments.len().div_ceil(FLUSH_THREADS).max(1);
    let work = &work;
    thread::scope(|scope| {
        for some in segments.chunks(share) {
            let run = move || some.iter().for_each(work);
            // If no thread can be spawned, do the work here.
            if thread::Builder::new().spawn_scoped(scope, run).is_err() {
                run();
            }
        }
    });
}

/// Runs `work` on the segments in order, because the simulation has only one thread.
#[cfg(feature = "sim")]
pub(crate) fn each<T>(segments: &[T], work: impl Fn(&T)) {
    segments.iter().for_each(work);
}

/// Fsyncs the segment and fails it on error. A failed fsync is never retried, because the kernel may have dropped the
/// dirty pages.
pub(crate) fn fsync_or_fail(segment: &Arc<Inner>) {
    match flush(segment) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => segment.fail(&error, "fsync"),
        // A segment that was deleted in the meantime needs no fsync.
        _ => {}
    }
}

/// Fsyncs the segment's file, then advances the flushed mark. After one failure every later call fails too: the kernel
/// reports a lost page only once, so another fsync would appear to succeed.
pub(crate) fn flush(segment: &Inner) -> io::Result<()> {
    with_sticky_failure(segment, || flush_and_mark(segment))
}

/// Runs `flush`, an fsync or writeback of the segment's file, unless an earlier one failed. A failure marks the
/// replica suspect.
pub(crate) fn with_sticky_failure(segment: &Inner, flush: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let _one_at_a_time = segment.flushing.lock();
    if segment.state().fsync_failed() {
        return Err(io::Error::other("an earlier fsync failed"));
    }
    flush().inspect_err(|error| {
        // A segment that was deleted in the meantime needs no fsync.
        if error.kind() != io::ErrorKind::NotFound {
            record_failed_fsync(segment);
        }
    })
}

/// Records that it is unknown which parts of the segment's file are on the device. The caller holds `flushing`.
pub(crate) fn record_failed_fsync(segment: &Inner) {
    segment.state().record_failed_fsync();
    segment.shared.fsync_failed.store(true, Ordering::Relaxed);
    segment.mark_suspect();
}

fn flush_and_mark(segment: &Inner) -> io::Result<()> {
    let mark = end_mark(segment);
    if mark.position == 0 {
        return Ok(());
    }
    let file = segment.shared.files.get(segment.spec.uid)?;
    write_back_journaled(segment, &file, mark.position)?;
    segment.shared.health.background_fsyncs.time(|| segment.shared.disk.flush(&file))?;
    segment.shared.throttle.release(segment, mark.position);
    record_fsync(segment, &file, mark)
}

/// Returns the flushed mark for everything that has been written so far.
fn end_mark(segment: &Inner) -> FlushedMark {
    let state = segment.state();
    FlushedMark { position: state.data_end(), index: segment.local_end() }
}

/// Advances the flushed mark after a successful fsync up to `mark`. An error counts as a failure of that fsync.
pub(crate) fn record_fsync(segment: &Inner, file: &File, mark: FlushedMark) -> io::Result<()> {
    // A device that is busy with thousands of fsyncs is not stalled.
    segment.shared.throttle.record_progress();
    segment.shared.health.record_progress(segment.spec.durability);
    if segment.state().is_reused() {
        // After a power failure, a reused file ends at this mark. Until the mark is durable, the records are not.
        segment.shared.disk.write(file, MARK_POSITION, &mut [IoSlice::new(&mark.encode())], true)?;
        segment.state().record_fsync(mark.position);
        return Ok(());
    }
    // The data is durable even if this fails, and a stale mark only understates that.
    if let Err(error) = write_mark(segment, file, mark) {
        tracing::warn!(segment = %segment.spec.uid, %error, "failed to advance the flushed mark");
    }
    Ok(())
}

/// Advances the flushed mark to the end of a file that is already durable.
pub(crate) fn mark(segment: &Inner) -> io::Result<()> {
    write_mark(segment, &*segment.shared.files.get(segment.spec.uid)?, end_mark(segment))
}

fn write_mark(segment: &Inner, file: &File, mark: FlushedMark) -> io::Result<()> {
    segment.state().record_fsync(mark.position);
    // The mark needs no fsync of its own, because a stale mark only understates what is durable.
    segment.shared.disk.write(file, MARK_POSITION, &mut [IoSlice::new(&mark.encode())], false)
}
