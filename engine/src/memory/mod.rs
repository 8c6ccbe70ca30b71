//! Budgets of memory, for all connections together, and read buffers to reuse.

pub mod decompression;

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use walrus_common::platform::lock::lock;

/// Least length of a read buffer while memory is scarce: many clients may wait with a small request in theirs, for a leader
/// say, and others are to be heard meanwhile.
const SCARCE_BYTES: usize = 16 << 10;
/// Read buffers that are kept for reuse.
const FREE_MAX: usize = 64;

/// The budget and the free read buffers.
pub struct MemoryBudget {
    read_bytes: usize,
    limit_bytes: usize,
    used_bytes: AtomicUsize,
    /// What somebody has beyond the limit.
    beyond_bytes: AtomicUsize,
    free: Mutex<Vec<Vec<u8>>>,
}

impl MemoryBudget {
    /// Buffers of `read_bytes` each; all memory together below `limit_bytes`, but for one [`Buffer`] at a time.
    pub fn new(read_bytes: usize, limit_bytes: usize) -> Self {
        let (used_bytes, beyond_bytes) = (AtomicUsize::new(0), AtomicUsize::new(0));
        MemoryBudget { read_bytes, limit_bytes, used_bytes, beyond_bytes, free: Mutex::new(Vec::new()) }
    }

    /// Bytes handed out now.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed) + self.beyond_bytes.load(Ordering::Relaxed)
    }

    /// Is more than half of it handed out?
    pub fn is_scarce(&self) -> bool {
        self.used_bytes() > self.limit_bytes / 2
    }

    /// Returns true if `bytes` more leave half of the budget free. Memory that is held during a wait for a client or
    /// for a partition leader must pass this test, so that the other half stays available to requests that make
    /// progress.
    pub fn has_spare(&self, bytes: usize) -> bool {
        self.used_bytes() + bytes <= self.limit_bytes / 2
    }

    /// Sets `bytes` of the budget aside, if it has that much left.
    pub fn try_reserve(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        let taken = self.used_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |used| {
            let used = used + bytes;
            (used <= self.limit_bytes).then_some(used)
        });
        taken.ok().map(|_| Reservation { buffers: Arc::clone(self), bytes, is_beyond: false })
    }

    /// Reserves `bytes` even if that exceeds the limit, for state that already exists and cannot be rejected.
    pub fn force_reserve(self: &Arc<Self>, bytes: usize) -> Reservation {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        Reservation { buffers: Arc::clone(self), bytes, is_beyond: false }
    }

    /// A buffer of at least `min_bytes`, if the budget allows it.
    pub fn try_take(self: &Arc<Self>, min_bytes: usize) -> Option<Buffer> {
        let usual = if self.is_scarce() { self.read_bytes.min(SCARCE_BYTES) } else { self.read_bytes };
        self.try_take_exact(min_bytes.max(usual))
    }

    /// Returns a buffer of exactly `length` bytes, if the budget allows it.
    pub fn try_take_exact(self: &Arc<Self>, length: usize) -> Option<Buffer> {
        let reservation = self.try_reserve(length)?;
        let reused = if length == self.read_bytes { self.lock_free().pop() } else { None };
        // Zeroed once; later uses overwrite it.
        Some(Buffer { bytes: reused.unwrap_or_else(|| vec![0; length]), reservation })
    }

    /// A buffer of `bytes`, more than none, beyond the budget; only one may have such a buffer at a time. It is for those who
    /// have to finish before they give back what they hold, and would wait for each other for ever if what is left of the
    /// budget is too little for each of them.
    pub fn try_take_beyond(self: &Arc<Self>, bytes: usize) -> Option<Buffer> {
        self.beyond_bytes.compare_exchange(0, bytes, Ordering::Relaxed, Ordering::Relaxed).ok()?;
        let reservation = Reservation { buffers: Arc::clone(self), bytes, is_beyond: true };
        Some(Buffer { bytes: vec![0; bytes], reservation })
    }

    fn lock_free(&self) -> std::sync::MutexGuard<'_, Vec<Vec<u8>>> {
        lock(&self.free)
    }
}

/// A part of the budget; given back when dropped.
pub struct Reservation {
    buffers: Arc<MemoryBudget>,
    bytes: usize,
    is_beyond: bool,
}

impl Reservation {
    /// How much it is.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let counted = if self.is_beyond { &self.buffers.beyond_bytes } else { &self.buffers.used_bytes };
        counted.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A buffer of fixed length, counted in the budget.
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
        let buffers = &self.reservation.buffers;
        if self.bytes.len() == buffers.read_bytes {
            let mut free = buffers.lock_free();
            if free.len() < FREE_MAX {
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
        let buffers = Arc::new(MemoryBudget::new(256 << 10, 1 << 20));
        let taken: Vec<Buffer> = (0..5).map(|_| buffers.try_take(1).expect("there is room")).collect();
        let lengths: Vec<usize> = taken.iter().map(|buffer| buffer.len() >> 10).collect();
        assert_eq!(lengths, [256, 256, 256, 16, 16]);
        assert_eq!(buffers.try_take(20 << 10).expect("there is room").len(), 20 << 10);
    }

    #[test]
    fn the_budget_is_never_exceeded_and_comes_back() {
        let buffers = Arc::new(MemoryBudget::new(100, 250));
        let first = buffers.try_take(1).expect("fits");
        let second = buffers.try_take(150).expect("fits exactly");
        assert_eq!((first.len(), second.len(), buffers.used_bytes()), (100, 150, 250));
        assert!(buffers.try_take(1).is_none());
        drop(second);
        assert!(buffers.try_reserve(150).is_some());
        drop(first);
        assert_eq!(buffers.used_bytes(), 0);
    }

    #[test]
    fn one_at_a_time_may_go_beyond_the_budget() {
        let buffers = Arc::new(MemoryBudget::new(100, 250));
        let within = buffers.try_take(250).expect("fits");
        let beyond = buffers.try_take_beyond(300).expect("the first one");
        assert!(buffers.try_take_beyond(1).is_none());
        assert_eq!((beyond.len(), buffers.used_bytes()), (300, 550));
        drop(within);
        assert!(buffers.try_take(250).is_some(), "the budget is there for the others");
        drop(beyond);
        assert!(buffers.try_take_beyond(1).is_some());
    }
}
