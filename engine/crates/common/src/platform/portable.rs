//! File I/O with the system calls that every supported system has. The store's scenarios also run on it under Linux.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::disk::{Disk, PIECES_MAX};
use super::os;

/// The real disk of macOS. It neither preallocates nor controls the page cache.
///
/// All syncs go through the standard library, which uses `F_FULLFSYNC` there. A plain `fsync` or `O_DSYNC` would leave
/// the data in the drive's cache.
#[derive(Debug, Clone, Copy, Default)]
pub struct PortableDisk;

impl Disk for PortableDisk {
    fn write(&self, file: &File, position: u64, pieces: &mut [IoSlice<'_>], synced: bool) -> io::Result<()> {
        write_all(position, pieces, |position, pieces| write_some(file, position, pieces, synced))
    }

    fn flush(&self, file: &File) -> io::Result<()> {
        file.sync_data()
    }

    fn flush_up_to(&self, file: &File, _end: u64) -> io::Result<()> {
        file.sync_data()
    }

    fn reserve(&self, file: &File, _position: u64, length: u64) -> io::Result<()> {
        let stats = rustix::fs::fstatvfs(file).ok().filter(|stats| stats.f_blocks > 0);
        let is_full = stats.is_some_and(|stats| stats.f_bavail.saturating_mul(stats.f_frsize) < length);
        if is_full { Err(rustix::io::Errno::NOSPC.into()) } else { Ok(()) }
    }

    fn start_writeback(&self, _file: &File, _position: u64, _length: u64) -> io::Result<()> {
        Ok(())
    }

    fn wait_for_writeback(&self, _file: &File, _position: u64, _length: u64) -> io::Result<()> {
        Ok(())
    }

    fn read(&self, file: &File, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        file.read_exact_at(buffer, position)
    }

    fn mount_id(&self, dir: &Path) -> Option<u64> {
        os::mount_id(dir)
    }

    fn is_real(&self) -> bool {
        true
    }
}

/// Makes one vectored write, and returns its length.
pub(super) fn write_some(file: &File, position: u64, pieces: &[IoSlice<'_>], synced: bool) -> io::Result<usize> {
    let written = rustix::io::pwritev(file, pieces, position)?;
    if synced {
        file.sync_data()?;
    }
    Ok(written)
}

/// Calls `write` with a position and at most [`PIECES_MAX`] pieces, until it has written all.
pub(super) fn write_all(
    mut position: u64,
    mut pieces: &mut [IoSlice<'_>],
    write: impl Fn(u64, &[IoSlice<'_>]) -> io::Result<usize>,
) -> io::Result<()> {
    while !pieces.is_empty() {
        match write(position, &pieces[..pieces.len().min(PIECES_MAX)]) {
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
