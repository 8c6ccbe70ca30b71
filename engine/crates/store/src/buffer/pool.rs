//! The node-wide, bounded pool of fixed-size chunks that buffer records until they are written.
//!
//! A partition holds chunks only while it has unwritten records, so idle partitions use no buffer memory. An exhausted
//! pool applies backpressure to producers.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::arena::{Chunk, Region};
use crate::StoreError;
use crate::waiters::Waiters;

/// Size of a chunk, and so the minimum memory of a partition with unwritten records.
///
/// It is small enough for 8,000 such partitions to share the default pool, and large enough for about ten typical
/// records. With 10,000 partitions, network throughput measured 2.8 times that of 32 KiB chunks, with which most
/// partitions waited for memory. With 10 and 1,000 partitions the ratios (0.87 to 1.17) were within the noise.
pub const CHUNK_BYTES: usize = 8 * 1024;

/// When more than this is in use, a returned chunk has left the CPU cache by the time it is reused.
const CACHED_BYTES: usize = 4 << 20;

/// With more batches than this, appends are spread over so many partitions that few batches grow large.
const MANY_BATCHES: usize = 128;

/// A bounded pool of write buffers.
#[derive(Debug)]
pub struct Pool {
    inner: Mutex<Free>,
    /// Number of chunks in use. Modified only while `inner` is locked.
    lent: AtomicUsize,
    /// Number of live batches that use this pool.
    batches: AtomicUsize,
    waiters: Waiters,
    /// A caller has checked for space and may be waiting. Cleared when the waiters are woken.
    awaited: AtomicBool,
    total: usize,
    /// An append must need fewer chunks than this.
    append_limit: usize,
}

#[derive(Debug)]
struct Free {
    // A stack, because the most recently used chunk is most likely still in the CPU cache.
    chunks: Vec<Chunk>,
    // Supplies new chunks when the stack is empty.
    region: Region,
    // The largest request, in chunks, that was rejected since the last granted one.
    largest_rejected: usize,
}

impl Pool {
    /// Creates a pool of `bytes`. Memory is mapped on first use. An append may have half of `bytes`, or
    /// `large_append_bytes` if that is more.
    pub fn new(bytes: usize, large_append_bytes: usize) -> Self {
        let total = (bytes / CHUNK_BYTES).max(4);
        Pool {
            inner: Mutex::new(Free { chunks: Vec::new(), region: Region::new(total), largest_rejected: 0 }),
            lent: AtomicUsize::new(0),
            batches: AtomicUsize::new(0),
            waiters: Waiters::default(),
            awaited: AtomicBool::new(false),
            total,
            append_limit: (total / 2).max(large_append_bytes / CHUNK_BYTES),
        }
    }

    /// Returns the maximum number of free chunks that one append waits for.
    pub fn max_request(&self) -> usize {
        self.total / 2
    }

    /// Fails with [`StoreError::TooLarge`] if an append of `bytes` exceeds the limit.
    pub fn check_size(&self, bytes: usize) -> Result<(), StoreError> {
        let limit = self.append_limit;
        if bytes.div_ceil(CHUNK_BYTES) < limit {
            return Ok(());
        }
        Err(StoreError::TooLarge { bytes, limit: limit * CHUNK_BYTES })
    }

    /// Moves `count` chunks into `into`, or returns false and moves none. A request above [`Pool::max_request`], for a
    /// large append or from a leader with a larger pool, is granted once half of the pool is free.
    pub fn take(&self, count: usize, into: &mut Vec<Chunk>) -> bool {
        if count == 0 {
            return true;
        }
        let mut free = self.inner.lock();
        let needed = count.min(self.max_request());
        if self.lent() + needed > self.total {
            free.largest_rejected = free.largest_rejected.max(needed);
            return false;
        }
        free.largest_rejected = 0;
        self.lent.fetch_add(count, Ordering::Relaxed);
        // They keep their order, so that a large batch mostly gets adjacent ones.
        let kept = free.chunks.len().saturating_sub(count);
        let fresh = count.saturating_sub(free.chunks.len());
        into.extend(free.chunks.drain(kept..));
        into.extend(std::iter::repeat_with(|| free.region.cut()).take(fresh));
        true
    }

