//! The simulation's backend. It does the work of the store's threads in async tasks, with simulated disk latency.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};
use walrus_common::sim::disk_latency;

use crate::flush::background;
use crate::flush::background::Task;
use crate::segment::Inner;
use crate::write::commit::Job;
use crate::write::group_commit::{Write, complete, prepare};
use crate::{Shared, StoreConfig};

/// Maximum latency of a normal write, in microseconds.
const DISK_US_MAX: u64 = 4000;
/// How often the background task checks for work.
const BACKGROUND_INTERVAL: Duration = Duration::from_millis(20);

/// Drives the committer. Each of its jobs takes a time of its own, so they end in any order.
#[derive(Debug, Default)]
pub(crate) struct Driver {
    news: Notify,
    jobs: Mutex<Jobs>,
}

#[derive(Debug, Default)]
struct Jobs {
    in_flight: BTreeMap<u64, Job>,
    next_id: u64,
}

impl Driver {
    /// Has the committer polled.
    pub(crate) fn wake(&self) {
        self.news.notify_one();
    }

    #[expect(clippy::unused_self, reason = "the signature must match the threaded version")]
    pub(crate) fn name(&self) -> &'static str {
        "simulated"
    }

    /// Does jobs without any delay until `is_done`, for a caller that would otherwise block the only thread.
    pub(crate) fn run_until(&self, shared: &Shared, is_done: impl Fn() -> bool) {
        while !is_done() {
            self.poll(shared);
            let Some(id) = self.jobs.lock().in_flight.keys().next().copied() else { return };
            self.run(shared, id);
        }
    }

    fn poll(&self, shared: &Shared) -> Option<Instant> {
        let (begun, due) = shared.committer.poll(shared);
        let Jobs { in_flight, next_id } = &mut *self.jobs.lock();
        for job in begun {
            in_flight.insert(*next_id, job);
            *next_id += 1;
        }
        due
    }

    fn run(&self, shared: &Shared, id: u64) {
        let Some(job) = self.jobs.lock().in_flight.remove(&id) else { return };
        let result = job.run(shared);
        shared.committer.finish(shared, job, result);
    }
}

/// Page-cache writes that the simulated disk has not completed. Followers may already have their records.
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

/// The tasks that replace the store's threads.
#[derive(Debug)]
pub(crate) struct Threads {
    writer: JoinHandle<()>,
    committer: JoinHandle<()>,
    background: JoinHandle<()>,
    tasks: Arc<Mutex<Receiver<Task>>>,
}

impl Threads {
    /// Spawns the tasks.
    #[expect(clippy::unnecessary_wraps, reason = "threads may fail to start")]
    pub(crate) fn start(shared: &Arc<Shared>, _config: &StoreConfig, tasks: Receiver<Task>) -> io::Result<Self> {
        let tasks = Arc::new(Mutex::new(tasks));
        let writer = tokio::spawn(write(Arc::clone(shared)));
        let committer = tokio::spawn(commit(Arc::clone(shared)));
        let background = tokio::spawn(work(Arc::clone(shared), Arc::clone(&tasks)));
        Ok(Threads { writer, committer, background, tasks })
    }

    /// Stops the tasks, then writes and fsyncs everything. Returns true if no fsync failed.
    pub(crate) fn stop(self, shared: &Shared) -> bool {
        self.writer.abort();
        self.committer.abort();
        self.background.abort();
        shared.driver.run_until(shared, || false);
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

async fn write(shared: Arc<Shared>) {
    loop {
        begin_all(&shared);
        disk_latency::write(DISK_US_MAX).await;
        shared.in_flight_writes.take().into_iter().for_each(end);
        shared.queue.news.notified().await;
    }
}

async fn commit(shared: Arc<Shared>) {
    let mut next_id = 0;
    loop {
        let due = shared.driver.poll(&shared);
        let end_id = shared.driver.jobs.lock().next_id;
        for id in std::mem::replace(&mut next_id, end_id)..end_id {
            let shared = Arc::clone(&shared);
            tokio::spawn(async move {
                disk_latency::write(DISK_US_MAX).await;
                shared.driver.run(&shared, id);
            });
        }

        let news = shared.driver.news.notified();
        match due {
            Some(due) => drop(timeout_at(due, news).await),
            None => news.await,
        }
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
