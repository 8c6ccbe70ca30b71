//! The background thread, which does the I/O that acknowledgements do not wait for: writeback, fsync and footers.

use std::fs::File;
use std::io::{self, IoSlice};
#[cfg(not(feature = "sim"))]
use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
#[cfg(not(feature = "sim"))]
use std::sync::mpsc::RecvTimeoutError;
use std::sync::mpsc::{Receiver, Sender, channel};
#[cfg(not(feature = "sim"))]
use std::thread::{self, JoinHandle};
#[cfg(not(feature = "sim"))]
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::Shared;
use crate::format::{FlushedMark, MARK_POSITION};
use crate::segment::{Inner, footer};

/// Maximum number of concurrent fsyncs.
#[cfg(not(feature = "sim"))]
const FLUSH_THREADS: usize = 8;
/// Maximum number of tasks that are processed together.
#[cfg(not(feature = "sim"))]
const TASKS_MAX: usize = 256;

/// Bounds of the writeback threshold, and its default if the kernel's setting is unknown.
const LAG_BYTES_MIN: u64 = 64 << 20;
const LAG_BYTES_MAX: u64 = 8 << 30;
const LAG_BYTES_UNKNOWN: u64 = 1 << 30;

/// Work for the background thread.
#[derive(Debug)]
pub(crate) enum Task {
    /// Starts writeback of a range, to limit the number of dirty pages.
    Writeback { segment: Arc<Inner>, position: u64, length: u64 },
    /// Fsyncs a sealed segment and writes its index and footer.
    Seal(Arc<Inner>),
    /// Fsyncs the segments in one half of the journal, then frees that half.
    ReleaseJournal { half: usize },
    /// Fsyncs all dirty segments and exits the thread.
    Stop,
}

/// The handle through which other threads give work to the background thread.
#[derive(Debug)]
pub(crate) struct Background {
    tasks: Sender<Task>,
    dirty: Mutex<Vec<Arc<Inner>>>,
    /// Bytes written for which neither writeback nor an fsync has started.
    lag_bytes: AtomicU64,
    /// The value of `lag_bytes` at which writeback starts. A short burst stays below it and keeps the CPU to itself,
    /// while sustained load does not flood the kernel with dirty pages. The periodic fsync bounds their age.
    lag_bytes_max: u64,
}

impl Background {
    pub(crate) fn new() -> (Self, Receiver<Task>) {
        let (tasks, receiver) = channel();
        (
            Background { tasks, dirty: Mutex::default(), lag_bytes: AtomicU64::new(0), lag_bytes_max: lag_bytes_max() },
            receiver,
        )
    }

    /// Queues a task. The task is dropped if the thread has exited.
    pub(crate) fn send(&self, task: Task) {
        let _ = self.tasks.send(task);
    }

    /// Records newly written bytes. Returns true if writeback should start.
    pub(crate) fn record_written(&self, bytes: u64) -> bool {
        self.lag_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes >= self.lag_bytes_max
    }

    /// Queues writeback of a range of the segment's file.
    pub(crate) fn start_writeback(&self, segment: &Arc<Inner>, position: u64, length: u64) {
        self.caught_up(length);
        self.send(Task::Writeback { segment: Arc::clone(segment), position, length });
    }

    /// Subtracts `bytes` from the writeback lag.
    fn caught_up(&self, bytes: u64) {
        let less = |lag: u64| Some(lag.saturating_sub(bytes));
        // Cannot fail: the closure always returns a value.
        let _ = self.lag_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
    }

    /// Schedules an fsync of the segment within the flush interval.
    pub(crate) fn list_dirty(&self, segment: &Arc<Inner>) {
        self.dirty.lock().push(Arc::clone(segment));
    }
}

/// Returns the dirty bytes at which the kernel starts writeback by itself (`vm.dirty_background_*`). Starting earlier
/// would only take CPU time from the writers.
fn lag_bytes_max() -> u64 {
    let number = |name: &str| -> Option<u64> {
        std::fs::read_to_string(format!("/proc/sys/vm/dirty_background_{name}")).ok()?.trim().parse().ok()
    };
    let available = || -> Option<u64> {
        let text = std::fs::read_to_string("/proc/meminfo").ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
        Some(line.trim().trim_end_matches(" kB").parse::<u64>().ok()? * 1024)
    };
    let bytes = number("bytes").filter(|bytes| *bytes > 0);
    let bytes = bytes.or_else(|| Some(available()? / 100 * number("ratio")?));
    bytes.unwrap_or(LAG_BYTES_UNKNOWN).clamp(LAG_BYTES_MIN, LAG_BYTES_MAX)
}

/// Starts the background thread.
#[cfg(not(feature = "sim"))]
pub(crate) fn start(shared: &Arc<Shared>, tasks: Receiver<Task>) -> io::Result<JoinHandle<()>> {
    let shared = Arc::clone(shared);
    thread::Builder::new().name("walrus-background".into()).spawn(move || run(&shared, &tasks))
}

