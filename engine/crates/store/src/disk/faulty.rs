//! A [`Disk`] for tests that injects faults into [`walrus_common::platform::disk::RealDisk`].

use std::fs::File;
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex};
use walrus_common::platform::disk::{CHUNK_BYTES, Disk, PAGE_BYTES, RealDisk};

/// A fault to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Fault {
    #[default]
    None,
    /// Writes fail with `errno` once `after_bytes` more have been written. The first failing write is partial.
    Write { errno: i32, after_bytes: u64 },
    /// Fsyncs fail with `errno`. Synced writes fail too, after writing their data.
    Flush { errno: i32 },
    /// The next fsync fails with `EIO`.
    OneFlush,
    /// Waits for writeback fail with `errno`. Fsyncs succeed, as they do once the kernel has reported the error.
    Writeback { errno: i32 },
    /// Reservations of space fail with `ENOSPC`.
    Full,
    /// Writes, writeback, fsyncs and reservations block until the fault is changed.
    Hang,
    /// Writeback and fsyncs block until the fault is changed, but writes succeed.
    HangWriteback,
    /// Reads fail with `EIO`.
    Unreadable,
    /// One read fails with `EIO`: the one that finds [`FaultDisk::blocking_reads`] at `index`.
    OneRead { index: u64 },
    /// Reads that touch this byte of any file fail with `EIO`, until it is written to.
    BadSector {
        /// File position of the bad byte.
        position: u64,
    },
    /// Like `BadSector`, but reads through the page cache fail anywhere in the large folio around it.
    BadFolio {
        /// File position of the bad byte.
        position: u64,
    },
}

/// Keeps a disk stalled until it is dropped.
#[derive(Debug)]
pub struct Hanging<'a>(&'a FaultDisk);

impl Drop for Hanging<'_> {
    fn drop(&mut self) {
        self.0.set(Fault::None);
    }
}

/// Forwards all calls to the real disk, except as the current [`Fault`] dictates.
#[derive(Debug, Default)]
pub struct FaultDisk {
    fault: Mutex<Fault>,
    flushes: AtomicU64,
    written: AtomicU64,
    read_bytes: AtomicU64,
    blocking_reads: AtomicU64,
    evicted_end: AtomicU64,
    mounts: AtomicU64,
    hides_mount_id: AtomicBool,
    changed: Condvar,
}

impl FaultDisk {
    /// Replaces the current fault.
    pub fn set(&self, fault: Fault) {
        *self.fault.lock() = fault;
        self.changed.notify_all();
    }

    /// Stalls the disk until the returned guard is dropped.
    pub fn hang(&self) -> Hanging<'_> {
        self.set(Fault::Hang);
        Hanging(self)
    }

    /// Stalls writeback and fsyncs until the returned guard is dropped.
    pub fn hang_writeback(&self) -> Hanging<'_> {
        self.set(Fault::HangWriteback);
        Hanging(self)
    }

    /// Simulates a remount by changing the mount id. The caller must discard any unsynced data itself.
    pub fn remount(&self) {
        self.mounts.fetch_add(1, Ordering::Relaxed);
    }

    /// Simulates a file system whose mounts cannot be told apart.
    pub fn hide_mount_id(&self) {
        self.hides_mount_id.store(true, Ordering::Relaxed);
    }

    /// Blocks while the disk is stalled, then returns the current fault.
    fn fault(&self) -> Fault {
        let is_stalled = |fault: &mut Fault| *fault == Fault::Hang;
        let mut fault = self.fault.lock();
        self.changed.wait_while(&mut fault, is_stalled);
        *fault
    }

    /// Blocks while writeback is stalled.
    fn wait_for_device(&self) {
        self.changed.wait_while(&mut self.fault.lock(), |fault| *fault == Fault::HangWriteback);
    }

    /// Returns the number of fsyncs so far, including synced writes.
    pub fn flushes(&self) -> u64 {
        self.flushes.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes passed to `write` so far, including failed writes.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes read so far.
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of reads so far that were allowed to wait for the device.
    pub fn blocking_reads(&self) -> u64 {
        self.blocking_reads.load(Ordering::Relaxed)
    }

    /// Returns the file position at which the last eviction ended, or 0 if there was none.
    pub fn evicted_end(&self) -> u64 {
        self.evicted_end.load(Ordering::Relaxed)
    }

    fn flush_fault(&self) -> io::Result<()> {
        self.flushes.fetch_add(1, Ordering::Relaxed);
        match self.fault() {
            Fault::Flush { errno } => Err(io::Error::from_raw_os_error(errno)),
            Fault::OneFlush => {
                self.set(Fault::None);
                Err(io::Error::from_raw_os_error(libc::EIO))
            }
            _ => Ok(()),
        }
    }
}

