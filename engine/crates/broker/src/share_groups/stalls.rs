//! Keeps a partition that is slow or fails to read from holding up the other partitions of a share session.
//!
//! Such a partition is *stalled*: the session acquires nothing there until its slow read has finished, or its pause has
//! ended.

use std::collections::BTreeMap;
use std::future::pending;

use tokio::task::JoinSet;
use tokio::time::{Duration, Instant};
use walrus_common::types::PartitionId;
use walrus_context::error::{BrokerError, ErrorKind};

use super::response::{ReadAhead, SlowRead};

/// Pause after a failed read. Each attempt takes two commits, one to lock the records and one to return them.
pub(super) const FAILED_READ_PAUSE: Duration = Duration::from_millis(250);
/// Pause after a slow read that has failed or was dropped. The attempt has cost the session up to half a second.
const SLOW_READ_PAUSE: Duration = Duration::from_secs(2);

/// The stalled partitions of one session.
#[derive(Default)]
pub(super) struct Stalls {
    /// The end of each pause, and its cause.
    paused: BTreeMap<PartitionId, (Instant, BrokerError)>,
    /// The read that goes on without its locks. There is at most one, because no budget covers its records.
    reading: Option<(PartitionId, JoinSet<ReadAhead>)>,
    finished: Option<ReadAhead>,
}

impl Stalls {
    pub(super) fn contains(&self, id: PartitionId) -> bool {
        self.is_reading(id) || self.paused.contains_key(&id)
    }

    pub(super) fn is_reading(&self, id: PartitionId) -> bool {
        self.reading.as_ref().is_some_and(|(reading, _)| *reading == id)
    }

    /// Returns why a partition is stalled, if it is.
    pub(super) fn cause(&self, id: PartitionId) -> Option<BrokerError> {
        self.paused.get(&id).map(|(_, error)| error.clone()).or_else(|| self.is_reading(id).then(too_slow))
    }

    pub(super) fn on_failed_read(&mut self, id: PartitionId, error: BrokerError) {
        self.paused.insert(id, (Instant::now() + FAILED_READ_PAUSE, error));
    }

    pub(super) fn on_slow_read(&mut self, read: SlowRead) {
        if self.reading.is_some() {
            self.paused.insert(read.partition_id, (Instant::now() + SLOW_READ_PAUSE, too_slow()));
        } else {
            self.reading = Some((read.partition_id, [read.finish()].into_iter().collect()));
        }
    }

    /// Ends the pauses that are over. Returns the records of the slow read if it has succeeded.
    pub(super) fn update(&mut self) -> Option<ReadAhead> {
        self.paused.retain(|_, (until, _)| *until > Instant::now());
        if let Some(joined) = self.reading.as_mut().and_then(|(_, task)| task.try_join_next()) {
            self.on_finished(joined.ok());
        }
        self.finished.take()
    }

    /// Waits until the slow read has finished. Never completes if there is none.
    pub(super) async fn read_finished(&mut self) {
        let Some((_, task)) = &mut self.reading else { return pending().await };
        let joined = task.join_next().await;
        self.on_finished(joined.and_then(Result::ok));
    }

    /// `read` is `None` if its task has panicked.
    fn on_finished(&mut self, read: Option<ReadAhead>) {
        self.reading = None;
        let Some(mut read) = read else { return };
        match read.found.error.take_if(|_| read.found.bytes == 0) {
            Some(error) => _ = self.paused.insert(read.partition_id, (Instant::now() + SLOW_READ_PAUSE, error)),
            None => self.finished = Some(read),
        }
    }
}

fn too_slow() -> BrokerError {
    BrokerError::new(ErrorKind::NotReady, "the records are slow to read; retry")
}
