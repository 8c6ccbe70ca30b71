//! Charges a connection's bytes to its user's quotas, and says how long the connection must pause.
//!
//! A request is charged once it has been carried out, which may put the user's bucket in debt. The connection's next
//! request of that kind waits until that debt is paid. A new connection starts with the user's debt, so reconnecting
//! gains nothing. Other requests are not held back, so that an administrator who is over quota can still change it.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::token_bucket::TokenBucket;
pub use walrus_security::quota::QuotaKind;

use super::Session;

/// A user may save up unused bandwidth for this long.
const BURST: Duration = Duration::from_secs(1);

/// The token buckets of one node, which all connections of a user share.
#[derive(Debug, Default)]
pub struct Buckets {
    table: Mutex<Table>,
    /// The sum of all pauses in microseconds, by [`QuotaKind`].
    delayed_micros: [AtomicU64; QuotaKind::RATES.len()],
}

#[derive(Debug, Default)]
struct Table {
    by_user: BTreeMap<(String, QuotaKind), Arc<TokenBucket>>,
    /// The size at which unused buckets are next removed.
    prune_at: usize,
}

impl Buckets {
    /// Returns the sum of the pauses that a kind of quota has imposed.
    pub fn delayed(&self, kind: QuotaKind) -> Duration {
        Duration::from_micros(self.delayed_micros[kind as usize].load(Ordering::Relaxed))
    }

    /// Returns the bucket of the session's user, or `None` if the user has no such quota.
    fn find(&self, session: &Session, kind: QuotaKind, now: Instant) -> Option<Arc<TokenBucket>> {
        let key = (session.principal()?.name().to_owned(), kind);
        let mut table = self.table.lock();
        // Read under the lock, so that a connection with an older rate cannot replace the bucket of a newer one.
        let Some(rate) = session.quota(kind) else {
            table.by_user.remove(&key);
            return None;
        };
        if let Some(bucket) = table.by_user.get(&key).filter(|bucket| bucket.bytes_per_second() == rate.get()) {
            return Some(Arc::clone(bucket));
        }
        if table.by_user.len() >= table.prune_at {
            table.by_user.retain(|_, bucket| Arc::strong_count(bucket) > 1 || !bucket.is_full(now));
            table.prune_at = 2 * table.by_user.len();
        }
        let bucket = Arc::new(TokenBucket::new(rate.get(), BURST, now));
        table.by_user.insert(key, Arc::clone(&bucket));
        Some(bucket)
    }
}

/// One connection's view of its user's quotas. Without a quota, no method reads the clock or touches shared state.
#[derive(Debug)]
pub struct Meter {
    /// The [`Session::version`] for which the limits were loaded.
    version: u64,
    /// By [`QuotaKind`].
    limits: [Option<Limit>; QuotaKind::RATES.len()],
}

#[derive(Debug)]
struct Limit {
    bucket: Arc<TokenBucket>,
    /// When the connection may make its next request of this kind.
    resume_at: Instant,
}

impl Meter {
    pub fn new(session: &Session, buckets: &Buckets) -> Self {
        let mut meter = Meter { version: 0, limits: QuotaKind::RATES.map(|_| None) };
        meter.refresh(session, buckets);
        meter
    }

    /// Loads the quotas again if the session has seen a change. A new rate forgives the debt.
    #[inline]
    pub fn refresh(&mut self, session: &Session, buckets: &Buckets) {
        if self.version != session.version() {
            self.load(session, buckets);
        }
    }

    #[cold]
    fn load(&mut self, session: &Session, buckets: &Buckets) {
        self.version = session.version();
        let now = Instant::now();
        for kind in QuotaKind::RATES {
            let old = self.limits[kind as usize].take();
            self.limits[kind as usize] = buckets.find(session, kind, now).map(|bucket| {
                let unchanged = old.filter(|old| Arc::ptr_eq(&old.bucket, &bucket));
                unchanged.unwrap_or_else(|| Limit { resume_at: now + bucket.charge(0, now), bucket })
            });
        }
    }

    /// Returns true if the user has any quota.
    pub fn is_limited(&self) -> bool {
        self.limits.iter().any(Option::is_some)
    }

    /// Returns the user's limit in bytes per second.
    pub fn rate(&self, kind: QuotaKind) -> Option<NonZeroU64> {
        self.limits[kind as usize].as_ref().and_then(|limit| NonZeroU64::new(limit.bucket.bytes_per_second()))
    }

    /// Returns the end of the pause, or `None` if the connection may make a request of this kind now.
    #[inline]
    pub fn paused_until(&self, kind: QuotaKind) -> Option<Instant> {
        self.limits[kind as usize].as_ref().map(|limit| limit.resume_at).filter(|until| Instant::now() < *until)
    }

    /// Charges a request. Returns the pause that follows it in milliseconds, as Kafka's `throttle_time_ms`.
    #[inline]
    pub fn charge(&mut self, buckets: &Buckets, kind: QuotaKind, bytes: usize) -> i32 {
        let Some(limit) = &mut self.limits[kind as usize] else { return 0 };
        let now = Instant::now();
        let pause = limit.bucket.charge(bytes as u64, now);
        limit.resume_at = now + pause;
        buckets.delayed_micros[kind as usize].fetch_add(pause.as_micros() as u64, Ordering::Relaxed);
        i32::try_from(pause.as_millis()).unwrap_or(i32::MAX)
    }
}
