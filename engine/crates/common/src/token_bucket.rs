//! Limits a rate, usually of bytes, for the quotas of clients and for background work.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

const SECOND_NS: u128 = 1_000_000_000;
/// The burst of repairs and compaction. It is short, because they compete with clients for the disk and the network.
pub const BACKGROUND_BURST: Duration = Duration::from_millis(100);

/// A lock-free token bucket. It never rejects: it goes into debt and says how long to wait. To change the rate, replace
/// the bucket, which also forgives the debt that accrued at the old rate.
#[derive(Debug)]
pub struct TokenBucket {
    tokens_per_second: u64,
    burst: Duration,
    origin: Instant,
    /// When the bucket is full again, in nanoseconds since `origin`.
    full_at_ns: AtomicU64,
}

impl TokenBucket {
    /// Creates a full bucket, which saves up unused bandwidth for at most `burst`. Panics if the rate is 0.
    pub fn new(tokens_per_second: u64, burst: Duration, now: Instant) -> Self {
        assert!(tokens_per_second > 0, "the rate was validated");
        TokenBucket { tokens_per_second, burst, origin: now, full_at_ns: AtomicU64::new(0) }
    }

    /// Creates a bucket for background work.
    pub fn background(bytes_per_second: u64) -> Self {
        TokenBucket::new(bytes_per_second, BACKGROUND_BURST, Instant::now())
    }

    pub fn tokens_per_second(&self) -> u64 {
        self.tokens_per_second
    }

    /// Returns true if the bucket behaves like a new one.
    pub fn is_full(&self, now: Instant) -> bool {
        self.origin + Duration::from_nanos(self.full_at_ns.load(Ordering::Relaxed)) <= now
    }

    /// Takes `tokens` from the bucket, and returns the time until it is out of debt. Charging 0 only asks.
    pub fn charge(&self, tokens: u64, now: Instant) -> Duration {
        let now_ns = now.saturating_duration_since(self.origin).as_nanos() as u64;
        let cost_ns = self.cost_ns(tokens);
        let after = |before: u64| before.max(now_ns).saturating_add(cost_ns);
        let before = self.full_at_ns.update(Ordering::Relaxed, Ordering::Relaxed, after);
        Duration::from_nanos(after(before) - now_ns).saturating_sub(self.burst)
    }

    /// Returns the time in which an empty bucket saves up `tokens`, or as many as it can hold.
    pub fn time_to_save(&self, tokens: u64) -> Duration {
        Duration::from_nanos(self.cost_ns(tokens)).min(self.burst)
    }

    fn cost_ns(&self, tokens: u64) -> u64 {
        (u128::from(tokens) * SECOND_NS).div_ceil(self.tokens_per_second.into()).try_into().unwrap_or(u64::MAX)
    }

    /// Takes `bytes` from the bucket, and waits until it is out of debt.
    pub async fn pace(&self, bytes: usize) {
        let wait = self.charge(bytes as u64, Instant::now());
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_allows_its_burst_however_long_it_was_idle() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let bucket = TokenBucket::new(1000, ms(800), start);
        for now in [start, start + ms(60_000)] {
            assert_eq!(bucket.charge(800, now), ms(0));
            assert_eq!(bucket.charge(500, now), ms(500));
            assert_eq!(bucket.charge(0, now + ms(200)), ms(300));
            assert_eq!(bucket.charge(100, now + ms(600)), ms(0));
        }
        assert!(bucket.charge(u64::MAX, start) > ms(1 << 40));
    }
}
