//! The interface between the store and the operating system's files.
//!
//! The store reads and writes file contents through [`Disk`], so that tests can inject faults (see
//! `walrus_store::disk::faulty`). The io_uring backend bypasses it and is therefore used only with the real disk.

use std::fs::File;
use std::io::{self, IoSlice};
use std::path::Path;

/// Maximum number of slices in one vectored write (`UIO_MAXIOV`).
pub const PIECES_MAX: usize = 1024;
/// The smallest size of a page, and the largest of a sector.
pub const PAGE_BYTES: u64 = 4096;
/// Size of the page cache's largest folios on x86-64, and on arm64 with pages of 4 KiB.
pub const CHUNK_BYTES: u64 = 2 << 20;

/// Blocking file I/O. Positions and lengths are in bytes.
pub trait Disk: Send + Sync + std::fmt::Debug {
    /// Writes all of `pieces` at `position`. With `synced`, returns only once they are durable. After an error the
    /// contents of the range are undefined.
    fn write(&self, file: &File, position: u64, pieces: &mut [IoSlice<'_>], synced: bool) -> io::Result<()>;
    /// Makes the file's data durable (`fdatasync`).
    fn flush(&self, file: &File) -> io::Result<()>;
    /// Makes the file's data below `end` durable, like [`Disk::flush`], but avoids writing the data after it.
    fn flush_up_to(&self, file: &File, end: u64) -> io::Result<()>;
    /// Reserves space without changing the file's size. Unless the file system is known to free the unused part when
    /// the file is truncated, this only checks that the space is free.
    fn reserve(&self, file: &File, position: u64, length: u64) -> io::Result<()>;
    /// Starts writing a range to the device without waiting for it. Does nothing if the system does not support it.
    fn start_writeback(&self, file: &File, position: u64, length: u64) -> io::Result<()>;
    /// Waits for the writeback of a range. This does not make it durable, but it may return an error that the next
    /// [`Disk::flush`] then no longer reports.
    fn wait_for_writeback(&self, file: &File, position: u64, length: u64) -> io::Result<()>;
    /// Fills `buffer` from `position`; fails with `UnexpectedEof` at the file's end.
    fn read(&self, file: &File, position: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Fills `buffer` from the device, past the page cache, where a bad sector fails its whole folio. `position` is a
    /// multiple of [`PAGE_BYTES`], and `buffer` is at most that long. Returns false if that fails or is not supported.
    fn read_from_device(&self, _file: &File, _position: u64, _buffer: &mut [u8]) -> bool {
        false
    }
    /// Hints that a range will be read soon. Does not wait. The range is loaded in single pages.
    fn read_ahead(&self, _file: &File, _position: u64, _length: u64) {}
    /// Loads the [`CHUNK_BYTES`] at `position`, which is a multiple of that, and makes the kernel read ahead from there
    /// in folios as large as the file system supports. Waits for the device. Returns false if the system cannot do this,
    /// or if the read fails.
    fn load_chunk(&self, _file: &File, _position: u64) -> bool {
        false
    }
    /// Reads `length` bytes from `position`; fails with `UnexpectedEof` at the file's end.
    fn read_new(&self, file: &File, position: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.read(file, position, &mut bytes)?;
        Ok(bytes)
    }
    /// Like [`Disk::read_new`], but never waits for the device. Returns `None` unless the page cache has the whole
    /// range.
    fn read_cached(&self, _file: &File, _position: u64, _length: usize) -> Option<Vec<u8>> {
        None
    }
    /// Returns true if the page cache is known to have the whole range. Does not wait, and reads nothing.
    fn is_cached(&self, _file: &File, _position: u64, _length: usize) -> bool {
        false
    }
    /// Hints that the page cache should drop the clean pages that lie wholly within a range.
    fn evict(&self, _file: &File, _position: u64, _length: u64) {}
    /// Evicts a file that has lost its name. Returns true if it can now be overwritten in place without a reader
    /// noticing: no process has another descriptor of it, and no socket refers to one of its cached pages.
    fn prepare_overwrite(&self, _file: &File) -> bool {
        false
    }
    /// Returns the machine's boot id. If it has changed, data that was not fsynced may be lost.
    fn boot_id(&self) -> String {
        sys::boot_id()
    }
    /// Returns an id that changes when the file system of `dir` is remounted, and possibly at other times. Returns
    /// `None` if a remount cannot be detected, so that the caller must assume one.
    fn mount_id(&self, _dir: &Path) -> Option<u64> {
        None
    }
    /// Returns true for the real disk, whose files may also be accessed through io_uring and `sendfile`.
    fn is_real(&self) -> bool {
        false
    }
}

/// Returns the disk's memory address, which identifies it in the simulation.
#[cfg(feature = "sim")]
pub fn address(disk: &std::sync::Arc<dyn Disk>) -> usize {
    std::sync::Arc::as_ptr(disk).cast::<()>() as usize
}

/// The [`Disk`] that uses the operating system directly.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn write(&self, file: &File, mut position: u64, mut pieces: &mut [IoSlice<'_>], synced: bool) -> io::Result<()> {
        while !pieces.is_empty() {
            match sys::write_vectored(file, position, pieces, synced) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    position += written as u64;
                    IoSlice::advance_slices(&mut pieces, written);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn flush(&self, file: &File) -> io::Result<()> {
        file.sync_data()
    }

    fn flush_up_to(&self, file: &File, end: u64) -> io::Result<()> {
        sys::flush_up_to(file, end)
    }

    fn reserve(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        sys::reserve(file, position, length)
    }

    fn start_writeback(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        sys::write_back(file, position, length, false)
    }

    fn wait_for_writeback(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        sys::write_back(file, position, length, true)
    }

    fn read(&self, file: &File, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(file, buffer, position)
    }

    #[cfg(target_os = "linux")]
    fn read_from_device(&self, file: &File, position: u64, buffer: &mut [u8]) -> bool {
        use std::os::fd::AsRawFd;
        use std::os::unix::fs::{FileExt, OpenOptionsExt};
        #[repr(align(4096))]
        struct Page([u8; PAGE_BYTES as usize]);
        let mut page = Page([0; _]);
        // Setting the flag on `file` would change it for all of its readers.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let direct = File::options().read(true).custom_flags(libc::O_DIRECT).open(path);
        let read = direct.and_then(|direct| direct.read_at(&mut page.0, position));
        buffer.copy_from_slice(&page.0[..buffer.len()]);
        read.is_ok_and(|bytes| bytes >= buffer.len())
    }

    fn read_ahead(&self, file: &File, position: u64, length: u64) {
        sys::read_ahead(file, position, length);
    }

    #[cfg(target_os = "linux")]
    fn load_chunk(&self, file: &File, position: u64) -> bool {
        sys::load_chunk(file, position)
    }

    fn read_new(&self, file: &File, position: u64, length: usize) -> io::Result<Vec<u8>> {
        sys::read_new(file, position, length)
    }

    #[cfg(target_os = "linux")]
    fn read_cached(&self, file: &File, position: u64, length: usize) -> Option<Vec<u8>> {
        use rustix::io::{ReadWriteFlags, preadv2};
        let mut bytes = vec![0; length];
        // A file system that does not support the flag fails the call.
        let read = preadv2(file, &mut [io::IoSliceMut::new(&mut bytes)], position, ReadWriteFlags::NOWAIT);
        (read == Ok(length)).then_some(bytes)
    }

    #[cfg(target_os = "linux")]
    fn is_cached(&self, file: &File, position: u64, length: usize) -> bool {
        sys::is_cached_by_cachestat(file, position, length) || sys::is_cached_by_mincore(file, position, length)
    }

    #[cfg(target_os = "linux")]
    fn evict(&self, file: &File, position: u64, length: u64) {
        use rustix::fs::{Advice, fadvise};
        // No length would mean the rest of the file. It is only a hint, so errors are ignored.
        if let Some(length) = std::num::NonZeroU64::new(length) {
            let _ = fadvise(file, position, Some(length), Advice::DontNeed);
        }
    }

    #[cfg(target_os = "linux")]
    fn prepare_overwrite(&self, file: &File) -> bool {
        let Ok(length) = file.metadata().map(|file| file.len()) else { return false };
        // Check the descriptors first. One that was closed in between could have sent more pages to a socket.
        if !sys::overwrites_in_place(file) || !sys::is_only_descriptor(file) {
            return false;
        }
        // The kernel does not evict a page while a socket refers to it.
        self.evict(file, 0, i64::MAX as u64);
        sys::cached_pages(file, 0, length as usize).is_some_and(|mut pages| !pages.any(|is_cached| is_cached))
    }

    #[cfg(target_os = "linux")]
    fn mount_id(&self, dir: &Path) -> Option<u64> {
        super::mount::id(dir)
    }

    fn is_real(&self) -> bool {
        true
    }
}

/// Returns the number of voluntary context switches of this thread, or 0 if the system does not report it.
pub fn times_slept() -> i64 {
    sys::times_slept()
}

/// System calls that the standard library does not expose.
mod sys {
    use std::fs::File;
    use std::io::{self, IoSlice};

    use rustix::buffer::spare_capacity;
    use rustix::io::Errno;

    #[cfg(target_os = "linux")]
    const EXT4: u32 = 0xef53;
    #[cfg(target_os = "linux")]
    const XFS: u32 = 0x5846_5342;

    /// Returns the kernel's boot id. If there is none, returns a random id, so that every restart counts as a reboot
    /// and errs on the side of reporting a possible loss.
    pub(super) fn boot_id() -> String {
        match std::fs::read_to_string("/proc/sys/kernel/random/boot_id") {
            Ok(id) => id.trim().to_owned(),
            Err(_) => crate::platform::random::random_u128().map_or_else(|_| String::new(), |id| format!("{id:032x}")),
        }
    }

    #[cfg(target_os = "linux")]
    fn page_bytes() -> usize {
        // SAFETY: `sysconf` takes no pointers.
        unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
    }

    /// Asks `cachestat`, which is cheap, but needs Linux 6.5 and may see no pages through overlayfs.
    #[cfg(target_os = "linux")]
    pub(super) fn is_cached_by_cachestat(file: &File, position: u64, length: usize) -> bool {
        use std::os::fd::AsRawFd;
        const SYS_CACHESTAT: libc::c_long = 451;
        let pages = (position as usize % page_bytes() + length).div_ceil(page_bytes());
        // `struct cachestat_range`, and `struct cachestat`, whose first field counts the cached pages.
        let (range, mut counts) = ([position, length as u64], [0_u64; 5]);
        // SAFETY: both arrays have the layout of their structures, and live through the call.
        let result = unsafe { libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0) };
        result == 0 && counts[0] == pages as u64
    }

    #[cfg(target_os = "linux")]
    pub(super) fn is_cached_by_mincore(file: &File, position: u64, length: usize) -> bool {
        cached_pages(file, position, length).is_some_and(|mut pages| pages.all(|is_cached| is_cached))
    }

    /// Returns whether each page of a range is cached. Asks `mincore` about a temporary mapping, which works everywhere.
    #[cfg(target_os = "linux")]
    pub(super) fn cached_pages(file: &File, position: u64, length: usize) -> Option<impl Iterator<Item = bool>> {
        use std::os::fd::AsRawFd;
        let page_bytes = page_bytes();
        let before = position as usize % page_bytes;
        let (start, length) = ((position - before as u64) as libc::off_t, before + length);
        let mut pages = vec![0_u8; length.div_ceil(page_bytes)];
        // SAFETY: the mapping is new, is never accessed, and is removed before the block ends. `pages` has one byte for
        // each of its pages.
        let is_known = unsafe {
            let map =
                libc::mmap(std::ptr::null_mut(), length, libc::PROT_NONE, libc::MAP_SHARED, file.as_raw_fd(), start);
            if map == libc::MAP_FAILED {
                return None;
            }
            let result = libc::mincore(map, length, pages.as_mut_ptr());
            libc::munmap(map, length);
            result == 0
        };
        is_known.then(|| pages.into_iter().map(|page| page & 1 == 1))
    }

    /// Returns true if no process has opened or mapped the file apart from this descriptor. The kernel grants a write
    /// lease only then (`fcntl(2)`).
    #[cfg(target_os = "linux")]
    pub(super) fn is_only_descriptor(file: &File) -> bool {
        use std::os::fd::AsRawFd;
        const F_SETSIG: libc::c_int = 10;
        // SAFETY: these commands take an integer, and the descriptor is open.
        let set = |command, value: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, value) } == 0;
        // If another process opens the file during the lease, this one gets a signal. The default, `SIGIO`, would kill
        // it, whereas `SIGURG` is ignored.
        set(F_SETSIG, libc::SIGURG) && set(libc::F_SETLEASE, libc::F_WRLCK) && set(libc::F_SETLEASE, libc::F_UNLCK)
    }

