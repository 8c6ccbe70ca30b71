//! Starts and stops the store's threads: those that write, the clean markers and the background fsync.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;

use super::blocking;
use crate::flush::background::Task;
use crate::flush::{background, clean_marker};
use crate::write::group_commit::write_here;
use crate::{Shared, StoreConfig};

/// The handles of the store's threads.
#[derive(Debug)]
pub(crate) struct Threads {
    writers: Vec<JoinHandle<()>>,
    clean_markers: JoinHandle<()>,
    background: JoinHandle<()>,
}

impl Threads {
    /// Starts all threads.
    pub(crate) fn start(shared: &Arc<Shared>, config: &StoreConfig, tasks: Receiver<Task>) -> io::Result<Self> {
        shared.driver.start(shared)?;
        #[cfg_attr(not(target_os = "linux"), allow(unused_mut, reason = "only io_uring adds one"))]
        let mut writers = blocking::start(shared)?;
        if !config.disable_io_uring && shared.disk.is_real() {
            #[cfg(target_os = "linux")]
            writers.extend(super::uring::start(shared));
        }
        let clean_markers = clean_marker::start(shared)?;
        let background = background::start(shared, tasks)?;
        Ok(Threads { writers, clean_markers, background })
    }

    /// Stops the threads once all data is written and fsynced. Returns true if no thread panicked and no fsync failed.
    pub(crate) fn stop(self, shared: &Shared) -> bool {
        // Stop them in the order of the data flow, so that no work is sent to a thread that has exited.
        shared.queue.stop();
        shared.driver.stop();
        let writers_ended = self.writers.into_iter().all(|thread| thread.join().is_ok());
        let workers_ended = shared.driver.join();
        shared.clean_markers.stop();
        let clean_markers_ended = self.clean_markers.join().is_ok();
        // The other threads may have queued segments after the blocking ones exited.
        while let Some(segment) = shared.queue.pop_or_sleep() {
            write_here(&segment);
        }
        shared.background.send(Task::Stop);
        let background_ended = self.background.join().is_ok();
        writers_ended
            && workers_ended
            && clean_markers_ended
            && background_ended
            && !shared.fsync_failed.load(Ordering::Relaxed)
    }
}
