//! A disk that fails on command: the test twin of [`walrus_common::platform::disk::RealDisk`].

use std::fs::File;
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};

use walrus_common::platform::disk::{Disk, RealDisk};
use walrus_common::platform::lock::lock;

/// What goes wrong from now on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Fault {
    /// Nothing.
    #[default]
    None,
    /// Writes fail with this `errno` after this many more bytes, the last one written in part.
    Write {
        /// Error of the failing writes.
        errno: i32,
        /// Bytes that still get through.
        after_bytes: u64,
    },
    /// Flushes (and synced writes, after the data was written) fail with this `errno`.
    Flush {
        /// Error of the failing flushes.
        errno: i32,
    },
    /// Reservations of space fail with `ENOSPC`.
    Full,
    /// Whatever changes a file waits until there is another fault, or none.
    Hang,
    /// Reads fail with `EIO`.
    Unreadable,
    /// Reads that touch this byte of any file fail with `EIO`, until it is written to.
    BadSector {
        /// Where it lies.
        position: u64,
    },
}

/// A disk that hangs until this is dropped.
#[derive(Debug)]
pub struct Hanging<'a>(&'a FaultDisk);

impl Drop for Hanging<'_> {
    fn drop(&mut self) {
        self.0.set(Fault::None);
    }
}

/// Passes everything to the real disk, but for the current fault.
#[derive(Debug, Default)]
pub struct FaultDisk {
    fault: Mutex<Fault>,
    flushes: AtomicU64,
    written: AtomicU64,
    mounts: AtomicU64,
    changed: Condvar,
}

impl FaultDisk {
    /// Sets what goes wrong from now on.
    pub fn set(&self, fault: Fault) {
        *lock(&self.fault) = fault;
        self.changed.notify_all();
    }

    /// Has the disk hang until what this returns is dropped.
    pub fn hang(&self) -> Hanging<'_> {
        self.set(Fault::Hang);
        Hanging(self)
    }

    /// The file system is mounted anew. What was not flushed is to be taken away by the caller.
    pub fn remount(&self) {
        self.mounts.fetch_add(1, Ordering::Relaxed);
    }

    /// The current fault, once it is not that the disk hangs.
    fn fault(&self) -> Fault {
        let hangs = |fault: &mut Fault| *fault == Fault::Hang;
        *self.changed.wait_while(lock(&self.fault), hangs).unwrap_or_else(PoisonError::into_inner)
    }

    /// Flushes so far, synced writes included.
    pub fn flushes(&self) -> u64 {
        self.flushes.load(Ordering::Relaxed)
    }

    /// Bytes that were to be written so far.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    fn flush_fault(&self) -> io::Result<()> {
        self.flushes.fetch_add(1, Ordering::Relaxed);
        match self.fault() {
            Fault::Flush { errno } => Err(io::Error::from_raw_os_error(errno)),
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
                if !all.is_empty() {
                    RealDisk.write(file, position, &mut [IoSlice::new(&all)], false)?;
                }
                self.set(Fault::Write { errno, after_bytes: 0 });
                return Err(io::Error::from_raw_os_error(errno));
            }
            self.set(Fault::Write { errno, after_bytes: after_bytes - bytes });
        }
        if matches!(fault, Fault::BadSector { position: bad } if (position..position + bytes).contains(&bad)) {
            self.set(Fault::None);
        }
        RealDisk.write(file, position, pieces, synced)?;
        if synced { self.flush_fault() } else { Ok(()) }
    }

    fn flush(&self, file: &File) -> io::Result<()> {
        self.flush_fault()?;
        RealDisk.flush(file)
    }

    fn reserve(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        if self.fault() == Fault::Full {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        RealDisk.reserve(file, position, length)
    }

    fn start_writeback(&self, file: &File, position: u64, length: u64) {
        RealDisk.start_writeback(file, position, length);
    }

    fn mount_id(&self, _dir: &Path) -> Option<u64> {
        Some(self.mounts.load(Ordering::Relaxed))
    }

    fn read(&self, file: &File, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        let range = position..position + buffer.len() as u64;
        // Reads go on while the disk hangs for writers.
        let fault = *lock(&self.fault);
        if fault == Fault::Unreadable || matches!(fault, Fault::BadSector { position: bad } if range.contains(&bad)) {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        RealDisk.read(file, position, buffer)
    }
}
