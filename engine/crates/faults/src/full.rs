//! Fills a disk temporarily.

use std::fs::{self, File};
use std::io;
use std::marker::PhantomData;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use crate::Error;

/// Name of the file that occupies the free space, in the root of the file system.
const FILLER: &str = "filler";
/// Size of the first allocation. It is halved whenever an allocation fails.
const LARGEST_PIECE: i64 = 1 << 30;
/// The smallest possible allocation.
const BLOCK_BYTES: i64 = 4096;

/// A guard that keeps a file system full until it is dropped.
#[derive(Debug)]
pub struct FullDisk<'a> {
    filler: PathBuf,
    /// Keeps the machine borrowed, so that its disk stays mounted.
    disk: PhantomData<&'a ()>,
}

impl FullDisk<'_> {
    /// Allocates all free space of the file system mounted at `mounted_at`.
    pub(crate) fn start(mounted_at: &Path) -> Result<Self, Error> {
        let filler = mounted_at.join(FILLER);
        let file = File::create(&filler).map_err(Error::io("create the filler file"))?;
        let full = FullDisk { filler, disk: PhantomData };

        let mut taken = 0;
        let mut piece = LARGEST_PIECE;
        while piece >= BLOCK_BYTES {
            // SAFETY: a plain system call on an open descriptor.
            if unsafe { libc::fallocate(file.as_raw_fd(), 0, taken, piece) } == 0 {
                taken += piece;
                continue;
            }
            let error = io::Error::last_os_error();
            if error.kind() != io::ErrorKind::StorageFull {
                return Err(Error::io("fill the disk")(error));
            }
            piece /= 2;
        }
        Ok(full)
    }
}

impl Drop for FullDisk<'_> {
    fn drop(&mut self) {
        // Fails only if the file has already been removed.
        let _ = fs::remove_file(&self.filler);
    }
}
