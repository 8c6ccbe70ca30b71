//! Evicts a system's files from the page cache, so that its next reads come from the device.
//!
//! Linux silently skips the pages that are in use. Right after a load or a verification, some still are: the
//! server may have mapped them, or socket buffers may refer to them.

use std::fs::{self, File};
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{io, thread};

use walrus_drivers::process::{allowed_cpus, set_affinity};

use crate::error::{RunError, check_stop};

/// A read does not count as cold if more than this percentage of its files is in the page cache.
pub const CACHED_PCT_MAX: f64 = 5.0;
/// How long a server may take to release its pages. Walrus unmaps what it has read ahead within 3 s.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Evicts all files under `dir`, which must have been written back. Returns the percentage of their bytes that is still
/// cached. It exceeds [`CACHED_PCT_MAX`] only if the pages stay in use for `RELEASE_TIMEOUT`.
pub fn evict(dir: &Path) -> Result<f64, RunError> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        free_socket_buffers()?;
        let cached_pct = evict_unused(dir)?;
        if cached_pct <= CACHED_PCT_MAX || Instant::now() >= deadline {
            return Ok(cached_pct);
        }
        check_stop()?;
        thread::sleep(RETRY_INTERVAL);
    }
}

/// Sends a datagram over loopback from each CPU.
///
/// Linux leaves a TCP buffer that has been read to the CPU that allocated it, which frees it when it next receives a
/// packet (`net.core.skb_defer_max`). After a zero-copy send over loopback, that buffer holds pages of the file. On a
/// quiet machine, waiting would not release them.
fn free_socket_buffers() -> io::Result<()> {
    let send_from_each_cpu = || {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        for cpu in allowed_cpus() {
            set_affinity(0, &[cpu])?;
            socket.send_to(&[], socket.local_addr()?)?;
        }
        Ok(())
    };
    // On a thread of its own, so that the caller keeps its affinity.
    thread::spawn(send_from_each_cpu).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Evicts the pages that are not in use, and returns the percentage of the files that remains.
fn evict_unused(dir: &Path) -> Result<f64, RunError> {
    let mut cached = 0;
    let mut all = 0;
    visit(dir, &mut |file| {
        // SAFETY: the descriptor is open for the length of the call; no memory is passed.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
        let bytes = file.metadata()?.len();
        all += bytes;
        cached += cached_bytes(file, bytes)?;
        Ok(())
    })?;
    Ok(cached as f64 * 100.0 / all.max(1) as f64)
}

/// Returns how many bytes of the file are in the page cache, using `mincore`.
fn cached_bytes(file: &File, bytes: u64) -> io::Result<u64> {
    const PAGE_BYTES: usize = 4096;
    if bytes == 0 {
        return Ok(0);
    }
    let length = bytes as usize;
    let mut pages = vec![0u8; length.div_ceil(PAGE_BYTES)];
    // SAFETY: a fresh read-only mapping of an open file, unmapped below; `mincore` writes one byte
    // for each of its pages into `pages`, which is that long. No byte of the mapping is touched.
    let failed = unsafe {
        let address = libc::mmap(std::ptr::null_mut(), length, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), 0);
        if address == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let failed = libc::mincore(address, length, pages.as_mut_ptr()) != 0;
        libc::munmap(address, length);
        failed
    };
    if failed {
        return Err(io::Error::last_os_error());
    }
    Ok(pages.iter().filter(|page| **page & 1 == 1).count() as u64 * PAGE_BYTES as u64)
}

fn visit(dir: &Path, job: &mut dyn FnMut(&File) -> io::Result<()>) -> Result<(), RunError> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            visit(&path, job)?;
        } else if let Ok(file) = File::open(&path) {
            job(&file)?;
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use tempfile::TempDir;

    use super::*;
    use crate::host::mount::Mount;

    const FILE_BYTES: usize = 16 << 10;

    /// Returns a directory with one cached file, or `None` on a file system whose pages cannot be evicted.
    fn cached_file() -> Option<(TempDir, File)> {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let mut file = File::create_new(dir.path().join("data")).unwrap();
        file.write_all(&[1; FILE_BYTES]).unwrap();
        file.sync_all().unwrap();
        assert_eq!(cached_bytes(&file, FILE_BYTES as u64).unwrap(), FILE_BYTES as u64);
        Mount::of(dir.path()).is_some_and(|mount| mount.kind != "tmpfs").then_some((dir, file))
    }

    #[test]
    fn a_mapped_file_is_evicted_once_it_is_unmapped() {
        let Some((dir, file)) = cached_file() else { return };
        let mapping = memmap2::MmapOptions::new().populate().map_raw_read_only(&file).unwrap();
        assert!(evict_unused(dir.path()).unwrap() > 99.0);
        // Acts like a server that keeps its mapping for a while.
        thread::spawn(move || {
            thread::sleep(2 * RETRY_INTERVAL);
            drop(mapping);
        });
        assert!(evict(dir.path()).unwrap() < 1.0);
    }

    #[test]
    fn a_file_that_was_sent_to_another_cpu_is_evicted() {
        let Some((dir, file)) = cached_file() else { return };
        let [first, .., last] = allowed_cpus()[..] else { return };
        let transfer = move || {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            let sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (mut receiver, _) = listener.accept().unwrap();
            set_affinity(0, &[first]).unwrap();
            let mut offset = 0;
            // SAFETY: both descriptors are open, and `offset` outlives the call.
            let sent = unsafe { libc::sendfile(sender.as_raw_fd(), file.as_raw_fd(), &raw mut offset, FILE_BYTES) };
            assert_eq!(usize::try_from(sent), Ok(FILE_BYTES));
            set_affinity(0, &[last]).unwrap();
            receiver.read_exact(&mut [0; FILE_BYTES]).unwrap();
        };
        thread::spawn(transfer).join().unwrap();
        assert!(evict(dir.path()).unwrap() < 1.0);
    }
}
