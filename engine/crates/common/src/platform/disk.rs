//! The interface between the store and the operating system's files.
//!
//! The store reads and writes file contents through [`Disk`], so that tests can inject faults (see
//! `walrus_store::disk::faulty`). The io_uring backend bypasses it and is therefore used only with the real disk.

use std::fs::File;
use std::io::{self, IoSlice};
use std::path::Path;

pub use super::os::{DSYNC_IS_DURABLE, Mapping, RealDisk, times_slept};
pub use super::portable::PortableDisk;
use super::random::random_u128;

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
    /// Makes the writes through this descriptor bypass the page cache, if the file system is known to allow that for
    /// whole, aligned pages. Returns true if so.
    fn bypass_cache(&self, _file: &File) -> bool {
        false
    }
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
    /// Appends `length` bytes from `position` to `buffer`. Where the system allows it, they come from the device, and the
    /// page cache stays as it is. Nothing else may use the descriptor. Fails with `UnexpectedEof` at the file's end.
    fn read_uncached(&self, file: &File, position: u64, length: usize, buffer: &mut Vec<u8>) -> io::Result<()> {
        buffer.append(&mut self.read_new(file, position, length)?);
        Ok(())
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
        // A random id makes every restart count as a reboot, which errs on the side of reporting a possible loss.
        super::os::boot_id().or_else(|| random_u128().ok().map(|id| format!("{id:032x}"))).unwrap_or_default()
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
