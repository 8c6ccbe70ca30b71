//! File I/O with the system calls that only Linux has.

use std::fs::File;
use std::io::{self, IoSlice};
use std::path::Path;

use rustix::buffer::spare_capacity;
use rustix::io::Errno;

use super::mount_id;
use crate::platform::disk::{Disk, PAGE_BYTES};
use crate::platform::page_cache::page_bytes;
use crate::platform::portable::{PortableDisk, write_all, write_some};

/// The [`Disk`] that uses the operating system directly.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn write(&self, file: &File, position: u64, pieces: &mut [IoSlice<'_>], synced: bool) -> io::Result<()> {
        use rustix::io::{ReadWriteFlags, pwritev2};
        let flags = if synced { ReadWriteFlags::DSYNC } else { ReadWriteFlags::empty() };
        write_all(position, pieces, |position, pieces| match pwritev2(file, pieces, position, flags) {
            // Emulators such as QEMU 7 lack the call. They run the images that were built for another processor.
            Err(Errno::NOSYS | Errno::OPNOTSUPP) => write_some(file, position, pieces, synced),
            written => Ok(written?),
        })
    }

    fn bypass_cache(&self, file: &File) -> bool {
        use rustix::fs::{OFlags, fcntl_setfl, fstatfs};
        // No sector is larger than a block. Btrfs would buffer the writes anyway, and others may need more alignment.
        let is_known =
            |stats: rustix::fs::StatFs| matches!(stats.f_type as u32, EXT4 | XFS) && stats.f_bsize as u64 <= PAGE_BYTES;
        fstatfs(file).is_ok_and(is_known) && fcntl_setfl(file, OFlags::DIRECT).is_ok()
    }

    fn flush(&self, file: &File) -> io::Result<()> {
        file.sync_data()
    }

    fn flush_up_to(&self, file: &File, end: u64) -> io::Result<()> {
        flush_up_to(file, end)
    }

    fn reserve(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        reserve(file, position, length)
    }

    fn start_writeback(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        write_back(file, position, length, false)
    }

    fn wait_for_writeback(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        write_back(file, position, length, true)
    }

    fn read(&self, file: &File, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(file, buffer, position)
    }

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

    fn read_uncached(&self, file: &File, position: u64, length: usize, buffer: &mut Vec<u8>) -> io::Result<()> {
        use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
        // Only the file's owner may set this flag, and reads work without it.
        let _ = fcntl_setfl(file, OFlags::NOATIME);
        let flags = fcntl_getfl(file)?;
        if fcntl_setfl(file, flags | OFlags::DIRECT).is_ok() {
            match read_direct(file, position, length, buffer) {
                // The file system needs a larger alignment.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => fcntl_setfl(file, flags)?,
                read => return read,
            }
        }

        let was_cached = self.is_cached(file, position, length);
        buffer.append(&mut read_new(file, position, length)?);
        if !was_cached {
            self.evict(file, position, length as u64);
        }
        Ok(())
    }

    fn read_ahead(&self, file: &File, position: u64, length: u64) {
        read_ahead(file, position, length);
    }

    fn load_chunk(&self, file: &File, position: u64) -> bool {
        load_chunk(file, position)
    }

    fn read_new(&self, file: &File, position: u64, length: usize) -> io::Result<Vec<u8>> {
        read_new(file, position, length)
    }

    fn read_cached(&self, file: &File, position: u64, length: usize) -> Option<Vec<u8>> {
        use rustix::io::{ReadWriteFlags, preadv2};
        let mut bytes = vec![0; length];
        // A file system that does not support the flag fails the call.
        let read = preadv2(file, &mut [io::IoSliceMut::new(&mut bytes)], position, ReadWriteFlags::NOWAIT);
        (read == Ok(length)).then_some(bytes)
    }

    fn is_cached(&self, file: &File, position: u64, length: usize) -> bool {
        is_cached_by_cachestat(file, position, length) || is_cached_by_mincore(file, position, length)
    }

    fn evict(&self, file: &File, position: u64, length: u64) {
        use rustix::fs::{Advice, fadvise};
        // No length would mean the rest of the file. It is only a hint, so errors are ignored.
        if let Some(length) = std::num::NonZeroU64::new(length) {
            let _ = fadvise(file, position, Some(length), Advice::DontNeed);
        }
    }

    fn prepare_overwrite(&self, file: &File) -> bool {
        let Ok(length) = file.metadata().map(|file| file.len()) else { return false };
        // Check the descriptors first. One that was closed in between could have sent more pages to a socket.
        if !overwrites_in_place(file) || !is_only_descriptor(file) {
            return false;
        }
        // The kernel does not evict a page while a socket refers to it.
        self.evict(file, 0, i64::MAX as u64);
        cached_pages(file, 0, length as usize).is_some_and(|mut pages| !pages.any(|is_cached| is_cached))
    }

    fn mount_id(&self, dir: &Path) -> Option<u64> {
        mount_id(dir)
    }

    fn is_real(&self) -> bool {
        true
    }
}

