//! Starts and stops the store's threads: the writers, the journal, the clean markers and the background fsync.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;

use walrus_common::platform::disk::Disk;

use super::blocking;
#[cfg(target_os = "linux")]
use super::eventfd;
#[cfg(target_os = "linux")]
use super::uring;
use crate::flush::background::Task;
use crate::flush::{background, clean_marker};
use crate::write::group_commit::write_here;
use crate::write::queue::Queue;
use crate::write::rounds;
use crate::{Shared, StoreConfig};

/// The handles of the store's threads.
#[derive(Debug)]
pub(crate) struct Threads {
    writers: Vec<JoinHandle<()>>,
    journal: Vec<JoinHandle<()>>,
    clean_markers: JoinHandle<()>,
    background: JoinHandle<()>,
}

/// The eventfd that wakes the io_uring writer, or `None` for the blocking backend.
pub(crate) type Waking = Option<i32>;

impl Threads {
    /// Starts all threads. `waking` comes from [`make_queue`].
    pub(crate) fn start(shared: &Arc<Shared>, waking: Waking, tasks: Receiver<Task>) -> io::Result<Self> {
        let writers = start_writers(shared, waking)?;
        let journal = rounds::start(shared)?;
        let clean_markers = clean_marker::start(shared)?;
        let background = background::start(shared, tasks)?;
        Ok(Threads { writers, journal, clean_markers, background })
    }

    /// Stops the threads once all data is written and fsynced. Returns true if no thread panicked and no fsync failed.
    pub(crate) fn stop(self, shared: &Shared) -> bool {
        // Stop them in the order of the data flow, so that no work is sent to a thread that has exited.
        shared.queue.stop();
        let writers_ended = self.writers.into_iter().all(|thread| thread.join().is_ok());
        shared.journal.stop();
        let journal_ended = self.journal.into_iter().all(|thread| thread.join().is_ok());
        shared.clean_markers.stop();
        let clean_markers_ended = self.clean_markers.join().is_ok();
        // The other threads may have queued segments after the blocking ones exited.
        while let Some(segment) = shared.queue.pop_or_sleep() {
            write_here(&segment);
        }
        shared.background.send(Task::Stop);
        let background_ended = self.background.join().is_ok();
        writers_ended
            && journal_ended
            && clean_markers_ended
            && background_ended
            && !shared.fsync_failed.load(Ordering::Relaxed)
    }
}

/// Creates the write queue, for io_uring if it is available and otherwise for the blocking backend.
#[cfg(target_os = "linux")]
pub(crate) fn make_queue(config: &StoreConfig, disk: &dyn Disk) -> (Queue, Waking) {
    if config.disable_io_uring || !disk.is_real() || !uring::is_available() {
        return (Queue::new(None), None);
    }
    match eventfd::EventFd::new() {
        Ok(event_fd) => {
            let fd = event_fd.fd();
            (Queue::new(Some(event_fd)), Some(fd))
        }
        Err(_) => (Queue::new(None), None),
    }
}

/// Creates the write queue for the blocking backend.
#[cfg(not(target_os = "linux"))]
pub(crate) fn make_queue(_config: &StoreConfig, _disk: &dyn Disk) -> (Queue, Waking) {
    (Queue::new(None), None)
}

fn start_writers(shared: &Arc<Shared>, waking: Waking) -> io::Result<Vec<JoinHandle<()>>> {
    #[cfg(target_os = "linux")]
    if let Some(fd) = waking {
        let mut writers = vec![uring::start(shared, fd)?];
        writers.extend(blocking::start(shared)?);
        return Ok(writers);
    }
    let _ = waking;
    blocking::start(shared)
}