    /// Returns chunks to the pool and wakes the waiters if enough are free.
    pub fn give_back(&self, chunks: &mut Vec<Chunk>) {
        if chunks.is_empty() {
            return;
        }
        let mut free = self.inner.lock();
        self.lent.fetch_sub(chunks.len(), Ordering::Relaxed);
        free.chunks.append(chunks);
        self.wake_if_available(free);
    }

    /// Stops counting `count` leaked chunks as in use, so that new chunks can replace them.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only io_uring needs it"))]
    pub fn write_off(&self, count: usize) {
        let free = self.inner.lock();
        self.lent.fetch_sub(count, Ordering::Relaxed);
        self.wake_if_available(free);
    }

    /// Wakes the waiters if enough chunks are free.
    fn wake_if_available(&self, free: MutexGuard<'_, Free>) {
        let available = self.has_capacity(&free);
        drop(free);
        if available {
            self.awaited.store(false, Ordering::SeqCst);
            self.waiters.wake_all();
        }
    }

    /// Returns true if the largest rejected request would fit and at least an eighth of the pool is free. Waking
    /// producers for a single chunk would only make them compete for it. Also records that the caller may wait; see
    /// [`Pool::is_awaited`].
    pub fn has_space(&self) -> bool {
        self.awaited.store(true, Ordering::SeqCst);
        self.has_capacity(&self.inner.lock())
    }

    fn has_capacity(&self, free: &Free) -> bool {
        self.lent() + free.largest_rejected.max(self.total / 8) <= self.total
    }

    /// Returns true if too few chunks are free for the waiters to be woken.
    pub fn is_nearly_empty(&self) -> bool {
        self.lent() + self.total / 8 > self.total
    }

    /// Returns true if so many chunks are in use that a copy into one is likely to miss the CPU cache.
    pub fn exceeds_cpu_cache(&self) -> bool {
        self.lent() * CHUNK_BYTES > CACHED_BYTES
    }

    /// Counts a new batch, until [`Pool::remove_batch`].
    pub fn add_batch(&self) {
        self.batches.fetch_add(1, Ordering::Relaxed);
    }

    /// Stops counting a dropped batch.
    pub fn remove_batch(&self) {
        self.batches.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns true if so many batches share the pool that few of them will grow large.
    pub fn has_many_batches(&self) -> bool {
        self.batches.load(Ordering::Relaxed) > MANY_BATCHES
    }

    fn lent(&self) -> usize {
        self.lent.load(Ordering::Relaxed)
    }

    /// Returns true if a caller may be waiting for chunks. All pending batches should then be written promptly.
    pub fn is_awaited(&self) -> bool {
        self.awaited.load(Ordering::SeqCst)
    }

    /// Returns the tasks and threads that wait for space.
    pub fn waiters(&self) -> &Waiters {
        &self.waiters
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicU32;
    use std::task::{Context, Wake, Waker};

    use super::*;

    #[derive(Default)]
    struct Count(AtomicU32);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn waiters_are_woken_once_enough_chunks_are_free() {
        let pool = Pool::new(32 * CHUNK_BYTES, 0);
        let mut lent = Vec::new();
        assert!(pool.take(32, &mut lent) && !pool.take(1, &mut Vec::new()));
        let woken = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&woken));
        let check = || pool.has_space().then_some(());
        assert!(pool.waiters().poll_until(&mut Context::from_waker(&waker), check).is_pending());
        for _ in 0..3 {
            pool.give_back(&mut vec![lent.pop().unwrap()]);
        }
        assert_eq!(woken.0.load(Ordering::Relaxed), 0, "an eighth of the pool is four chunks");
        assert!(pool.is_awaited(), "the waiter is still waiting");
        pool.write_off(1);
        assert_eq!(woken.0.load(Ordering::Relaxed), 1);
        assert!(!pool.is_awaited());
        assert!(pool.has_space());
    }
}