#[cfg(not(feature = "sim"))]
fn run(shared: &Arc<Shared>, tasks: &Receiver<Task>) {
    let interval = Duration::from_millis(shared.flush_interval_ms);
    let mut next_flush = Instant::now() + interval;
    let mut was_busy = false;
    loop {
        match tasks.recv_timeout(next_flush.saturating_duration_since(Instant::now())) {
            Err(RecvTimeoutError::Disconnected) => {
                fsync_dirty(shared);
                return;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Ok(first) => {
                let together: Vec<Task> = iter::once(first).chain(tasks.try_iter()).take(TASKS_MAX).collect();
                let stop = together.iter().any(|task| matches!(task, Task::Stop));
                perform(shared, together);
                if stop {
                    fsync_dirty(shared);
                    return;
                }
            }
        }
        // Checked after every group of tasks, so that a busy queue cannot starve the periodic fsync.
        if Instant::now() >= next_flush {
            let busy = fsync_dirty(shared);
            if was_busy && !busy {
                // After thousands of segments have been closed, the allocator holds tens of MB.
                walrus_common::platform::allocator::release_free_pages();
            }
            was_busy = busy;
            next_flush = Instant::now() + interval;
        }
    }
}

/// Runs tasks. Footers are written last and in parallel, because a failover seals many segments at once.
pub(crate) fn perform(shared: &Shared, tasks: Vec<Task>) {
    let mut sealed = Vec::new();
    for task in tasks {
        match task {
            Task::Writeback { segment, position, length } => {
                if let Ok(file) = shared.files.get(segment.spec.uid) {
                    shared.disk.start_writeback(&file, position, length);
                }
            }
            Task::Seal(segment) => sealed.push(segment),
            Task::ReleaseJournal { half } => shared.journal.release(half),
            // Handled by the caller's loop, after the other tasks.
            Task::Stop => {}
        }
    }
    footer::write_all(shared, &sealed);
}

/// Fsyncs the segment directory and all dirty segments. Returns true if any segment was dirty.
pub(crate) fn fsync_dirty(shared: &Shared) -> bool {
    if let Err(error) = shared.files.sync_dir() {
        tracing::warn!(%error, "failed to fsync the segment directory");
        shared.fsync_failed.store(true, Ordering::Relaxed);
    }
    let dirty = std::mem::take(&mut *shared.background.dirty.lock());
    each(&dirty, fsync_or_fail);
    let busy = !dirty.is_empty();
    shared.clean_markers.flushed(shared, dirty);
    busy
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

/// Runs `flush`, an fsync of the segment's file, unless an earlier one failed. A failure marks the replica suspect.
pub(crate) fn with_sticky_failure(segment: &Inner, flush: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let _one_at_a_time = segment.flushing.lock();
    if segment.state.lock().fsync_failed {
        return Err(io::Error::other("an earlier fsync failed"));
    }
    flush().inspect_err(|error| {
        // A segment that was deleted in the meantime needs no fsync.
        if error.kind() != io::ErrorKind::NotFound {
            segment.state.lock().fsync_failed = true;
            segment.shared.fsync_failed.store(true, Ordering::Relaxed);
            segment.mark_suspect();
        }
    })
}

fn flush_and_mark(segment: &Inner) -> io::Result<()> {
    let mark = {
        let mut state = segment.state.lock();
        state.dirty = false;
        let lag_bytes = state.durable_position.saturating_sub(state.writeback_position);
        state.writeback_position = state.durable_position;
        segment.shared.background.caught_up(lag_bytes);
        FlushedMark { position: state.durable_position, index: segment.local_end() }
    };
    if mark.position == 0 {
        return Ok(());
    }
    let file = segment.shared.files.get(segment.spec.uid)?;
    segment.shared.disk.flush(&file)?;
    // Report progress to the stall detector: a device that is busy with thousands of fsyncs is not stalled.
    drop(segment.begin_operation());
    // The data is durable even if this fails, and a stale mark only understates that.
    if let Err(error) = write_mark(segment, &file, mark) {
        tracing::warn!(segment = %segment.spec.uid, %error, "failed to advance the flushed mark");
    }
    Ok(())
}

/// Advances the flushed mark to the end of a file that is already durable.
pub(crate) fn mark(segment: &Inner) -> io::Result<()> {
    let mark = FlushedMark { position: segment.state.lock().durable_position, index: segment.local_end() };
    write_mark(segment, &*segment.shared.files.get(segment.spec.uid)?, mark)
}

fn write_mark(segment: &Inner, file: &File, mark: FlushedMark) -> io::Result<()> {
    segment.state.lock().fsynced_position = mark.position;
    // The mark needs no fsync of its own, because a stale mark only understates what is durable.
    segment.shared.disk.write(file, MARK_POSITION, &mut [IoSlice::new(&mark.encode())], false)
}
