//! The simulation's backend. It does the work of the store's threads in async tasks, with simulated disk latency.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use walrus_common::platform::disk::Disk;
use walrus_common::sim::disk_latency;

use crate::flush::background;
use crate::flush::background::Task;
use crate::segment::Inner;
use crate::write::group_commit::{Write, complete, prepare};
use crate::write::queue::Queue;
use crate::write::rounds::{self, Descriptor};
use crate::{Shared, StoreConfig};

/// Maximum latency of a normal write, in microseconds.
const DISK_US_MAX: u64 = 4000;
/// How often the background task checks for work.
const BACKGROUND_INTERVAL: Duration = Duration::from_millis(20);

/// Wakes the writer task.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventFd(Arc<Notify>);

impl EventFd {
    pub(crate) fn notify(&self) {
        self.0.notify_one();
    }
}

/// Writes that the simulated disk has not completed. Followers may already have their records.
#[derive(Debug, Default)]
pub(crate) struct InFlightWrites(Mutex<Vec<Write>>);

impl InFlightWrites {
    /// Completes the segment's in-flight write immediately, for a caller that would otherwise block the only thread.
    pub(crate) fn end_of(&self, segment: &Arc<Inner>) {
        let ended = self.0.lock().extract_if(.., |write| Arc::ptr_eq(&write.segment, segment)).next();
        ended.into_iter().for_each(end);
    }

    fn take(&self) -> Vec<Write> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// The handle that wakes the writer task.
pub(crate) type Waking = EventFd;

/// Creates the write queue.
pub(crate) fn make_queue(_config: &StoreConfig, _disk: &dyn Disk) -> (Queue, Waking) {
    let event_fd = EventFd::default();
    (Queue::new(Some(event_fd.clone())), event_fd)
}

/// The tasks that replace the store's threads.
#[derive(Debug)]
pub(crate) struct Threads {
    writer: JoinHandle<()>,
    background: JoinHandle<()>,
    tasks: Arc<Mutex<Receiver<Task>>>,
}

impl Threads {
    /// Spawns the tasks.
    #[expect(clippy::unnecessary_wraps, reason = "threads may fail to start")]
    pub(crate) fn start(shared: &Arc<Shared>, waking: Waking, tasks: Receiver<Task>) -> io::Result<Self> {
        let tasks = Arc::new(Mutex::new(tasks));
        let writer = tokio::spawn(write(Arc::clone(shared), waking));
        let background = tokio::spawn(work(Arc::clone(shared), Arc::clone(&tasks)));
        Ok(Threads { writer, background, tasks })
    }

    /// Stops the tasks, then writes and fsyncs everything. Returns true if no fsync failed.
    pub(crate) fn stop(self, shared: &Shared) -> bool {
        self.writer.abort();
        self.background.abort();
        loop {
            begin_all(shared);
            let writes = shared.in_flight_writes.take();
            if writes.is_empty() {
                break;
            }
            writes.into_iter().for_each(end);
        }
        let mut schedule = shared.background.schedule.lock();
        background::perform(shared, &mut schedule, self.tasks.lock().try_iter());
        schedule.flush_all(shared);
        !shared.fsync_failed.load(Ordering::Relaxed)
    }
}

async fn write(shared: Arc<Shared>, event_fd: EventFd) {
    let journal = rounds::Writer::new(Arc::clone(&shared));
    let mut descriptor = Descriptor::default();
    loop {
        begin_all(&shared);
        disk_latency::write(DISK_US_MAX).await;

        let mut in_flight = Vec::new();
        for write in shared.in_flight_writes.take() {
            if write.wants_journal() {
                shared.journal.submit(write);
                in_flight.extend(journal.try_begin());
            } else {
                end(write);
            }
        }

        // The device may complete the rounds in any order.
        for round in in_flight.into_iter().rev() {
            journal.write(round, &mut descriptor);
        }
        while !shared.journal.is_idle() {
            journal.write_next(&mut descriptor);
        }

        event_fd.0.notified().await;
    }
}

/// Starts a write for every queued segment.
fn begin_all(shared: &Shared) {
    while let Some(segment) = shared.queue.pop_or_sleep() {
        shared.in_flight_writes.0.lock().extend(prepare(segment));
    }
}

fn end(write: Write) {
    let result = write.run();
    complete(write, result);
}

async fn work(shared: Arc<Shared>, tasks: Arc<Mutex<Receiver<Task>>>) {
    loop {
        sleep(BACKGROUND_INTERVAL).await;
        disk_latency::answer().await;
        let mut schedule = shared.background.schedule.lock();
        background::perform(&shared, &mut schedule, tasks.lock().try_iter());
        if disk_latency::is_lazy() {
            schedule.write_awaited_footers(&shared);
        } else {
            schedule.run(&shared, Instant::now());
        }
    }
}
