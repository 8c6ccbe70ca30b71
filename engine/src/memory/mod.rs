//! Memory budgets shared by all connections, and a pool of reusable read buffers.

pub mod decompression;

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

/// Size of new read buffers while memory is scarce. Many clients may each hold a buffer with a small request that
/// waits, for example for a leader, and the broker must still be able to read from the others.
const SCARCE_BUFFER_BYTES: usize = 16 << 10;
/// Maximum number of read buffers kept for reuse.
const FREE_BUFFERS_MAX: usize = 64;

/// A limit on the total size of reservations and buffers.
pub struct MemoryBudget {
    read_bytes: usize,
    limit_bytes: usize,
    used_bytes: AtomicUsize,
    /// Size of the one buffer that may exceed the limit, or 0. See [`MemoryBudget::try_take_overdraft`].
    overdraft_bytes: AtomicUsize,
    free: Mutex<Vec<Vec<u8>>>,
}

impl MemoryBudget {
    /// Creates a budget of `limit_bytes` whose read buffers normally have `read_bytes` each.
    pub fn new(read_bytes: usize, limit_bytes: usize) -> Self {
        let (used_bytes, overdraft_bytes) = (AtomicUsize::new(0), AtomicUsize::new(0));
        MemoryBudget { read_bytes, limit_bytes, used_bytes, overdraft_bytes, free: Mutex::new(Vec::new()) }
    }

    pub fn limit_bytes(&self) -> usize {
        self.limit_bytes
    }

    /// Returns the bytes in use, including the overdraft.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed) + self.overdraft_bytes.load(Ordering::Relaxed)
    }

    /// Returns true if more than half of the budget is in use.
    pub fn is_scarce(&self) -> bool {
        self.used_bytes() > self.limit_bytes / 2
    }

    /// Returns true while the buffer of [`MemoryBudget::try_take_overdraft`] is taken.
    pub fn is_overdrawn(&self) -> bool {
        self.overdraft_bytes.load(Ordering::Relaxed) > 0
    }

    /// Returns true if `bytes` more leave half of the budget free. Memory that is held during a wait for a client or
    /// for a partition leader must pass this test, so that the other half stays available to requests that make
    /// progress.
    pub fn has_spare(&self, bytes: usize) -> bool {
        self.used_bytes() + bytes <= self.limit_bytes / 2
    }

    /// Reserves `bytes`. Returns `None` if that would exceed the limit.
    pub fn try_reserve(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        let taken = self.used_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |used| {
            let used = used + bytes;
            (used <= self.limit_bytes).then_some(used)
        });
        taken.ok().map(|_| Reservation { budget: Arc::clone(self), bytes, is_overdraft: false })
    }

    /// Reserves `bytes` even if that exceeds the limit, for state that already exists and cannot be rejected.
    pub fn force_reserve(self: &Arc<Self>, bytes: usize) -> Reservation {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        Reservation { budget: Arc::clone(self), bytes, is_overdraft: false }
    }

    /// Returns a read buffer of at least `min_bytes`, if the budget allows it.
    pub fn try_take(self: &Arc<Self>, min_bytes: usize) -> Option<Buffer> {
        let usual = if self.is_scarce() { self.read_bytes.min(SCARCE_BUFFER_BYTES) } else { self.read_bytes };
        self.try_take_exact(min_bytes.max(usual))
    }

    /// Returns a buffer of exactly `length` bytes, if the budget allows it.
    pub fn try_take_exact(self: &Arc<Self>, length: usize) -> Option<Buffer> {
        let reservation = self.try_reserve(length)?;
        let reused = if length == self.read_bytes { self.free.lock().pop() } else { None };
        // Only new buffers are zeroed. A reused one still holds old data, which reads overwrite.
        Some(Buffer { bytes: reused.unwrap_or_else(|| vec![0; length]), reservation })
    }

    /// Returns a buffer of `bytes` (above 0) outside the budget, or `None` if another such buffer exists.
    ///
    /// This prevents a deadlock: connections with partial frames release their memory only when the frame is complete,
    /// and the rest of the budget may be too small for any of them.
    pub fn try_take_overdraft(self: &Arc<Self>, bytes: usize) -> Option<Buffer> {
        self.overdraft_bytes.compare_exchange(0, bytes, Ordering::Relaxed, Ordering::Relaxed).ok()?;
        let reservation = Reservation { budget: Arc::clone(self), bytes, is_overdraft: true };
        Some(Buffer { bytes: vec![0; bytes], reservation })
    }
}

/// A share of a [`MemoryBudget`], released on drop.
pub struct Reservation {
    budget: Arc<MemoryBudget>,
    bytes: usize,
    is_overdraft: bool,
}

impl Reservation {
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let counted = if self.is_overdraft { &self.budget.overdraft_bytes } else { &self.budget.used_bytes };
        counted.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A fixed-length buffer that counts against a [`MemoryBudget`].
pub struct Buffer {
    bytes: Vec<u8>,
    reservation: Reservation,
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let budget = &self.reservation.budget;
        if self.bytes.len() == budget.read_bytes {
            let mut free = budget.free.lock();
            if free.len() < FREE_BUFFERS_MAX {
                free.push(std::mem::take(&mut self.bytes));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_small_while_memory_is_scarce() {
        let budget = Arc::new(MemoryBudget::new(256 << 10, 1 << 20));
        let taken: Vec<Buffer> = (0..5).map(|_| budget.try_take(1).expect("fits")).collect();
        let lengths: Vec<usize> = taken.iter().map(|buffer| buffer.len() >> 10).collect();
        assert_eq!(lengths, [256, 256, 256, 16, 16]);
        assert_eq!(budget.try_take(20 << 10).expect("fits").len(), 20 << 10);
    }

    #[test]
    fn the_budget_is_never_exceeded_and_is_released_on_drop() {
        let budget = Arc::new(MemoryBudget::new(100, 250));
        let first = budget.try_take(1).expect("fits");
        let second = budget.try_take(150).expect("fits exactly");
        assert_eq!((first.len(), second.len(), budget.used_bytes()), (100, 150, 250));
        assert!(budget.try_take(1).is_none());
        drop(second);
        assert!(budget.try_reserve(150).is_some());
        drop(first);
        assert_eq!(budget.used_bytes(), 0);
    }

    #[test]
    fn only_one_overdraft_buffer_exists_at_a_time() {
        let budget = Arc::new(MemoryBudget::new(100, 250));
        let within = budget.try_take(250).expect("fits");
        let overdraft = budget.try_take_overdraft(300).expect("no other overdraft exists");
        assert!(budget.try_take_overdraft(1).is_none());
        assert_eq!((overdraft.len(), budget.used_bytes()), (300, 550));
        drop(within);
        assert!(budget.try_take(250).is_some(), "the overdraft does not use the budget");
        drop(overdraft);
        assert!(budget.try_take_overdraft(1).is_some());
    }
}
