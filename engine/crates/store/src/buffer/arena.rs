//! The memory behind the buffer pool: large anonymous mappings that are cut into chunks.
//!
//! The kernel can back a large mapping with huge pages. That shortens the page-table walks when appends are spread over
//! thousands of partitions, especially in a virtual machine, and first use costs one page fault per 2 MiB instead of
//! one per 4 KiB.

use std::alloc::{Layout, handle_alloc_error};
use std::ops::{Deref, DerefMut};
use std::ptr::{self, NonNull};
use std::sync::Arc;

use super::pool::CHUNK_BYTES;

/// A buffer of [`CHUNK_BYTES`] bytes, initially zeroed.
#[derive(Debug)]
pub struct Chunk {
    start: NonNull<u8>,
    /// Keeps the bytes mapped.
    mapping: Arc<Mapping>,
}

// SAFETY: a chunk has exclusive access to its bytes (see `Region::cut`), like a `Box<[u8]>`, and shared references only
// read them.
unsafe impl Send for Chunk {}
// SAFETY: as above.
unsafe impl Sync for Chunk {}

impl Deref for Chunk {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: `start` points to `CHUNK_BYTES` bytes of the mapping that only this chunk owns. They are initialized,
        // because anonymous mappings are zeroed.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), CHUNK_BYTES) }
    }
}

impl DerefMut for Chunk {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`; `&mut self` excludes every other reference.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), CHUNK_BYTES) }
    }
}

/// Returns the first `bytes` of `chunks`, in as few slices as their addresses allow.
pub fn joined(chunks: &[Chunk], mut bytes: usize) -> impl Iterator<Item = &[u8]> {
    let is_adjacent = |first: &Chunk, second: &Chunk| {
        Arc::ptr_eq(&first.mapping, &second.mapping)
            && first.start.addr().get() + CHUNK_BYTES == second.start.addr().get()
    };
    chunks[..bytes.div_ceil(CHUNK_BYTES).min(chunks.len())].chunk_by(is_adjacent).map(move |run| {
        let length = bytes.min(run.len() * CHUNK_BYTES);
        bytes -= length;
        // SAFETY: the chunks of the run are consecutive in one mapping, and all of them are borrowed.
        unsafe { std::slice::from_raw_parts(run[0].start.as_ptr(), length) }
    })
}

/// Allocates new chunks.
#[derive(Debug)]
pub struct Region {
    /// Number of chunks per mapping.
    chunks: usize,
    mapping: Option<Arc<Mapping>>,
    /// Number of chunks already cut from `mapping`.
    cut: usize,
}

impl Region {
    /// Creates a region of `chunks` chunks. Maps no memory yet.
    pub fn new(chunks: usize) -> Self {
        Region { chunks, mapping: None, cut: 0 }
    }

    /// Returns a new chunk. If the current mapping is used up, creates another one of the same size.
    pub fn cut(&mut self) -> Chunk {
        if self.cut == self.chunks {
            self.mapping = None;
            self.cut = 0;
        }
        let mapping = self.mapping.get_or_insert_with(|| Arc::new(Mapping::new(self.chunks * CHUNK_BYTES)));
        // SAFETY: `cut < chunks`, so the chunk is within the mapping. It overlaps no other chunk, because `cut` only
        // increases for a given mapping.
        let start = unsafe { mapping.start.add(self.cut * CHUNK_BYTES) };
        self.cut += 1;
        Chunk { start, mapping: Arc::clone(mapping) }
    }
}

/// An anonymous memory mapping. It is unmapped when its last chunk is dropped.
#[derive(Debug)]
struct Mapping {
    start: NonNull<u8>,
    bytes: usize,
}

// SAFETY: a mapping only owns the memory. All access goes through a chunk.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    fn new(bytes: usize) -> Self {
        const FLAGS: libc::c_int = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: creates a new mapping and affects no existing memory.
        let start = unsafe { libc::mmap(ptr::null_mut(), bytes, libc::PROT_READ | libc::PROT_WRITE, FLAGS, -1, 0) };
        let Some(start) = NonNull::new(start.cast::<u8>()).filter(|_| start != libc::MAP_FAILED) else {
            // Handle this like any other allocation failure.
            handle_alloc_error(Layout::array::<u8>(bytes).unwrap_or(Layout::new::<u8>()));
        };
        // Only a hint: the pool also works without huge pages.
        #[cfg(target_os = "linux")]
        // SAFETY: the range was mapped just now.
        unsafe {
            libc::madvise(start.as_ptr().cast(), bytes, libc::MADV_HUGEPAGE);
        }
        Mapping { start, bytes }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range is the one that was mapped, and no chunk is left.
        unsafe { libc::munmap(self.start.as_ptr().cast(), self.bytes) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_adjacent_chunks_are_joined() {
        let mut region = Region::new(4);
        let mut chunks: Vec<Chunk> = (0..6).map(|_| region.cut()).collect();
        chunks.remove(1);
        let lengths = |bytes| joined(&chunks, bytes).map(<[u8]>::len).collect::<Vec<_>>();
        assert_eq!(lengths(4 * CHUNK_BYTES + 1), [CHUNK_BYTES, 2 * CHUNK_BYTES, CHUNK_BYTES + 1]);
        assert_eq!([lengths(0), lengths(5)], [vec![], vec![5]]);
    }

    #[test]
    fn chunks_do_not_overlap_and_outlive_their_region() {
        let mut region = Region::new(3);
        let mut chunks: Vec<Chunk> = (0..8).map(|_| region.cut()).collect();
        drop(region);
        assert!(chunks.iter().all(|chunk| chunk.len() == CHUNK_BYTES && chunk.iter().all(|&byte| byte == 0)));
        for (at, chunk) in chunks.iter_mut().enumerate() {
            chunk.fill(at as u8 + 1);
        }
        for (at, chunk) in chunks.iter().enumerate() {
            assert!(chunk.iter().all(|&byte| byte == at as u8 + 1), "chunk {at} overlaps another chunk");
        }
    }
}
