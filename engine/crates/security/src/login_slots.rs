//! Bounds the connections of one port that have not logged in yet.
//!
//! A fixed limit alone would let unauthenticated clients lock everyone out by holding all slots. So a new connection
//! takes the slot of the oldest one. That one keeps it for at least [`GRACE`], or a flood would evict every client
//! before it could finish.
//!
//! Slots bound the memory and descriptors of unauthenticated clients. In secure mode a pace also bounds their CPU time.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SetOnce};
use tokio::time::{Instant, sleep_until};

/// Maximum number of slots of a port.
pub const SLOTS: usize = 1024;
/// The time for the TLS handshake and the login together.
pub const TIMEOUT: Duration = Duration::from_secs(10);
/// The age from which a connection can be evicted.
pub const GRACE: Duration = Duration::from_secs(1);
/// A paced port accepts one connection per this time that then fails to log in. A shorter time gives unauthenticated
/// clients more CPU, and a longer one makes clients wait longer behind them in the kernel's queue.
const PACE: Duration = Duration::from_millis(2);
/// How much unused pace a port saves up for a burst of connections.
const BURST: Duration = Duration::from_millis(500);

/// The slots of one port. Clones share them.
#[derive(Debug, Clone)]
pub struct LoginSlots {
    free: Arc<Semaphore>,
    holders: Arc<Mutex<Holders>>,
    /// When the pace allows the next connection, or `None` without a pace.
    next_turn: Option<Arc<Mutex<Instant>>>,
}

#[derive(Debug, Default)]
struct Holders {
    next_number: u64,
    /// The holders that have not been evicted, oldest first.
    by_number: BTreeMap<u64, Arc<Holder>>,
}

#[derive(Debug)]
struct Holder {
    since: Instant,
    evicted: SetOnce<()>,
}

/// One connection's slot. Drop it when the connection has logged in.
#[derive(Debug)]
pub struct LoginSlot {
    number: u64,
    holder: Arc<Holder>,
    holders: Arc<Mutex<Holders>>,
    _permit: OwnedSemaphorePermit,
}

/// Why a connection must be closed before it has logged in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SlotLost {
    #[error("the connection did not log in within {} seconds", TIMEOUT.as_secs())]
    TimedOut,
    #[error("the connection was the oldest of too many that had not logged in")]
    Evicted,
}

impl LoginSlots {
    /// Creates `slots` slots, which are handed out at a limited rate if `is_paced` is set.
    pub fn new(slots: usize, is_paced: bool) -> Self {
        let next_turn = is_paced.then(|| Arc::new(Mutex::new(Instant::now())));
        LoginSlots { free: Arc::new(Semaphore::new(slots)), holders: Arc::default(), next_turn }
    }

    /// Gives back the turn of a connection that has logged in, so that the pace limits only those that fail.
    pub fn refund(&self) {
        if let Some(next_turn) = &self.next_turn {
            *next_turn.lock() -= PACE;
        }
    }

    async fn wait_for_turn(&self) {
        let Some(next_turn) = &self.next_turn else { return };
        let now = Instant::now();
        let turn = {
            let mut next_turn = next_turn.lock();
            *next_turn = (*next_turn + PACE).max(now);
            *next_turn
        };
        if turn > now + BURST {
            sleep_until(turn - BURST).await;
        }
    }

    /// Returns a slot for a connection that was just accepted, evicting another if necessary. Await this in the accept
    /// loop, so that further connections wait in the kernel's queue.
    pub async fn acquire(&self) -> LoginSlot {
        self.wait_for_turn().await;
        // Unconstrained, because a task that has used up its budget would otherwise evict although a slot is free.
        let mut free = pin!(tokio::task::coop::unconstrained(Arc::clone(&self.free).acquire_owned()));
        let permit = loop {
            tokio::select! {
                biased;
                permit = &mut free => break permit.expect("the semaphore is never closed"),
                () = async { sleep_until(self.evict_oldest()).await } => {}
            }
        };
        let holder = Arc::new(Holder { since: Instant::now(), evicted: SetOnce::new() });
        let mut holders = self.holders.lock();
        let number = holders.next_number;
        holders.next_number += 1;
        holders.by_number.insert(number, Arc::clone(&holder));
        LoginSlot { number, holder, holders: Arc::clone(&self.holders), _permit: permit }
    }

    /// Evicts the oldest holder if it is old enough. Returns when to try again if no slot has become free by then.
    fn evict_oldest(&self) -> Instant {
        let now = Instant::now();
        if let Some(oldest) = self.holders.lock().by_number.first_entry() {
            let due = oldest.get().since + GRACE;
            if now < due {
                return due;
            }
            oldest.remove().evicted.set(()).expect("an evicted holder is not listed");
        }
        now + GRACE
    }
}

impl LoginSlot {
    /// Completes when the connection must be closed.
    pub async fn lost(&self) -> SlotLost {
        tokio::select! {
            biased;
            () = self.evicted() => SlotLost::Evicted,
            () = sleep_until(self.holder.since + TIMEOUT) => SlotLost::TimedOut,
        }
    }

    /// Completes when a newer connection needs the slot. Unlike [`LoginSlot::lost`], it has no timeout.
    pub async fn evicted(&self) {
        self.holder.evicted.wait().await;
    }

    /// Exempts the slot from eviction. It stays taken until it is dropped.
    pub fn protect(&self) {
        self.holders.lock().by_number.remove(&self.number);
    }

    /// Runs `login` until it completes or the slot is lost, and then frees the slot.
    pub async fn run<T>(self, login: impl Future<Output = T>) -> Result<T, SlotLost> {
        tokio::select! {
            biased;
            lost = self.lost() => Err(lost),
            done = login => Ok(done),
        }
    }
}

impl Drop for LoginSlot {
    fn drop(&mut self) {
        self.protect();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn a_new_connection_evicts_only_the_oldest_and_only_after_the_grace_period() {
        let (slots, start) = (LoginSlots::new(2, false), Instant::now());
        assert_eq!(slots.acquire().await.run(async { 7 }).await, Ok(7));
        let oldest = tokio::spawn(slots.acquire().await.run(pending::<()>()));
        let younger = slots.acquire().await;
        let _newest = slots.acquire().await;
        assert!(start.elapsed() >= GRACE);
        assert_eq!(oldest.await.unwrap(), Err(SlotLost::Evicted));
        assert_eq!(younger.run(async {}).await, Ok(()));
        assert_eq!(slots.holders.lock().by_number.len(), 1);
    }
}
