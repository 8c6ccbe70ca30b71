//! Limits the bandwidth and the concurrency of repairs. Both depend on bytes, so small segments cause no extra pauses.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::log::rpc::IDLE_MAX;

/// Maximum number of bytes requested in one fetch.
pub(super) const FETCH_BYTES: usize = 1 << 20;
/// Maximum number of segments that are read or fetched at a time: one for each connection that is kept open.
const SLOTS: usize = IDLE_MAX;
/// Unused bandwidth is saved up for this long.
const BURST: Duration = Duration::from_millis(100);

/// The limits that all repairs of one node share.
pub(super) struct Limits {
    bytes_per_second: u64,
    /// When the bytes fetched so far are within the rate, plus [`BURST`].
    paid_until: Mutex<Instant>,
    slots: Semaphore,
}

impl Limits {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        assert!(bytes_per_second > 0, "the configuration was validated");
        Limits { bytes_per_second, paid_until: Mutex::new(Instant::now()), slots: Semaphore::new(SLOTS) }
    }

    /// Waits until a segment of this size may be transferred. A large segment takes all slots, so that its check for
    /// free disk space is not invalidated by concurrent transfers.
    pub(super) async fn admit(&self, segment_bytes: u64) -> Option<SemaphorePermit<'_>> {
        let slots = (1 + segment_bytes / FETCH_BYTES as u64).min(SLOTS as u64);
        // The semaphore is never closed.
        self.slots.acquire_many(slots as u32).await.ok()
    }

    /// Accounts for fetched bytes, and waits if they exceed the rate.
    pub(super) async fn throttle(&self, bytes: usize) {
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let now = Instant::now();
        let debt = {
            let mut paid_until = self.paid_until.lock();
            *paid_until = now.max(*paid_until) + cost;
            *paid_until - now
        };
        if let Some(wait) = debt.checked_sub(BURST) {
            tokio::time::sleep(wait).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_same_bytes_take_the_same_time_in_small_and_in_large_fetches() {
        for (fetches, bytes) in [(2, 1_000_000), (2_000, 1_000)] {
            let (limits, began) = (Limits::new(1_000_000), Instant::now());
            for _ in 0..fetches {
                limits.throttle(bytes).await;
            }
            assert!((1_890..=2_000).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
        }
    }
}
