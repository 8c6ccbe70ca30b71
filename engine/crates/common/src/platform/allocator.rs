//! Control of the global memory allocator.

/// Returns the allocator's free pages to the operating system. This slows down later allocations, so call it rarely.
pub fn release_free_pages() {
    #[cfg(all(target_os = "linux", target_env = "gnu", not(feature = "sim")))]
    // SAFETY: glibc allows it at any time, on any thread.
    unsafe {
        libc::malloc_trim(0);
    }
}
