//! Enforces this node's [replication throttles](walrus_metadata::state::Throttles) on repair and balancing.
//!
//! A transfer may start while the throttle has no debt, and is charged afterwards. A batch of any size therefore gets
//! through at any rate above 0.
//!
//! **Invariant:** nothing sleeps until a debt is paid. The fetching node asks again after [`RETRY`] instead. At a low
//! rate, a sender that slept would exceed the request's timeout, and a receiver that slept would miss a new rate.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::token_bucket::{BACKGROUND_BURST, TokenBucket};
use walrus_metadata::state::ThrottleRates;

use crate::Log;

/// Pause before a throttled transfer is tried again. The bucket saves up for longer, so the pause costs no bandwidth.
pub const RETRY: Duration = Duration::from_millis(50);
const _: () = assert!(RETRY.as_millis() < BACKGROUND_BURST.as_millis());

/// A token bucket whose rate may change at any time.
#[derive(Default)]
pub struct Throttle(Mutex<Option<TokenBucket>>);

impl Throttle {
    /// Returns true if a transfer may start. A new rate forgives the debt that accrued at the old one.
    pub fn admits(&self, bytes_per_second: Option<u64>) -> bool {
        if bytes_per_second == Some(0) {
            return false;
        }
        let mut bucket = self.0.lock();
        if bucket.as_ref().map(TokenBucket::tokens_per_second) != bytes_per_second {
            *bucket = bytes_per_second.map(TokenBucket::background);
        }
        bucket.as_ref().is_none_or(|bucket| bucket.charge(0, Instant::now()).is_zero())
    }

    /// Accounts for a transfer that was admitted.
    pub fn charge(&self, bytes: usize) {
        if let Some(bucket) = &*self.0.lock() {
            bucket.charge(bytes as u64, Instant::now());
        }
    }
}

impl Log {
    /// Returns the rates that apply to this node now.
    pub fn throttle_rates(&self) -> ThrottleRates {
        self.context.metadata.view(|state| state.throttles.in_effect(self.context.config.node_id))
    }

    /// Returns the throttle that all fetches of repair and balancing share.
    pub fn fetch_throttle(&self) -> &Throttle {
        &self.fetch_throttle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_caller_that_retries_gets_the_rate_whatever_the_size_of_its_transfers() {
        for size in [10, 5000] {
            let throttle = Throttle::default();
            let started = Instant::now();
            for _ in 0..=20_000 / size {
                while !throttle.admits(Some(1000)) {
                    tokio::time::advance(RETRY).await;
                }
                throttle.charge(size);
            }
            assert!((19_800..=20_000).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
        }
    }

    #[test]
    fn a_new_rate_applies_at_once_whatever_the_debt() {
        for (rate, is_admitted) in [(Some(0), false), (Some(1), false), (Some(2), true), (None, true)] {
            let throttle = Throttle::default();
            assert!(throttle.admits(Some(1)));
            throttle.charge(1 << 20);
            assert_eq!(throttle.admits(rate), is_admitted, "{rate:?}");
        }
    }
}
