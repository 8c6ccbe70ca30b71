//! Charges a connection's bytes and time to its client's quotas, and says how long the connection must pause.
//!
//! A request is charged once it has been carried out, which may put the user's token bucket in debt. The connection's
//! next request of that kind waits until the bucket has refilled to zero. A new connection starts with the user's debt,
//! so reconnecting gains nothing.
//!
//! The pause also lasts until the bucket has saved up for another request of that size, which the connection may then
//! make without a further pause, even if the bucket cannot hold that much or other connections have emptied it.
//! Otherwise every response would announce a pause, and a client that repeats a throttled request would never get on.
//!
//! A produce or consume quota delays only requests of its own kind. An administrator who is over such a quota can
//! therefore still send the request that changes it.

mod buckets;
mod current;
mod mutations;

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::token_bucket::TokenBucket;
pub use walrus_security::quota::QuotaKind;

pub use self::buckets::QuotaUsage;
pub use self::current::metered;
use super::Session;

/// The kinds that pause a connection between requests, in the order of [`QuotaKind`].
const PAUSING: [QuotaKind; 3] = [QuotaKind::Produce, QuotaKind::Consume, QuotaKind::RequestTime];

/// One connection's view of its user's quotas. Without a quota, no method reads the clock or touches shared state.
/// It must be created, used and dropped within [`metered`].
#[derive(Debug)]
pub struct Meter {
    /// The [`Session::version`] for which the limits were loaded.
    version: u64,
    /// By [`QuotaKind`].
    limits: [Option<Limit>; PAUSING.len()],
}

#[derive(Debug)]
struct Limit {
    bucket: Arc<TokenBucket>,
    /// When the connection may make its next request of this kind.
    resume_at: Instant,
    /// The tokens that the connection may use after that without a further pause.
    credit: u64,
}

impl Limit {
    fn new(bucket: Arc<TokenBucket>, now: Instant) -> Self {
        Limit { resume_at: now + bucket.charge(0, now), credit: 0, bucket }
    }

    /// Charges a request, or one of its steps. Returns the pause that follows it.
    fn charge(&mut self, tokens: u64, now: Instant) -> Duration {
        let debt = self.bucket.charge(tokens, now);
        if self.resume_at <= now {
            if let Some(left) = self.credit.checked_sub(tokens) {
                self.credit = left;
                return Duration::ZERO;
            }
            self.credit = 0;
        }

        if !debt.is_zero() {
            self.credit = self.credit.saturating_add(tokens);
            self.resume_at = now + debt + self.bucket.time_to_save(self.credit);
        }
        self.resume_at.saturating_duration_since(now)
    }
}

impl Meter {
    pub fn new(session: &Session, quota_usage: &QuotaUsage) -> Self {
        let mut meter = Meter { version: 0, limits: PAUSING.map(|_| None) };
        meter.refresh(session, quota_usage);
        meter
    }

    /// Reloads the quotas if the session has seen a change. A changed rate starts without debt.
    #[inline]
    pub fn refresh(&mut self, session: &Session, quota_usage: &QuotaUsage) {
        if self.version != session.version() {
            self.load(session, quota_usage);
        }
    }

    /// Switches to the quotas of the next request's client id.
    #[inline]
    pub fn set_client_id(&mut self, session: &Session, quota_usage: &QuotaUsage, client_id: &[u8]) {
        if current::set_client_id(client_id) {
            self.load(session, quota_usage);
        }
    }

    #[cold]
    fn load(&mut self, session: &Session, quota_usage: &QuotaUsage) {
        self.version = session.version();
        let now = Instant::now();
        let client_id = current::client_id();
        for kind in PAUSING {
            let old = self.limits[kind as usize].take();
            self.limits[kind as usize] = quota_usage.find(session, &client_id, kind, now).map(|bucket| {
                let unchanged = old.filter(|old| Arc::ptr_eq(&old.bucket, &bucket));
                unchanged.unwrap_or_else(|| Limit::new(bucket, now))
            });
        }
        current::set_timed(self.is_timed());
    }

    /// Returns true if the client has a quota on request time.
    pub fn is_timed(&self) -> bool {
        self.limits[QuotaKind::RequestTime as usize].is_some()
    }

    /// Returns true if the user has any quota.
    pub fn is_limited(&self) -> bool {
        self.limits.iter().any(Option::is_some)
    }

    /// Returns the user's limit in bytes per second.
    pub fn rate(&self, kind: QuotaKind) -> Option<NonZeroU64> {
        self.limits[kind as usize].as_ref().and_then(|limit| NonZeroU64::new(limit.bucket.tokens_per_second()))
    }

    /// Returns the end of the pause, or `None` if the connection may make a request of this kind now.
    #[inline]
    pub fn paused_until(&self, kind: QuotaKind) -> Option<Instant> {
        self.limits[kind as usize].as_ref().map(|limit| limit.resume_at).filter(|until| Instant::now() < *until)
    }

    /// Charges a request. Returns the pause that follows it in milliseconds, as Kafka's `throttle_time_ms`.
    #[inline]
    pub fn charge(&mut self, quota_usage: &QuotaUsage, kind: QuotaKind, tokens: usize) -> i32 {
        let Some(limit) = &mut self.limits[kind as usize] else { return 0 };
        let now = Instant::now();
        let paused_until = limit.resume_at.max(now);
        let pause = limit.charge(tokens as u64, now);
        // A request can be charged in several steps, whose pauses overlap. Record only the time by which this step
        // extends the pause, so that the metric counts none of it twice.
        quota_usage.record_delay(kind, (now + pause).saturating_duration_since(paused_until));
        i32::try_from(pause.as_millis()).unwrap_or(i32::MAX)
    }

    /// Charges the time that the connection has run since the last call. Returns the pause in milliseconds.
    #[inline]
    pub fn charge_time(&mut self, quota_usage: &QuotaUsage) -> i32 {
        if !self.is_timed() {
            return 0;
        }
        self.charge(quota_usage, QuotaKind::RequestTime, current::take_busy_time().as_nanos() as usize)
    }
}

impl Drop for Meter {
    /// Charges the remaining time. Otherwise a request that ends its connection would be free.
    fn drop(&mut self) {
        if let Some(limit) = &self.limits[QuotaKind::RequestTime as usize] {
            limit.bucket.charge(current::take_busy_time().as_nanos() as u64, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes 20 requests at 100 tokens per second, each charged in these steps. Returns the pauses in milliseconds.
    fn pauses(steps: &[u64]) -> Vec<u128> {
        let mut now = Instant::now();
        let mut limit = Limit::new(Arc::new(TokenBucket::new(100, Duration::from_secs(1), now)), now);
        let request = |_| {
            let pause = steps.iter().fold(Duration::ZERO, |_, tokens| limit.charge(*tokens, now));
            now += pause;
            pause.as_millis()
        };
        (0..20).map(request).collect()
    }

    #[test]
    fn a_request_of_any_size_passes_after_its_pause_and_the_rate_still_holds() {
        for steps in [&[50][..], &[500], &[200, 300]] {
            let pauses = pauses(steps);
            assert!(pauses.windows(2).all(|pair| pair.contains(&0)), "{pauses:?}");

            // The burst and the last request are not waited for, but the credit for that request is.
            let request_ms = u128::from(10 * steps.iter().sum::<u64>());
            assert_eq!(pauses.iter().sum::<u128>(), 19 * request_ms - 1000 + request_ms.min(1000), "{pauses:?}");
        }
    }
}
