//! Puts the machine in the same state before every run: memory pre-faulted and dirty pages written back.

pub mod bench_dir;
pub mod cores;
pub mod jit;
pub mod memory;
pub mod meter;
pub mod mount;
pub mod proc;

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};

use walrus_worker::meminfo;

use crate::error::{RunError, check_stop};

/// The device counts as idle below this many dirty bytes.
const QUIET_BYTES: u64 = 64 << 20;
/// Timeout for the device to become idle.
const QUIET_TIMEOUT: Duration = Duration::from_mins(1);
/// Size of a burst as a percentage of the throttling point. The margin covers write amplification.
const BURST_SHARE_PCT: u64 = 70;

/// The thresholds at which the kernel throttles writers, from `/proc/sys/vm/dirty_*`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Throttle {
    /// `dirty_background_*` in bytes. Above it, the kernel starts background writeback.
    pub background_bytes: u64,
    /// `dirty_*` in bytes. Above it, writers block.
    pub dirty_bytes: u64,
    /// The midpoint of the two, where the kernel starts to slow writers down.
    pub point_bytes: u64,
}

impl Throttle {
    /// Reads the kernel's settings. The harness never changes them.
    pub fn read() -> Throttle {
        let number = |name: &str| -> u64 {
            let text = fs::read_to_string(format!("/proc/sys/vm/{name}")).unwrap_or_default();
            text.trim().parse().unwrap_or(0)
        };
        let available = meminfo::bytes("MemAvailable");
        let bytes = |absolute: &str, ratio: &str| match number(absolute) {
            0 => available / 100 * number(ratio),
            bytes => bytes,
        };
        Throttle::new(bytes("dirty_background_bytes", "dirty_background_ratio"), bytes("dirty_bytes", "dirty_ratio"))
    }

    fn new(background_bytes: u64, dirty_bytes: u64) -> Throttle {
        Throttle { background_bytes, dirty_bytes, point_bytes: background_bytes.midpoint(dirty_bytes) }
    }

    /// Returns the payload size of a burst: safely below the throttling point, at most `max`, and a multiple of 16 MiB.
    pub fn burst_bytes(self, max: u64) -> u64 {
        let safe = self.point_bytes / 100 * BURST_SHARE_PCT;
        (safe.min(max) >> 24 << 24).max(16 << 20)
    }
}

/// Syncs all file systems and waits until the device is idle.
pub fn quiesce() -> Result<(), RunError> {
    // SAFETY: takes no arguments and cannot fail.
    unsafe { libc::sync() };
    let deadline = Instant::now() + QUIET_TIMEOUT;
    while meminfo::dirty_bytes() > QUIET_BYTES && Instant::now() < deadline {
        check_stop()?;
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Syncs, then evicts all files under `dir` from the page cache. Returns the percentage of their bytes that is still
/// cached.
pub fn drop_cache(dir: &Path) -> Result<f64, RunError> {
    quiesce()?;
    let (mut cached, mut all) = (0, 0);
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
fn cached_bytes(file: &File, bytes: u64) -> Result<u64, std::io::Error> {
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
            return Err(std::io::Error::last_os_error());
        }
        let failed = libc::mincore(address, length, pages.as_mut_ptr()) != 0;
        libc::munmap(address, length);
        failed
    };
    if failed {
        return Err(std::io::Error::last_os_error());
    }
    Ok(pages.iter().filter(|page| **page & 1 == 1).count() as u64 * PAGE_BYTES as u64)
}

fn visit(dir: &Path, job: &mut dyn FnMut(&File) -> Result<(), std::io::Error>) -> Result<(), RunError> {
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
    use std::io::Write;

    use super::*;

    #[test]
    fn a_burst_stays_below_the_throttling_point() {
        let throttle = Throttle::new(2_000_000_000, 4_000_000_000);
        assert_eq!(throttle.point_bytes, 3_000_000_000);
        assert!(throttle.burst_bytes(u64::MAX) < 2_200_000_000);
        assert_eq!(throttle.burst_bytes(1 << 30), 1 << 30);
        assert_eq!(Throttle::new(0, 0).burst_bytes(1 << 30), 16 << 20);
    }

    #[test]
    fn drop_cache_evicts_files() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let path = dir.path().join("data");
        let file = File::create(&path).unwrap();
        (&file).write_all(&vec![1; 1 << 20]).unwrap();
        file.sync_all().unwrap();
        assert_eq!(cached_bytes(&File::open(&path).unwrap(), 1 << 20).unwrap(), 1 << 20);
        // Pages of an in-memory file system cannot be evicted.
        if mount::Mount::of(dir.path()).is_some_and(|mount| mount.kind != "tmpfs") {
            assert!(drop_cache(dir.path()).unwrap() < 50.0);
        }
    }
}
