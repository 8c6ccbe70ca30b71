//! Limits how often addresses may begin a login, and serves them in turn.
//!
//! Each source has a token bucket with a queue, and so has the port. Only the head of a source's queue waits in the
//! port's. Both queues are first in, first out, so the port serves the sources round-robin without a scheduler.

use std::net::IpAddr;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Mutex as Queue, MutexGuard, Notify};
use tokio::time::{Instant, timeout, timeout_at};

use super::ByAddress;

/// The failed logins of one source. The burst is also the number of logins that it can have in progress.
pub(super) const SOURCE_RATE: Rate = Rate { interval: Duration::from_millis(20), burst: 200 };
/// The failed logins of one port. A shorter interval gives strangers more CPU time, and a longer one makes a client
/// wait longer for each hostile source.
pub(super) const PORT_RATE: Rate = Rate { interval: Duration::from_millis(5), burst: 500 };
/// How long a connection waits for its address's quota, as in Kafka (KIP-612).
const QUOTA_TIMEOUT: Duration = Duration::from_secs(1);

// One source alone must not empty the port's bucket.
const _: () = assert!(SOURCE_RATE.burst < PORT_RATE.burst);
const _: () = assert!(SOURCE_RATE.interval.as_nanos() > PORT_RATE.interval.as_nanos());

/// One token per `interval`, of which a bucket saves up to `burst`.
#[derive(Clone, Copy)]
pub(super) struct Rate {
    pub(super) interval: Duration,
    pub(super) burst: u32,
}

#[derive(Debug)]
struct Bucket {
    queue: Queue<()>,
    full_at: Mutex<Instant>,
    refunded: Notify,
    /// When a connection of this source last logged in.
    last_login: Mutex<Option<Instant>>,
}

impl Default for Bucket {
    fn default() -> Self {
        Bucket {
            queue: Queue::new(()),
            full_at: Mutex::new(Instant::now()),
            refunded: Notify::new(),
            last_login: Mutex::new(None),
        }
    }
}

impl Bucket {
    /// Waits for a token. The caller stays the head of the queue until it drops the guard.
    async fn take(&self, rate: Rate) -> MutexGuard<'_, ()> {
        let head = self.queue.lock().await;
        while let Err(due) = self.try_take(rate) {
            let _ = timeout_at(due, self.refunded.notified()).await;
        }
        head
    }

    /// Takes a token, or returns when there will be one.
    fn try_take(&self, rate: Rate) -> Result<(), Instant> {
        let now = Instant::now();
        let mut full_at = self.full_at.lock();
        let after = now.max(*full_at) + rate.interval;
        let capacity = rate.interval * rate.burst;
        if after > now + capacity {
            return Err(after - capacity);
        }
        *full_at = after;
        Ok(())
    }

    fn refund(&self, rate: Rate) {
        *self.full_at.lock() -= rate.interval;
        self.refunded.notify_one();
    }
}

/// The buckets of one port.
#[derive(Debug, Default)]
pub(super) struct Pace {
    sources: ByAddress<Bucket>,
    port: Bucket,
}

/// A token from the port's bucket, and one from this bucket of a source.
#[derive(Debug)]
pub(super) struct Turn(Arc<Bucket>);

impl Turn {
    pub(super) fn record_login(&self) {
        *self.0.last_login.lock() = Some(Instant::now());
    }
}

impl Pace {
    pub(super) fn last_login(&self, source: IpAddr) -> Option<Instant> {
        let own = self.sources.get(source);
        *own.last_login.lock()
    }

    pub(super) async fn wait(&self, source: IpAddr) -> Turn {
        let own = self.sources.get(source);
        let _head = own.take(SOURCE_RATE).await;
        drop(self.port.take(PORT_RATE).await);
        Turn(Arc::clone(&own))
    }

    pub(super) fn refund(&self, turn: &Turn) {
        turn.0.refund(SOURCE_RATE);
        self.port.refund(PORT_RATE);
    }
}

/// Enforces the quota `connection_creation_rate`. Unlike the pace, it also counts the connections that log in.
#[derive(Debug, Default)]
pub struct ConnectionRates(ByAddress<Bucket>);

impl ConnectionRates {
    /// Waits for up to a second until `host` may have another connection. Returns false if it must be closed instead.
    pub async fn admit(&self, host: IpAddr, per_second: NonZeroU64) -> bool {
        let burst = u32::try_from(per_second.get()).unwrap_or(u32::MAX);
        let rate = Rate { interval: Duration::from_secs(1) / burst, burst };
        let bucket = self.0.get(host);
        timeout(QUOTA_TIMEOUT, bucket.take(rate)).await.is_ok()
    }
}
