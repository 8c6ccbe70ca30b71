//! The token buckets of one node.
//!
//! Every bucket belongs to one user. Kafka shares the quota of a client id between users, but then anyone could use up
//! another user's quota by choosing its id.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::token_bucket::TokenBucket;
use walrus_security::quota::{ClientMatch, QuotaKind, THOUSANDTHS};

use crate::access::Session;

/// A client may save up unused bytes or request time for this long.
const BURST: Duration = Duration::from_secs(1);
/// The same for metadata changes. It is Kafka's `controller.quota.window.num`.
const MUTATION_BURST: Duration = Duration::from_secs(11);
/// Metadata changes per second that a user without a quota may make. For comparison, Kafka Streams makes one change
/// every 30 s for each partition of its repartition topics.
const DEFAULT_MUTATION_RATE: u64 = 100;
/// Lets a new deployment or a mirror create 10,000 partitions without a delay.
const DEFAULT_MUTATION_BURST: Duration = Duration::from_secs(100);
/// One percent of a second.
const PERCENT_NS: u64 = 10_000_000;
/// Once a user has this many buckets of one kind, all its further client ids share a single bucket.
const CLIENT_IDS_MAX: usize = 1000;

/// What each user has used of its quotas on this node, kept as token buckets. A token is a byte, a nanosecond, or a
/// thousandth of a metadata change.
#[derive(Debug, Default)]
pub struct QuotaUsage {
    table: Mutex<Table>,
    /// The sum of all pauses in microseconds, by [`QuotaKind`].
    delayed_micros: [AtomicU64; QuotaKind::RATES.len()],
}

#[derive(Debug, Default)]
struct Table {
    by_user: BTreeMap<(String, QuotaKind), UserBuckets>,
    /// The size at which unused buckets are next removed.
    prune_at: usize,
}

#[derive(Debug, Default)]
struct UserBuckets(BTreeMap<Key, Arc<TokenBucket>>);

/// The connections of a user that share a bucket.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    User,
    ClientId(String),
    /// The client ids beyond [`CLIENT_IDS_MAX`].
    Overflow,
    /// The connections to which [`DEFAULT_MUTATION_RATE`] applies.
    BuiltIn,
}

impl QuotaUsage {
    /// Returns the sum of the pauses that one of [`QuotaKind::RATES`] has imposed.
    pub fn delayed(&self, kind: QuotaKind) -> Duration {
        Duration::from_micros(self.delayed_micros[kind as usize].load(Ordering::Relaxed))
    }

    pub(super) fn record_delay(&self, kind: QuotaKind, delay: Duration) {
        self.delayed_micros[kind as usize].fetch_add(delay.as_micros() as u64, Ordering::Relaxed);
    }

    /// Returns the bucket of a client, or `None` if it has no limit of this kind.
    pub(super) fn find(
        &self,
        session: &Session,
        client_id: &str,
        kind: QuotaKind,
        now: Instant,
    ) -> Option<Arc<TokenBucket>> {
        let principal = session.principal()?;
        let mut table = self.table.lock();
        let buckets = table.of_user(principal.name(), kind, now);
        // Read the quota while the table is locked. Otherwise a connection that had read the old rate could replace a
        // bucket that another connection has just created for the new rate.
        let Some((rate, matched)) = session.quota(client_id, kind) else {
            // There is no quota, so remove any buckets of an earlier one. Otherwise their debt would apply again if the
            // same quota were set later.
            for key in [Key::User, Key::ClientId(client_id.to_owned()), Key::Overflow] {
                buckets.0.remove(&key);
            }
            return (kind == QuotaKind::Mutations && principal.owner().is_some())
                .then(|| buckets.get(Key::BuiltIn, DEFAULT_MUTATION_RATE * THOUSANDTHS, DEFAULT_MUTATION_BURST, now));
        };
        let (tokens_per_second, burst) = match kind {
            QuotaKind::RequestTime => (rate.get().saturating_mul(PERCENT_NS / THOUSANDTHS), BURST),
            QuotaKind::Mutations => (rate.get(), MUTATION_BURST),
            _ => (rate.get(), BURST),
        };
        let key = buckets.key(client_id, matched, now);
        Some(buckets.get(key, tokens_per_second, burst, now))
    }
}

impl Table {
    fn of_user(&mut self, user: &str, kind: QuotaKind, now: Instant) -> &mut UserBuckets {
        if self.by_user.len() >= self.prune_at {
            self.by_user.values_mut().for_each(|buckets| buckets.prune(now));
            self.by_user.retain(|_, buckets| !buckets.0.is_empty());
            self.prune_at = 2 * self.by_user.len() + 64;
        }
        self.by_user.entry((user.to_owned(), kind)).or_default()
    }
}

impl UserBuckets {
    fn key(&mut self, client_id: &str, matched: ClientMatch, now: Instant) -> Key {
        let own = Key::ClientId(client_id.to_owned());
        match matched {
            ClientMatch::Any => Key::User,
            // The limit applies only to client ids that match the default quota. An id that a quota names always gets
            // its own bucket, because it has its own rate, and only an operator can add such ids.
            ClientMatch::Default if self.0.len() >= CLIENT_IDS_MAX && !self.0.contains_key(&own) => {
                self.prune(now);
                if self.0.len() < CLIENT_IDS_MAX { own } else { Key::Overflow }
            }
            ClientMatch::Default | ClientMatch::Named => own,
        }
    }

    /// Returns the bucket with this key. If the rate has changed, it is replaced by a new bucket without debt.
    fn get(&mut self, key: Key, tokens_per_second: u64, burst: Duration, now: Instant) -> Arc<TokenBucket> {
        let new = || Arc::new(TokenBucket::new(tokens_per_second, burst, now));
        let bucket = self.0.entry(key).or_insert_with(new);
        if bucket.tokens_per_second() != tokens_per_second {
            *bucket = new();
        }
        Arc::clone(bucket)
    }

    fn prune(&mut self, now: Instant) {
        self.0.retain(|_, bucket| Arc::strong_count(bucket) > 1 || !bucket.is_full(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_client_ids_share_a_bucket_until_others_have_paid_their_debt() {
        let mut buckets = UserBuckets::default();
        let now = Instant::now();
        for id in 0..CLIENT_IDS_MAX + 10 {
            let key = buckets.key(&id.to_string(), ClientMatch::Default, now);
            assert_eq!(key == Key::Overflow, id >= CLIENT_IDS_MAX);
            buckets.get(key, 1, BURST, now).charge(1, now);
        }
        assert_ne!(buckets.key("0", ClientMatch::Default, now), Key::Overflow);
        assert_ne!(buckets.key("new", ClientMatch::Named, now), Key::Overflow);
        assert_ne!(buckets.key("new", ClientMatch::Default, now + BURST), Key::Overflow);
    }
}
