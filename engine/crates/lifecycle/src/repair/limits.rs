//! Limits the bandwidth and the concurrency of repairs. Both depend on bytes, so small segments cause no extra pauses.
//! The rate is that of a flag. The [replication throttles](walrus_partitions::throttle) apply in addition.

use tokio::sync::{Semaphore, SemaphorePermit};
use walrus_common::token_bucket::TokenBucket;
use walrus_peer::service::Purpose;

/// Maximum number of bytes requested in one fetch.
pub(super) const FETCH_BYTES: usize = 1 << 20;
/// Maximum number of segments that are read or fetched at a time: one for each connection that is kept open.
const SLOTS: usize = Purpose::Call.idle_max();

/// The limits that all repairs of one node share.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) struct Limits {
    throttle: TokenBucket,
    slots: Semaphore,
}

impl Limits {
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Limits { throttle: TokenBucket::background(bytes_per_second), slots: Semaphore::new(SLOTS) }
    }

    /// Waits until a segment of this size may be transferred. A large segment takes all slots and so is transferred
    /// alone. Otherwise concurrent transfers could use up the free disk space that it has checked for.
    pub(super) async fn admit(&self, segment_bytes: u64) -> Option<SemaphorePermit<'_>> {
        let slots = (1 + segment_bytes / FETCH_BYTES as u64).min(SLOTS as u64);
        // The semaphore is never closed.
        self.slots.acquire_many(slots as u32).await.ok()
    }

    /// Accounts for fetched bytes, and waits if they exceed the rate.
    pub(super) async fn throttle(&self, bytes: usize) {
        self.throttle.pace(bytes).await;
    }
}