const EXT4: u32 = 0xef53;
const XFS: u32 = 0x5846_5342;

/// Appends a range to `buffer`, through a descriptor with `O_DIRECT`, which reads only whole, aligned pages.
fn read_direct(file: &File, position: u64, length: usize, buffer: &mut Vec<u8>) -> io::Result<()> {
    use std::os::unix::fs::FileExt;
    const PAGE: usize = PAGE_BYTES as usize;
    let before = position as usize % PAGE;
    let wanted = before + length;
    let mut memory = vec![0_u8; wanted.next_multiple_of(PAGE) + PAGE];
    let aligned = memory.as_ptr().align_offset(PAGE);
    let pages = &mut memory[aligned..][..wanted.next_multiple_of(PAGE)];

    let mut filled = 0;
    while filled < wanted {
        match file.read_at(&mut pages[filled..], position - before as u64 + filled as u64) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(bytes) => filled += bytes,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    buffer.extend_from_slice(&pages[before..wanted]);
    Ok(())
}

/// Asks `cachestat`, which is cheap, but needs Linux 6.5 and may see no pages through overlayfs.
fn is_cached_by_cachestat(file: &File, position: u64, length: usize) -> bool {
    use std::os::fd::AsRawFd;
    const SYS_CACHESTAT: libc::c_long = 451;
    let pages = (position as usize % page_bytes() + length).div_ceil(page_bytes());
    // `struct cachestat_range`.
    let range = [position, length as u64];
    // `struct cachestat`, whose first field counts the cached pages.
    let mut counts = [0_u64; 5];
    // SAFETY: both arrays have the layout of their structures, and live through the call.
    let result = unsafe { libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0) };
    result == 0 && counts[0] == pages as u64
}

fn is_cached_by_mincore(file: &File, position: u64, length: usize) -> bool {
    cached_pages(file, position, length).is_some_and(|mut pages| pages.all(|is_cached| is_cached))
}

/// Returns whether each page of a range is cached. Asks `mincore` about a temporary mapping, which works everywhere.
fn cached_pages(file: &File, position: u64, length: usize) -> Option<impl Iterator<Item = bool>> {
    use std::os::fd::AsRawFd;
    let page_bytes = page_bytes();
    let before = position as usize % page_bytes;
    let start = (position - before as u64) as libc::off_t;
    let length = before + length;
    let mut pages = vec![0_u8; length.div_ceil(page_bytes)];
    // SAFETY: the mapping is new, is never accessed, and is removed before the block ends. `pages` has one byte for
    // each of its pages.
    let is_known = unsafe {
        let map = libc::mmap(std::ptr::null_mut(), length, libc::PROT_NONE, libc::MAP_SHARED, file.as_raw_fd(), start);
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
fn is_only_descriptor(file: &File) -> bool {
    use std::os::fd::AsRawFd;
    const F_SETSIG: libc::c_int = 10;
    // SAFETY: these commands take an integer, and the descriptor is open.
    let set = |command, value: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, value) } == 0;
    // If another process opens the file during the lease, this one gets a signal. The default, `SIGIO`, would kill
    // it, whereas `SIGURG` is ignored.
    set(F_SETSIG, libc::SIGURG) && set(libc::F_SETLEASE, libc::F_WRLCK) && set(libc::F_SETLEASE, libc::F_UNLCK)
}

/// Returns true if writing over a file's blocks allocates no new ones.
fn overwrites_in_place(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|stats| matches!(stats.f_type as u32, EXT4 | XFS))
}

