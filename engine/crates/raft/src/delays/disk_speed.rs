//! Measures how fast the device writes, which tells a busy disk from one that hangs.
//!
//! The kernel may submit the whole writeback backlog at once, and a large synced write ends only when all of it is on
//! the device. No operation then completes for seconds although the device works at full speed. Only the kernel's own
//! counter shows that.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// How often one operation may have to wait for all unwritten data. An fsync queues its data, the file system's journal
/// and the commit record one after the other, and may have to wait for the previous commit.
const QUEUEINGS_MAX: u64 = 4;

/// The recent readings of the device's counter.
#[derive(Default)]
pub(crate) struct DiskSpeed {
    /// The times and the written bytes, oldest first.
    readings: VecDeque<(Instant, u64)>,
    /// How long the operations had waited at the previous check.
    waited: Duration,
    /// The reading by which the device must have reached those operations.
    due_at_bytes: Option<u64>,
}

impl DiskSpeed {
    /// Adds a reading, and forgets those from before the last `window`. `None` ends the measurement.
    pub(crate) fn record(&mut self, written_bytes: Option<u64>, window: Duration) {
        let Some(written_bytes) = written_bytes else {
            *self = Self::default();
            return;
        };
        self.readings.retain(|(at, _)| at.elapsed() <= window);
        self.readings.push_back((Instant::now(), written_bytes));
    }

    /// Returns the device's speed over the window, or zero if that is unknown.
    pub(crate) fn bytes_per_s(&self) -> u64 {
        let Some(((began, before), (ended, after))) = self.readings.front().zip(self.readings.back()) else { return 0 };
        let elapsed_ms = (*ended - *began).as_millis() as u64;
        (after.saturating_sub(*before) * 1000).checked_div(elapsed_ms).unwrap_or(0)
    }

    /// Returns the speed at which the device approaches the operations that have `waited` without any completing. Call
    /// it after each reading.
    ///
    /// It is zero once the device has written all that can have been ahead of them. Otherwise the writes of other files
    /// or processes would hide an operation that hangs.
    pub(crate) fn progress_bytes_per_s(&mut self, waited: Duration, unwritten_bytes: u64) -> u64 {
        let Some(&(_, written_bytes)) = self.readings.back() else { return 0 };

        let previous = std::mem::replace(&mut self.waited, waited);
        if waited <= previous {
            self.due_at_bytes = None;
        }
        let due_at_bytes = *self.due_at_bytes.get_or_insert(written_bytes + QUEUEINGS_MAX * unwritten_bytes);
        if written_bytes < due_at_bytes { self.bytes_per_s() } else { 0 }
    }
}
