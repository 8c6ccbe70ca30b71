//! Bounds the connections of one port that have not logged in yet, so that one address cannot delay another.
//!
//! Slots bound their memory and descriptors, and a pace bounds their CPU time. Both are shared out by source address.
//!
//! **Invariant:** the accept loop never waits for a client or for the pace. The kernel's queue is first in, first out,
//! so a flood that filled it would delay every address. A full port closes a connection instead.

mod by_address;
mod holders;
mod pace;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SetOnce};
use tokio::time::{Instant, sleep_until, timeout};

pub(crate) use self::by_address::ByAddress;
pub use self::by_address::source_of;
use self::holders::Holders;
pub use self::pace::ConnectionRates;
use self::pace::{Pace, Turn};

/// Maximum number of descriptors that are set aside for the slots of a port.
pub const SLOTS: usize = 1024;
/// The time for the TLS handshake and the login together. The wait for a turn may take as long again, or longer while
/// other connections of the source log in.
pub const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection that has begun to log in is safe from sources that hold about as many slots as its own.
/// Without it, a crowd behind one address would evict each of its clients before that could finish.
const GRACE: Duration = Duration::from_secs(1);
/// How long to wait for an evicted connection to end. It may have been admitted meanwhile, and keep its slot.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(100);

/// The slots and the pace of one port. Clones share them.
#[derive(Debug, Clone)]
pub struct LoginSlots {
    free: Arc<Semaphore>,
    holders: Arc<Mutex<Holders>>,
    pending_max: usize,
    pace: Arc<Pace>,
}

/// What a connection shares with those that may evict it.
#[derive(Debug, Default)]
struct Holder {
    /// When it got its turn, or until then when it asked for one.
    began: Mutex<Option<Instant>>,
    evicted: SetOnce<()>,
}

/// One connection's slot. Drop or [protect](LoginSlot::protect) it when the connection has logged in.
#[derive(Debug)]
pub struct LoginSlot {
    source: IpAddr,
    number: u64,
    holder: Arc<Holder>,
    deadline: Mutex<Instant>,
    is_queued: AtomicBool,
    turn: Mutex<Option<Turn>>,
    slots: LoginSlots,
    _permit: OwnedSemaphorePermit,
}

/// Why a connection must be closed before it has logged in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SlotLost {
    #[error("the connection did not log in within {} seconds", TIMEOUT.as_secs())]
    TimedOut,
    #[error("too many connections had not logged in, and this address had the most; find what opens them")]
    Evicted,
}

impl LoginSlots {
    pub fn new(slots: usize) -> Self {
        let free = Arc::new(Semaphore::new(slots));
        LoginSlots { free, holders: Arc::default(), pending_max: usize::MAX, pace: Arc::default() }
    }

    /// Also counts the port as full when `pending_max` of its slots are taken and not [protected](LoginSlot::protect).
    #[must_use]
    pub fn with_pending_max(self, pending_max: usize) -> Self {
        LoginSlots { pending_max, ..self }
    }

    /// Returns the same slots for another port, which has a pace of its own.
    #[must_use]
    pub fn with_own_pace(&self) -> Self {
        LoginSlots { pace: Arc::default(), ..self.clone() }
    }

    /// Returns a slot for a connection from `host` that was just accepted. If none is free, it evicts a connection of
    /// the source with the most slots and waits until that is closed, or fails if the new one must give way itself.
    pub async fn acquire(&self, host: IpAddr) -> Result<LoginSlot, SlotLost> {
        let source = source_of(host);
        if self.free.available_permits() == 0 {
            // In a burst, the accept loop may have used up the slots before any of their tasks has run.
            tokio::task::yield_now().await;
        }
        let permit = match Arc::clone(&self.free).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => self.make_room(source).await?,
        };
        let holder = Arc::<Holder>::default();
        let mut holders = self.holders.lock();
        if holders.count() >= self.pending_max {
            holders.evict_for(source)?;
        }
        let number = holders.insert(source, Arc::clone(&holder));
        let deadline = Mutex::new(Instant::now() + TIMEOUT);
        Ok(LoginSlot {
            source,
            number,
            holder,
            deadline,
            is_queued: AtomicBool::new(false),
            turn: Mutex::new(None),
            slots: self.clone(),
            _permit: permit,
        })
    }

    async fn make_room(&self, source: IpAddr) -> Result<OwnedSemaphorePermit, SlotLost> {
        let mut free = pin!(Arc::clone(&self.free).acquire_owned());
        loop {
            self.holders.lock().evict_for(source)?;
            if let Ok(permit) = timeout(EVICTION_TIMEOUT, &mut free).await {
                return Ok(permit.expect("the semaphore is never closed"));
            }
        }
    }
}

impl LoginSlot {
    /// Waits until the pace allows the connection's cryptography. Call it once the first byte has arrived, so that a
    /// connection that sends nothing costs no turn. Returns `None` if the client `has_closed` after a long wait.
    pub async fn wait_for_turn(&self, has_closed: impl FnOnce() -> bool) -> Option<()> {
        let asked = Instant::now();
        *self.holder.began.lock() = Some(asked);
        self.is_queued.store(true, Relaxed);
        let turn = self.slots.pace.wait(self.source).await;
        self.is_queued.store(false, Relaxed);
        // Otherwise the clients of a crowd that time out and reconnect would spend all turns on their old connections.
        // After a short wait, the client has more likely ended only its output, and still wants the reply.
        if asked.elapsed() >= GRACE && has_closed() {
            self.slots.pace.refund(&turn);
            return None;
        }
        *self.turn.lock() = Some(turn);
        // Otherwise every turn of a long queue would go to a connection that is about to time out.
        *self.holder.began.lock() = Some(Instant::now());
        *self.deadline.lock() = Instant::now() + TIMEOUT;
        Some(())
    }

    /// Gives back the turn, if any, of a connection that has logged in, so that the pace limits only those that fail.
    pub fn refund(&self) {
        if let Some(turn) = self.turn.lock().take() {
            turn.record_login();
            self.slots.pace.refund(&turn);
        }
    }

    /// Completes when the connection must be closed.
    pub async fn lost(&self) -> SlotLost {
        loop {
            let mut deadline = *self.deadline.lock();
            if deadline <= Instant::now() {
                if !self.is_in_moving_queue() {
                    return SlotLost::TimedOut;
                }
                deadline = Instant::now() + GRACE;
            }
            tokio::select! {
                biased;
                () = self.evicted() => return SlotLost::Evicted,
                () = sleep_until(deadline) => {}
            }
        }
    }

    /// Returns true if the connection waits for its turn behind others that log in, as in a crowd on a busy node.
    fn is_in_moving_queue(&self) -> bool {
        let is_queued = self.is_queued.load(Relaxed);
        is_queued && self.slots.pace.last_login(self.source).is_some_and(|at| at.elapsed() < TIMEOUT)
    }

    /// Completes when a newer connection needs the slot. Unlike [`LoginSlot::lost`], it has no timeout.
    pub async fn evicted(&self) {
        self.holder.evicted.wait().await;
    }

    /// Exempts the slot from eviction. It stays taken until it is dropped.
    pub fn protect(&self) {
        self.slots.holders.lock().remove(self.source, self.number);
    }

    /// Runs `login` until it completes or the slot is lost.
    pub async fn run<T>(&self, login: impl Future<Output = T>) -> Result<T, SlotLost> {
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
