//! Limits the bandwidth and the concurrency of repairs. Both depend on bytes, so small segments cause no extra pauses.
//! The rate is that of a flag. The [replication throttles](walrus_partitions::throttle) apply in addition.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use walrus_common::token_bucket::TokenBucket;
use walrus_common::types::NodeId;
use walrus_partitions::Log;
use walrus_peer::service::Purpose;

use crate::verification::Verifier;

/// Maximum number of bytes requested in one fetch.
pub(super) const FETCH_BYTES: usize = 1 << 20;
/// Maximum size of the responses in flight for one segment. It fills a link of 2 Gbit/s with a round trip of 60 ms.
const IN_FLIGHT_BYTES_MAX: u64 = 16 << 20;
/// They may also take at most the node's memory divided by this number. They wait in the kernel's buffers, which count
/// towards the limit of a container.
const IN_FLIGHT_MEMORY_DIVISOR: u64 = 32;
/// They are also at most what the throttles allow in this time, because a throttle is charged only as they arrive.
const IN_FLIGHT_TIME: Duration = Duration::from_millis(250);
/// Maximum number of segments that are read or fetched at a time: one for each connection that is kept open.
const SLOTS: usize = Purpose::Call.idle_max();

/// The limits that all repairs of one node share.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) struct Limits {
    throttle: TokenBucket,
    slots: Semaphore,
    pub(super) verifier: Verifier,
}

impl Limits {
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Limits {
            throttle: TokenBucket::background(bytes_per_second),
            slots: Semaphore::new(SLOTS),
            verifier: Verifier::new(bytes_per_second),
        }
    }

    /// Waits until a segment of this size may be transferred. A large segment takes all slots and so is transferred
    /// alone. Otherwise concurrent transfers could use up the free disk space that it has checked for.
    pub(super) async fn admit(&self, segment_bytes: u64) -> Option<SemaphorePermit<'_>> {
        let slots = (1 + segment_bytes / FETCH_BYTES as u64).min(SLOTS as u64);
        // The semaphore is never closed.
        self.slots.acquire_many(slots as u32).await.ok()
    }

    /// Returns how many fetches from `source` should be in flight for a segment that lacks `wanted_bytes`: at least 1.
    pub(super) fn requests_in_flight(&self, log: &Log, source: NodeId, wanted_bytes: u64) -> usize {
        let sent = log.context().metadata.view(|state| state.throttles.in_effect(source).send_bytes_per_second);
        let throttles = [sent, log.throttle_rates().fetch_bytes_per_second];
        let rate = throttles.into_iter().flatten().fold(self.throttle.tokens_per_second(), u64::min);
        requests_in_flight(rate, log.context().config.budgets.limit.bytes() as u64, wanted_bytes)
    }

    /// Accounts for fetched bytes, and waits if they exceed the rate.
    pub(super) async fn throttle(&self, bytes: usize) {
        self.throttle.pace(bytes).await;
    }
}

fn requests_in_flight(bytes_per_second: u64, memory_bytes: u64, wanted_bytes: u64) -> usize {
    let throttled_bytes = bytes_per_second.saturating_mul(IN_FLIGHT_TIME.as_millis() as u64) / 1000;
    let allowed_bytes = IN_FLIGHT_BYTES_MAX.min(memory_bytes / IN_FLIGHT_MEMORY_DIVISOR).min(throttled_bytes);
    let allowed = allowed_bytes as usize / FETCH_BYTES;
    allowed.min((wanted_bytes as usize).div_ceil(FETCH_BYTES)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_the_memory_and_the_rest_of_the_segment_each_limit_the_requests_in_flight() {
        const GIB: u64 = 1 << 30;
        assert_eq!(requests_in_flight(u64::MAX, GIB, GIB), 16);
        assert_eq!([20_000_000, 1_000_000, 0].map(|rate| requests_in_flight(rate, GIB, GIB)), [4, 1, 1]);
        assert_eq!(requests_in_flight(u64::MAX, 128 << 20, GIB), 4);
        assert_eq!([2_500_000, 0].map(|wanted| requests_in_flight(u64::MAX, GIB, wanted)), [3, 1]);
    }
}
