//! Starts writeback early in long runs, as real stores do, so that the kernel's dirty-page throttling does not lower
//! the ceiling.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};

/// Unit in which writeback is started.
const CHUNK_BYTES: u64 = 8 << 20;

/// Fallback for the kernel's background writeback threshold if it cannot be read.
const WAITING_BYTES_UNKNOWN: u64 = 1 << 30;

/// Counts the bytes that all files of a run have written to the page cache.
#[derive(Debug)]
pub(super) struct Writeback {
    written: AtomicU64,
    /// Early writeback begins above this many bytes, so that it takes no CPU from a short burst.
    begin_bytes: u64,
}

impl Default for Writeback {
    fn default() -> Writeback {
        Writeback { written: AtomicU64::new(0), begin_bytes: begin_bytes() }
    }
}

impl Writeback {
    /// Records a write of `start .. start + length`. Returns the (start, length) of the chunks that it completes, if
    /// they should be written back now.
    pub(super) fn due(&self, start: u64, length: u64) -> Option<(u64, u64)> {
        let written = self.written.fetch_add(length, Ordering::Relaxed) + length;
        let from = start / CHUNK_BYTES;
        let to = (start + length) / CHUNK_BYTES;
        (written > self.begin_bytes && to > from).then(|| (from * CHUNK_BYTES, (to - from) * CHUNK_BYTES))
    }
}

/// Returns 1.5 times the kernel's background writeback threshold (`vm.dirty_background_*`). A burst is sized below that
/// threshold and must not trigger early writeback. The hard limit (`vm.dirty_*`) is still far away.
fn begin_bytes() -> u64 {
    let background_bytes = background_bytes();
    background_bytes + background_bytes / 2
}

fn background_bytes() -> u64 {
    let number = |path: &str| std::fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let bytes = number("/proc/sys/vm/dirty_background_bytes").filter(|&bytes| bytes > 0);
    let available = || {
        let text = std::fs::read_to_string("/proc/meminfo").ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
        Some(line.trim().trim_end_matches(" kB").parse::<u64>().ok()? * 1024)
    };
    let ratio = || Some(available()? / 100 * number("/proc/sys/vm/dirty_background_ratio")?);
    bytes.or_else(ratio).unwrap_or(WAITING_BYTES_UNKNOWN)
}

/// Starts to write the range to the device and does not wait for it.
pub(super) fn start(file: &File, from: u64, bytes: u64) {
    sync_range(file, from, bytes, libc::SYNC_FILE_RANGE_WRITE);
}

/// Writes the range to the device and waits for it.
pub(super) fn finish(file: &File, from: u64, bytes: u64) {
    let waits = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    sync_range(file, from, bytes, libc::SYNC_FILE_RANGE_WRITE | waits);
}

fn sync_range(file: &File, from: u64, bytes: u64, flags: u32) {
    // SAFETY: plain system call on an open descriptor. Its failure costs speed only.
    unsafe {
        libc::sync_file_range(file.as_raw_fd(), from.cast_signed(), bytes.cast_signed(), flags);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_chunks_are_due_once_enough_was_written() {
        let writeback = Writeback { written: AtomicU64::new(0), begin_bytes: 20 << 20 };
        assert_eq!(writeback.due(0, 9 << 20), None, "too little was written");
        assert_eq!(writeback.due(9 << 20, 12 << 20), Some((8 << 20, 8 << 20)));
        assert_eq!(writeback.due(21 << 20, 1 << 20), None, "no chunk ends here");
    }
}