    /// Returns true if writing over a file's blocks allocates no new ones.
    #[cfg(target_os = "linux")]
    pub(super) fn overwrites_in_place(file: &File) -> bool {
        rustix::fs::fstatfs(file).is_ok_and(|stats| matches!(stats.f_type as u32, EXT4 | XFS))
    }

    /// Reads into a new buffer without zeroing it first.
    pub(super) fn read_new(file: &File, position: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes: Vec<u8> = Vec::with_capacity(length);
        while bytes.len() < length {
            let at = position + bytes.len() as u64;
            match rustix::io::pread(file, spare_capacity(&mut bytes), at) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        // The capacity may exceed `length`.
        bytes.truncate(length);
        Ok(bytes)
    }

    #[cfg(target_os = "linux")]
    pub(super) fn write_vectored(
        file: &File,
        position: u64,
        pieces: &[IoSlice<'_>],
        synced: bool,
    ) -> io::Result<usize> {
        use rustix::io::{ReadWriteFlags, pwritev2};
        let flags = if synced { ReadWriteFlags::DSYNC } else { ReadWriteFlags::empty() };
        Ok(pwritev2(file, &pieces[..pieces.len().min(super::PIECES_MAX)], position, flags)?)
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn write_vectored(
        file: &File,
        position: u64,
        pieces: &[IoSlice<'_>],
        synced: bool,
    ) -> io::Result<usize> {
        let done = rustix::io::pwritev(file, &pieces[..pieces.len().min(super::PIECES_MAX)], position)?;
        if synced {
            file.sync_data()?;
        }
        Ok(done)
    }

    #[cfg(target_os = "linux")]
    pub(super) fn read_ahead(file: &File, position: u64, length: u64) {
        use rustix::fs::{Advice, fadvise};
        // No length would mean the rest of the file. It is only a hint, so errors are ignored.
        if let Some(length) = std::num::NonZeroU64::new(length) {
            let _ = fadvise(file, position, Some(length), Advice::WillNeed);
        }
    }

    /// Causes a page fault in a temporary mapping that asks for huge pages. Needs Linux 5.14 with transparent huge
    /// pages. Only the first page is mapped, because the fault loads the whole chunk.
    #[cfg(target_os = "linux")]
    pub(super) fn load_chunk(file: &File, position: u64) -> bool {
        use std::os::fd::AsRawFd;
        const MADV_POPULATE_READ: libc::c_int = 22;
        let (start, length) = (position as libc::off_t, page_bytes());
        // SAFETY: the mapping is new, is never accessed, and is removed before the block ends. A read error fails the
        // call instead of raising `SIGBUS`.
        unsafe {
            let map =
                libc::mmap(std::ptr::null_mut(), length, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), start);
            if map == libc::MAP_FAILED {
                return false;
            }
            let is_loaded = [libc::MADV_HUGEPAGE, MADV_POPULATE_READ]
                .into_iter()
                .all(|advice| libc::madvise(map, length, advice) == 0);
            libc::munmap(map, length);
            is_loaded
        }
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn read_ahead(_file: &File, _position: u64, _length: u64) {}

    #[cfg(target_os = "linux")]
    pub(super) fn times_slept() -> i64 {
        // SAFETY: an all-zero `rusage` is a valid value of that plain C struct.
        let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
        // SAFETY: fills in `usage`, which lives through the call.
        unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) };
        usage.ru_nvcsw
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn times_slept() -> i64 {
        0
    }

    /// Returns the bytes available to this process on the file's file system, or `None` if unknown.
    #[cfg(target_os = "linux")]
    fn free_bytes(file: &File) -> Option<u64> {
        let stats = rustix::fs::fstatvfs(file).ok()?;
        (stats.f_blocks > 0).then(|| stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    /// Returns true if truncating a file frees the space that was preallocated past its end. Btrfs keeps an entire
    /// extent for as long as one of its blocks is in use, and overlayfs and network file systems may be backed by it.
    #[cfg(target_os = "linux")]
    fn frees_preallocation(file: &File) -> bool {
        const F2FS: u32 = 0xf2f5_2010;
        const TMPFS: u32 = 0x0102_1994;
        rustix::fs::fstatfs(file).is_ok_and(|stats| matches!(stats.f_type as u32, EXT4 | XFS | F2FS | TMPFS))
    }

    #[cfg(target_os = "linux")]
    pub(super) fn reserve(file: &File, position: u64, length: u64) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        // Check first, because a failing `fallocate` on ext4 takes all remaining space and keeps it.
        if free_bytes(file).is_some_and(|free_bytes| free_bytes < length) {
            return Err(Errno::NOSPC.into());
        }
        if !frees_preallocation(file) {
            return Ok(());
        }
        match fallocate(file, FallocateFlags::KEEP_SIZE, position, length) {
            // Without `fallocate`, as on old tmpfs, a full disk is detected by the write instead.
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn reserve(_file: &File, _position: u64, _length: u64) -> io::Result<()> {
        Ok(())
    }

    /// Starts the writeback of a range, or waits for it.
    #[cfg(target_os = "linux")]
    pub(super) fn write_back(file: &File, position: u64, length: u64, wait: bool) -> io::Result<()> {
        use std::os::fd::AsRawFd;
        let flags = if wait { libc::SYNC_FILE_RANGE_WAIT_BEFORE } else { libc::SYNC_FILE_RANGE_WRITE };
        let (position, length) = (position as libc::off64_t, length as libc::off64_t);
        // SAFETY: a plain system call on an open descriptor.
        if unsafe { libc::sync_file_range(file.as_raw_fd(), position, length, flags) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        // Some sandboxes lack or forbid the call. The next fsync then does the writing.
        let is_unsupported = matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EOPNOTSUPP | libc::EPERM));
        if is_unsupported { Ok(()) } else { Err(error) }
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn write_back(_file: &File, _position: u64, _length: u64, _wait: bool) -> io::Result<()> {
        Ok(())
    }

    /// Linux implements `msync` of a shared mapping as an `fdatasync` of that range, including the file's size and the
    /// device's cache. The file must be open for writing, or the call does nothing.
    #[cfg(target_os = "linux")]
    pub(super) fn flush_up_to(file: &File, end: u64) -> io::Result<()> {
        use std::os::fd::AsRawFd;
        let is_writable = rustix::fs::fcntl_getfl(file)?.contains(rustix::fs::OFlags::RDWR);
        let Some(length) = usize::try_from(end).ok().filter(|_| is_writable) else { return file.sync_data() };
        // SAFETY: creates a new mapping, which is never accessed.
        let mapping =
            unsafe { libc::mmap(std::ptr::null_mut(), length, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        if mapping == libc::MAP_FAILED {
            // Not every file system supports shared mappings.
            return file.sync_data();
        }
        // SAFETY: the range is exactly the mapping above.
        let is_synced = unsafe { libc::msync(mapping, length, libc::MS_SYNC) } == 0;
        let result = if is_synced { Ok(()) } else { Err(io::Error::last_os_error()) };
        // SAFETY: nothing refers to the mapping.
        unsafe { libc::munmap(mapping, length) };
        result
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn flush_up_to(file: &File, _end: u64) -> io::Result<()> {
        file.sync_data()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_range_is_cached_only_if_all_of_its_pages_are() {
        let file = tempfile::tempfile().expect("a file");
        RealDisk.write(&file, 0, &mut [IoSlice::new(&vec![7; 100_000])], false).expect("writes");
        assert!(RealDisk.is_cached(&file, 5000, 95_000) && sys::is_cached_by_mincore(&file, 5000, 95_000));
        assert!(!RealDisk.is_cached(&file, 5000, 8 << 20));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_read_from_the_device_returns_what_was_written_up_to_the_end_of_the_file() {
        let file = tempfile::tempfile().expect("a file");
        let written: Vec<u8> = (0..5000_u32).map(|at| (at % 251) as u8).collect();
        RealDisk.write(&file, 0, &mut [IoSlice::new(&written)], false).expect("writes");
        let mut read = vec![0; written.len()];
        let (first, last) = read.split_at_mut(PAGE_BYTES as usize);
        if !RealDisk.read_from_device(&file, 0, first) {
            return println!("SKIPPED: the temporary directory does not support O_DIRECT");
        }
        assert!(RealDisk.read_from_device(&file, PAGE_BYTES, last));
        assert_eq!(read, written);
        assert!(!RealDisk.read_from_device(&file, PAGE_BYTES, &mut [0; 905]));
    }

    #[test]
    fn a_rejected_reservation_allocates_nothing() {
        let file = tempfile::tempfile().expect("a file");
        let error = RealDisk.reserve(&file, 0, 1 << 60).expect_err("no disk is that large");
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(file.metadata().expect("is open").blocks(), 0);
    }
}
