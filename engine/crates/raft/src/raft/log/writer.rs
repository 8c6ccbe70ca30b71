//! The thread that writes the Raft log to its file, using group commit.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

use super::Shared;
use crate::MetadataError;
use crate::raft::log::file::{LogFile, Operations};
use crate::raft::types::TypeConfig;

/// A waiter to notify when a write is durable.
pub(super) enum Waiter {
    Append(IOFlushed<TypeConfig>),
    Vote(oneshot::Sender<io::Result<()>>),
}

impl Waiter {
    fn notify(self, result: io::Result<()>) {
        match self {
            Waiter::Append(callback) => callback.io_completed(result),
            // The receiver is gone only if the process is stopping.
            Waiter::Vote(sender) => drop(sender.send(result)),
        }
    }
}

/// The state of the writer thread.
pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) file: LogFile,
}

impl Writer {
    #[cfg(not(feature = "sim"))]
    pub(super) fn start(mut self) -> io::Result<Option<JoinHandle<()>>> {
        std::thread::Builder::new().name("raft-log".into()).spawn(move || while self.write_next() {}).map(Some)
    }

    /// Runs the writer as a task with simulated disk latency.
    #[cfg(feature = "sim")]
    #[expect(clippy::unnecessary_wraps, reason = "a thread may fail to start")]
    pub(super) fn start(mut self) -> io::Result<Option<JoinHandle<()>>> {
        tokio::spawn(async move {
            loop {
                self.shared.queued_in_sim.notified().await;
                let guard = self.shared.writes.begin();
                walrus_common::sim::disk_latency::write(3000).await;
                drop(guard);
                while !self.shared.log.lock().waiting.is_empty() {
                    self.write_next();
                }
            }
        });
        Ok(None)
    }

    /// Waits for the next group of operations and writes it. Returns false once the log is stopped and has no waiters.
    fn write_next(&mut self) -> bool {
        let Some((operations, waiting)) = self.next_group() else { return false };
        let guard = self.shared.writes.begin();
        let (result, more) = self.write(&operations);
        drop(guard);
        let failed = result.as_ref().err().map(|error| (error.kind(), error.to_string()));
        if let Err(error) = result {
            // The first failure is the cause of all later ones, so it is the one to keep.
            let _ = self.shared.failure.set(MetadataError::io("write", self.file.path(), error));
        }
        for waiter in waiting.into_iter().chain(more) {
            waiter.notify(match &failed {
                None => Ok(()),
                Some((kind, error)) => Err(io::Error::new(*kind, error.clone())),
            });
        }
        true
    }

    /// Blocks until there is a waiter, then takes all queued operations. Returns `None` on shutdown.
    fn next_group(&self) -> Option<(Operations, Vec<Waiter>)> {
        let mut log = self.shared.log.lock();
        // Truncations, purges and commit indexes have no waiter. It is safe to lose them in a crash, so they stay
        // queued until an append or a vote needs a write.
        while log.waiting.is_empty() {
            if log.stopping {
                return None;
            }
            self.shared.queued.wait(&mut log);
        }
        Some((std::mem::take(&mut log.queue), std::mem::take(&mut log.waiting)))
    }

    /// Writes a group. If that needs a checkpoint, also returns the waiters that queued meanwhile, because the
    /// checkpoint covers them.
    fn write(&mut self, operations: &Operations) -> (io::Result<()>, Vec<Waiter>) {
        if self.shared.failure.initialized() {
            let error = io::Error::other("the metadata log failed earlier");
            return (Err(error), Vec::new());
        }
        match self.file.append(operations) {
            Ok(true) => return (Ok(()), Vec::new()),
            Ok(false) => {}
            Err(error) => return (Err(error), Vec::new()),
        }
        let (whole, waiting) = {
            let mut log = self.shared.log.lock();
            // The in-memory log already reflects the queued operations.
            log.queue = Operations::default();
            (log.whole(), std::mem::take(&mut log.waiting))
        };
        let result = whole.and_then(|whole| self.file.checkpoint(&whole, &|| self.shared.writes.record_progress()));
        self.shared.log.lock().capacity_bytes = self.file.capacity_bytes() as usize;
        (result, waiting)
    }
}
