//! The simulation's twin of the store's threads: the same work, in tasks, after the time that a disk takes.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use walrus_common::platform::disk::Disk;
use walrus_common::platform::lock::lock;
use walrus_common::sim::disk_latency;

use crate::segment::Inner;
use crate::write::background_fsync::Task;
use crate::write::group_commit::{Queue, Write, complete, prepare};
use crate::write::{background_fsync, journal};
use crate::{Shared, StoreConfig};

/// Longest time of a write, in microseconds.
const DISK_US_MAX: u64 = 4000;
/// How often it is looked for what may happen later.
const LATER: Duration = Duration::from_millis(20);

/// Wakes the task that writes.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventFd(Arc<Notify>);

impl EventFd {
    pub(crate) fn ring(&self) {
        self.0.notify_one();
    }
}

/// Writes that the disk has not ended yet. Other nodes may have their records meanwhile.
#[derive(Debug, Default)]
pub(crate) struct UnderWay(Mutex<Vec<Write>>);

impl UnderWay {
    /// Somebody blocks until this segment's write has ended: the disk ends it now.
    pub(crate) fn end_of(&self, segment: &Arc<Inner>) {
        let ended = lock(&self.0).extract_if(.., |write| Arc::ptr_eq(&write.segment, segment)).next();
        ended.into_iter().for_each(end);
    }

    fn take(&self) -> Vec<Write> {
        std::mem::take(&mut *lock(&self.0))
    }
}

/// How writers are woken.
pub(crate) type Waking = EventFd;

/// The queue in front of the writer.
pub(crate) fn make_queue(_config: &StoreConfig, _disk: &dyn Disk) -> (Queue, Waking) {
    let bell = EventFd::default();
    (Queue::new(Some(bell.clone())), bell)
}

/// Running tasks.
#[derive(Debug)]
pub(crate) struct Threads {
    writer: JoinHandle<()>,
    background: JoinHandle<()>,
    tasks: Arc<Mutex<Receiver<Task>>>,
}

impl Threads {
    /// Starts them.
    #[expect(clippy::unnecessary_wraps, reason = "threads may fail to start")]
    pub(crate) fn start(shared: &Arc<Shared>, waking: Waking, tasks: Receiver<Task>) -> io::Result<Self> {
        let tasks = Arc::new(Mutex::new(tasks));
        let writer = tokio::spawn(write(Arc::clone(shared), waking));
        let background = tokio::spawn(work(Arc::clone(shared), Arc::clone(&tasks)));
        Ok(Threads { writer, background, tasks })
    }

    /// There is one.
    #[expect(clippy::unused_self, reason = "threads come in kinds")]
    pub(crate) fn backend(&self) -> &'static str {
        "simulated"
    }

    /// Writes and flushes everything.
    pub(crate) fn stop(self, shared: &Shared) -> bool {
        self.writer.abort();
        self.background.abort();
        loop {
            begin_all(shared);
            let writes = shared.under_way.take();
            if writes.is_empty() {
                break;
            }
            writes.into_iter().for_each(end);
        }
        perform_all(shared, &self.tasks);
        background_fsync::flush_dirty(shared);
        !shared.flush_failed.load(Ordering::Relaxed)
    }
}

async fn write(shared: Arc<Shared>, bell: EventFd) {
    let mut journal = journal::Writer::new(Arc::clone(&shared));
    loop {
        begin_all(&shared);
        disk_latency::write(DISK_US_MAX).await;
        for write in shared.under_way.take() {
            if write.wants_journal() {
                shared.journal.submit(write);
            } else {
                end(write);
            }
        }
        while !shared.journal.is_idle() {
            journal.write_next();
        }
        bell.0.notified().await;
    }
}

/// Whatever is there to be written is under way from now on.
fn begin_all(shared: &Shared) {
    while let Some(segment) = shared.queue.pop_or_sleep() {
        lock(&shared.under_way.0).extend(prepare(segment));
    }
}

fn end(write: Write) {
    let result = write.run();
    complete(write, result);
}

async fn work(shared: Arc<Shared>, tasks: Arc<Mutex<Receiver<Task>>>) {
    let interval = Duration::from_millis(shared.flush_interval_ms);
    let mut next_flush = Instant::now() + interval;
    loop {
        sleep(LATER).await;
        disk_latency::answer().await;
        perform_all(&shared, &tasks);
        if Instant::now() >= next_flush {
            background_fsync::flush_dirty(&shared);
            next_flush = Instant::now() + interval;
        }
    }
}

fn perform_all(shared: &Shared, tasks: &Mutex<Receiver<Task>>) {
    let tasks = lock(tasks).try_iter().collect();
    background_fsync::perform(shared, tasks);
}