impl Disk for FaultDisk {
    fn write(&self, file: &File, position: u64, pieces: &mut [IoSlice<'_>], synced: bool) -> io::Result<()> {
        let bytes: u64 = pieces.iter().map(|piece| piece.len() as u64).sum();
        self.written.fetch_add(bytes, Ordering::Relaxed);
        let fault = self.fault();
        if let Fault::Write { errno, after_bytes } = fault {
            if bytes > after_bytes {
                let all: Vec<u8> =
                    pieces.iter().flat_map(|piece| piece.iter().copied()).take(after_bytes as usize).collect();
                // A descriptor that bypasses the page cache refuses this, and the write then leaves nothing.
                let _ = RealDisk.write(file, position, &mut [IoSlice::new(&all)], false);
                self.set(Fault::Write { errno, after_bytes: 0 });
                return Err(io::Error::from_raw_os_error(errno));
            }
            self.set(Fault::Write { errno, after_bytes: after_bytes - bytes });
        }
        if matches!(fault, Fault::BadSector { position: bad } | Fault::BadFolio { position: bad } if (position..position + bytes).contains(&bad))
        {
            self.set(Fault::None);
        }
        RealDisk.write(file, position, pieces, synced)?;
        if synced { self.flush_fault() } else { Ok(()) }
    }

    fn flush(&self, file: &File) -> io::Result<()> {
        self.wait_for_device();
        self.flush_fault()?;
        RealDisk.flush(file)
    }

    fn flush_up_to(&self, file: &File, end: u64) -> io::Result<()> {
        self.wait_for_device();
        self.flush_fault()?;
        RealDisk.flush_up_to(file, end)
    }

    fn reserve(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        if self.fault() == Fault::Full {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        RealDisk.reserve(file, position, length)
    }

    fn start_writeback(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        RealDisk.start_writeback(file, position, length)
    }

    fn wait_for_writeback(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        self.wait_for_device();
        match self.fault() {
            Fault::Writeback { errno } => Err(io::Error::from_raw_os_error(errno)),
            _ => RealDisk.wait_for_writeback(file, position, length),
        }
    }

    fn bypass_cache(&self, file: &File) -> bool {
        RealDisk.bypass_cache(file)
    }

    fn evict(&self, file: &File, position: u64, length: u64) {
        self.evicted_end.store(position + length, Ordering::Relaxed);
        RealDisk.evict(file, position, length);
    }

    /// Allows every overwrite, so that tests do not depend on the file system. No socket refers to a page of this disk.
    fn prepare_overwrite(&self, _file: &File) -> bool {
        true
    }

    fn mount_id(&self, _dir: &Path) -> Option<u64> {
        (!self.hides_mount_id.load(Ordering::Relaxed)).then(|| self.mounts.load(Ordering::Relaxed))
    }

    fn read(&self, file: &File, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        let index = self.blocking_reads.fetch_add(1, Ordering::Relaxed);
        self.read_bytes.fetch_add(buffer.len() as u64, Ordering::Relaxed);
        let range = position..position + buffer.len() as u64;
        // A stall blocks only writers.
        let fault = *self.fault.lock();
        let fails = match fault {
            Fault::BadSector { position: bad } => range.contains(&bad),
            Fault::BadFolio { position: bad } => {
                (range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES)).contains(&(bad / CHUNK_BYTES))
            }
            _ => fault == Fault::Unreadable || fault == Fault::OneRead { index },
        };
        if fails {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        RealDisk.read(file, position, buffer)
    }

    fn read_from_device(&self, file: &File, position: u64, buffer: &mut [u8]) -> bool {
        matches!(*self.fault.lock(), Fault::BadFolio { position: bad } if bad / PAGE_BYTES != position / PAGE_BYTES)
            && RealDisk.read(file, position, buffer).is_ok()
    }

    /// Treats everything as cached unless a fault is set, so that tests do not depend on the file system.
    fn read_cached(&self, file: &File, position: u64, length: usize) -> Option<Vec<u8>> {
        if *self.fault.lock() != Fault::None {
            return None;
        }
        self.read_bytes.fetch_add(length as u64, Ordering::Relaxed);
        RealDisk.read_new(file, position, length).ok()
    }
}
