//! The process's pool of large buffers, for uploads, for what is read from the bucket, and for the replies copied out of that.
//!
//! These buffers are filled on many threads. `malloc` keeps freed memory for each thread separately, which doubled the
//! memory of a node that served evicted records. Returning each buffer to the kernel instead doubled its CPU time.

use std::collections::VecDeque;

use bytes::Bytes;
use memmap2::MmapMut;
use parking_lot::Mutex;

/// Smaller buffers are left to `malloc`.
const POOLED_BYTES_MIN: usize = 128 << 10;
/// Maximum total size of the free buffers.
const FREE_BYTES_MAX: usize = 12 << 20;

static POOL: Pool = Pool::new();

/// Returns a buffer of `length` bytes. Its contents are left over from earlier uses, so all of them must be overwritten.
pub fn take(length: usize) -> Buffer {
    POOL.take(length)
}

/// Returns to the kernel the buffers that have been free since the previous call. Call it periodically.
pub fn release_idle() {
    POOL.release_idle();
}

/// The free buffers, from the least recently used on. Each has a flag that says whether it has been seen idle.
struct Pool(Mutex<VecDeque<(MmapMut, bool)>>);

impl Pool {
    const fn new() -> Self {
        Pool(Mutex::new(VecDeque::new()))
    }

    fn take(&'static self, length: usize) -> Buffer {
        // Sizes are rounded up by at most an eighth, so that similar requests share buffers.
        let size = length.next_multiple_of((length.next_power_of_two() / 16).max(1));
        let reused = || {
            let mut free = self.0.lock();
            free.iter().rposition(|(map, _)| map.len() == size).and_then(|at| free.remove(at)).map(|(map, _)| map)
        };
        let map = (length >= POOLED_BYTES_MIN).then(|| reused().or_else(|| MmapMut::map_anon(size).ok())).flatten();
        Buffer { memory: map.map_or_else(|| Memory::Heap(vec![0; length]), Memory::Mapped), length, pool: self }
    }

    fn put(&self, map: MmapMut) {
        let mut free = self.0.lock();
        free.push_back((map, false));
        while free.iter().map(|(map, _)| map.len()).sum::<usize>() > FREE_BYTES_MAX {
            free.pop_front();
        }
    }

    fn release_idle(&self) {
        self.0.lock().retain_mut(|(_, was_idle)| !std::mem::replace(was_idle, true));
    }
}

/// A buffer that returns to the pool when it is dropped.
pub struct Buffer {
    memory: Memory,
    length: usize,
    pool: &'static Pool,
}

enum Memory {
    Heap(Vec<u8>),
    Mapped(MmapMut),
}

impl Buffer {
    /// Shares the buffer. It returns to the pool with the last reference.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        match &self.memory {
            Memory::Heap(bytes) => bytes,
            Memory::Mapped(map) => &map[..self.length],
        }
    }
}

impl AsMut<[u8]> for Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        match &mut self.memory {
            Memory::Heap(bytes) => bytes,
            Memory::Mapped(map) => &mut map[..self.length],
        }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Memory::Mapped(map) = std::mem::replace(&mut self.memory, Memory::Heap(Vec::new())) {
            self.pool.put(map);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn free_sizes(pool: &Pool) -> Vec<usize> {
        pool.0.lock().iter().map(|(map, _)| map.len()).collect()
    }

    #[test]
    fn a_buffer_is_reused_only_after_its_last_reference_is_gone() {
        static POOL: Pool = Pool::new();
        let mut buffer = POOL.take(MIB - 100);
        buffer.as_mut().fill(7);
        let part = buffer.freeze().slice(5..10);
        assert_eq!((POOL.take(MIB).as_ref()[0], &part[..]), (0, &[7; 5][..]));
        drop(part);
        let reused = POOL.take(MIB - 200);
        assert_eq!((reused.as_ref()[0], reused.as_ref().len()), (7, MIB - 200));
    }

    #[test]
    fn free_buffers_are_bounded_and_released_once_they_are_idle() {
        static POOL: Pool = Pool::new();
        drop([0, 100, 4 * MIB, 5 * MIB, 6 * MIB, MIB / 2 + 1, MIB / 4].map(|length| POOL.take(length)));
        assert_eq!(free_sizes(&POOL), [5 * MIB, 6 * MIB, MIB / 16 * 9, MIB / 4]);
        POOL.release_idle();
        drop(POOL.take(5 * MIB));
        POOL.release_idle();
        assert_eq!(free_sizes(&POOL), [5 * MIB]);
    }
}
