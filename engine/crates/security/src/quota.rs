//! Byte rate quotas, and the token bucket that enforces them.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

const SECOND_NS: u64 = 1_000_000_000;

/// What a quota limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum QuotaKind {
    Produce,
    Consume,
}

impl QuotaKind {
    pub const ALL: [QuotaKind; 2] = [QuotaKind::Produce, QuotaKind::Consume];

    /// Returns Kafka's key.
    pub fn name(self) -> &'static str {
        match self {
            QuotaKind::Produce => "producer_byte_rate",
            QuotaKind::Consume => "consumer_byte_rate",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

/// The limits of one user, in bytes per second and node.
pub type Quota = BTreeMap<QuotaKind, NonZeroU64>;

/// All quotas of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Quotas {
    /// Applies to each user separately, for the kinds that the user has no limit of.
    pub default: Quota,
    /// Quotas by name, without `User:`. None of them is empty.
    pub users: BTreeMap<String, Quota>,
}

impl Quotas {
    /// Maximum number of users that have a quota of their own.
    pub const USERS_MAX: usize = 10_000;

    /// Returns the limit that applies to a user, in bytes per second.
    pub fn rate(&self, user: &str, kind: QuotaKind) -> Option<NonZeroU64> {
        self.users.get(user).and_then(|quota| quota.get(&kind)).or_else(|| self.default.get(&kind)).copied()
    }

    /// Sets or removes a limit. Returns false if too many users have one.
    pub(crate) fn set(&mut self, user: Option<&str>, kind: QuotaKind, rate: Option<NonZeroU64>) -> bool {
        let quota = match user {
            Some(user) => self.users.entry(user.to_owned()).or_default(),
            None => &mut self.default,
        };
        match rate {
            Some(rate) => quota.insert(kind, rate),
            None => quota.remove(&kind),
        };
        let is_unused = quota.is_empty();
        let fits = self.users.len() <= Self::USERS_MAX;
        if let Some(user) = user.filter(|_| is_unused || !fits) {
            self.users.remove(user);
        }
        fits || rate.is_none()
    }
}

/// A lock-free token bucket with one second of burst. It never rejects: it goes into debt and says how long to wait.
/// To change the rate, replace the bucket, which also forgives the debt that accrued at the old rate.
#[derive(Debug)]
pub struct TokenBucket {
    rate: NonZeroU64,
    origin: Instant,
    /// When the bucket is full again, in nanoseconds since `origin`.
    full_at_ns: AtomicU64,
}

impl TokenBucket {
    /// Creates a full bucket that refills at `rate` bytes per second.
    pub fn new(rate: NonZeroU64, now: Instant) -> Self {
        TokenBucket { rate, origin: now, full_at_ns: AtomicU64::new(0) }
    }

    pub fn rate(&self) -> NonZeroU64 {
        self.rate
    }

    /// Returns true if the bucket behaves like a new one.
    pub fn is_full(&self, now: Instant) -> bool {
        self.origin + Duration::from_nanos(self.full_at_ns.load(Ordering::Relaxed)) <= now
    }

    /// Takes `bytes` from the bucket, and returns the time until it is out of debt. Charging 0 bytes only asks.
    pub fn charge(&self, bytes: u64, now: Instant) -> Duration {
        let now_ns = now.saturating_duration_since(self.origin).as_nanos() as u64;
        let cost_ns = (u128::from(bytes) * u128::from(SECOND_NS)).div_ceil(self.rate.get().into());
        let after = |before: u64| before.max(now_ns).saturating_add(cost_ns.try_into().unwrap_or(u64::MAX));
        let (Ok(before) | Err(before)) =
            self.full_at_ns.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |before| Some(after(before)));
        Duration::from_nanos(after(before).saturating_sub(now_ns + SECOND_NS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_allows_one_second_of_burst_however_long_it_was_idle() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let bucket = TokenBucket::new(NonZeroU64::new(1000).unwrap(), start);
        for now in [start, start + ms(60_000)] {
            assert_eq!(bucket.charge(1000, now), ms(0));
            assert_eq!(bucket.charge(500, now), ms(500));
            assert_eq!(bucket.charge(0, now + ms(200)), ms(300));
            assert_eq!(bucket.charge(100, now + ms(600)), ms(0));
        }
        assert!(bucket.charge(u64::MAX, start) > ms(1 << 40));
    }

    #[test]
    fn a_user_falls_back_to_the_default_for_each_kind() {
        let (mut quotas, rate) = (Quotas::default(), NonZeroU64::new);
        for kind in QuotaKind::ALL {
            assert!(quotas.set(None, kind, rate(1)));
        }
        assert!(quotas.set(Some("a"), QuotaKind::Produce, rate(2)));
        assert_eq!(QuotaKind::ALL.map(|kind| quotas.rate("a", kind)), [rate(2), rate(1)]);
        assert!(quotas.set(Some("a"), QuotaKind::Produce, None));
        assert!(quotas.users.is_empty());
    }
}