/// Reads into a new buffer without zeroing it first.
fn read_new(file: &File, position: u64, length: usize) -> io::Result<Vec<u8>> {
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

fn read_ahead(file: &File, position: u64, length: u64) {
    use rustix::fs::{Advice, fadvise};
    // No length would mean the rest of the file. It is only a hint, so errors are ignored.
    if let Some(length) = std::num::NonZeroU64::new(length) {
        let _ = fadvise(file, position, Some(length), Advice::WillNeed);
    }
}

/// Causes a page fault in a temporary mapping that asks for huge pages. Needs Linux 5.14 with transparent huge
/// pages. Only the first page is mapped, because the fault loads the whole chunk.
fn load_chunk(file: &File, position: u64) -> bool {
    use std::os::fd::AsRawFd;
    const MADV_POPULATE_READ: libc::c_int = 22;
    let start = position as libc::off_t;
    let length = page_bytes();
    // SAFETY: the mapping is new, is never accessed, and is removed before the block ends. A read error fails the
    // call instead of raising `SIGBUS`.
    unsafe {
        let map = libc::mmap(std::ptr::null_mut(), length, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), start);
        if map == libc::MAP_FAILED {
            return false;
        }
        let is_loaded =
            [libc::MADV_HUGEPAGE, MADV_POPULATE_READ].into_iter().all(|advice| libc::madvise(map, length, advice) == 0);
        libc::munmap(map, length);
        is_loaded
    }
}

/// Returns true if truncating a file frees the space that was preallocated past its end. Btrfs keeps an entire
/// extent for as long as one of its blocks is in use, and overlayfs and network file systems may be backed by it.
fn frees_preallocation(file: &File) -> bool {
    const F2FS: u32 = 0xf2f5_2010;
    const TMPFS: u32 = 0x0102_1994;
    rustix::fs::fstatfs(file).is_ok_and(|stats| matches!(stats.f_type as u32, EXT4 | XFS | F2FS | TMPFS))
}

fn reserve(file: &File, position: u64, length: u64) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    // Check first, because a failing `fallocate` on ext4 takes all remaining space and keeps it.
    PortableDisk.reserve(file, position, length)?;
    if !frees_preallocation(file) {
        return Ok(());
    }
    match fallocate(file, FallocateFlags::KEEP_SIZE, position, length) {
        // Without `fallocate`, as on old tmpfs, a full disk is detected by the write instead.
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Starts the writeback of a range, or waits for it.
fn write_back(file: &File, position: u64, length: u64, wait: bool) -> io::Result<()> {
    use std::os::fd::AsRawFd;
    let flags = if wait { libc::SYNC_FILE_RANGE_WAIT_BEFORE } else { libc::SYNC_FILE_RANGE_WRITE };
    let position = position as libc::off64_t;
    let length = length as libc::off64_t;
    // SAFETY: a plain system call on an open descriptor.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), position, length, flags) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    // Some sandboxes lack or forbid the call. The next fsync then does the writing.
    let is_unsupported = matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EOPNOTSUPP | libc::EPERM));
    if is_unsupported { Ok(()) } else { Err(error) }
}

/// Linux implements `msync` of a shared mapping as an `fdatasync` of that range, including the file's size and the
/// device's cache. The file must be open for writing, or the call does nothing.
fn flush_up_to(file: &File, end: u64) -> io::Result<()> {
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

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_range_is_cached_only_if_all_of_its_pages_are() {
        let file = tempfile::tempfile().expect("a file");
        RealDisk.write(&file, 0, &mut [IoSlice::new(&vec![7; 100_000])], false).expect("writes");
        assert!(RealDisk.is_cached(&file, 5000, 95_000) && is_cached_by_mincore(&file, 5000, 95_000));
        assert!(!RealDisk.is_cached(&file, 5000, 8 << 20));
    }

    #[test]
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
    fn an_uncached_read_returns_any_range_and_leaves_the_page_cache_as_it_was() {
        let named = tempfile::NamedTempFile::new().expect("a file");
        let file = named.as_file();
        let written: Vec<u8> = (0..100_000_u32).map(|at| (at % 251) as u8).collect();
        RealDisk.write(file, 0, &mut [IoSlice::new(&written)], true).expect("writes");
        let read = |position: usize, length| {
            let mut buffer = vec![7];
            let own = named.reopen().expect("opens");
            RealDisk.read_uncached(&own, position as u64, length, &mut buffer).map(|()| buffer)
        };
        assert_eq!(read(5000, 95_000).expect("reads"), [&[7][..], &written[5000..]].concat());
        assert_eq!(read(5000, 95_001).expect_err("is too long").kind(), io::ErrorKind::UnexpectedEof);

        RealDisk.evict(file, 0, 1 << 20);
        if RealDisk.is_cached(file, 8192, 50_000) {
            return println!("SKIPPED: the temporary directory is in memory");
        }
        read(0, 100_000).expect("reads");
        assert!(!RealDisk.is_cached(file, 8192, 50_000));
    }

    #[test]
    fn a_rejected_reservation_allocates_nothing() {
        let file = tempfile::tempfile().expect("a file");
        let error = RealDisk.reserve(&file, 0, 1 << 60).expect_err("no disk is that large");
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(file.metadata().expect("is open").blocks(), 0);
    }
}
