//! The files that the ceilings write to: one per topic, or one per connection.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::buffer::BLOCK_BYTES;
use super::writeback::{self, Writeback};

/// Minimum and maximum step by which a file is preallocated.
const STEP_BYTES_MIN: u64 = 1 << 20;
const STEP_BYTES_MAX: u64 = 64 << 20;

/// Where the next write goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// After the previous write.
    Append,
    /// After the previous write, wrapping around in a prewritten file of this size. Overwriting changes no file size or
    /// extent, so only data goes to the device.
    Ring { bytes: u64 },
    /// Like `Ring`, but each eighth of the file is freed before it is written again, as retention deletes a segment.
    /// A log never overwrites, and a virtual disk can be several times faster when it does.
    Retained { bytes: u64 },
}

/// A file that is written from its start to its end.
pub(super) struct LogFile {
    file: File,
    layout: Layout,
    end: AtomicU64,
    allocated: AtomicU64,
    writeback: Arc<Writeback>,
}

impl LogFile {
    pub(super) fn create(path: &Path, direct: bool, layout: Layout, writeback: &Arc<Writeback>) -> io::Result<LogFile> {
        let mut options = OpenOptions::new();
        options.create(true).truncate(true).write(true);
        let mut file = options.open(path)?;
        if let Layout::Ring { bytes } = layout {
            fill(&file, bytes)?;
        }
        if direct {
            file = OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(path)?;
        }
        let writeback = Arc::clone(writeback);
        Ok(LogFile { file, layout, end: AtomicU64::new(0), allocated: AtomicU64::new(0), writeback })
    }

    pub(super) fn fd(&self) -> i32 {
        self.file.as_raw_fd()
    }

    /// Reserves the next `length` bytes of the file for one write and returns their offset.
    pub(super) fn reserve(&self, length: u64) -> u64 {
        if let Layout::Ring { bytes } | Layout::Retained { bytes } = self.layout {
            let start = self.reserve_in_ring(length, bytes);
            let segment_bytes = bytes.div_ceil(8);
            let boundary = start.next_multiple_of(segment_bytes);
            if matches!(self.layout, Layout::Retained { .. }) && boundary < start + length {
                self.free(boundary, segment_bytes);
            }
            return start;
        }
        let start = self.end.fetch_add(length, Ordering::Relaxed);
        let allocated = self.allocated.load(Ordering::Relaxed);
        if start + length > allocated {
            self.grow(allocated, start + length);
        }
        start
    }

    /// Writes the range to the device, because freeing dirty pages would spare it the work, and then frees it.
    fn free(&self, start: u64, length: u64) {
        writeback::finish(&self.file, start, length);
        let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        // SAFETY: plain system call on a descriptor that `self` keeps open. If it fails, the range is overwritten.
        unsafe { libc::fallocate(self.fd(), mode, start.cast_signed(), length.cast_signed()) };
    }

    /// Wraps around to offset 0 if the write does not fit.
    fn reserve_in_ring(&self, length: u64, ring_bytes: u64) -> u64 {
        let fits = |end: u64| if end + length <= ring_bytes { end } else { 0 };
        fits(self.end.update(Ordering::Relaxed, Ordering::Relaxed, |end| fits(end) + length))
    }

    /// Records a write to the page cache, and starts writeback once enough has accumulated.
    pub(super) fn record_cached(&self, start: u64, length: u64) {
        if let Some((from, bytes)) = self.writeback.due(start, length) {
            writeback::start(&self.file, from, bytes);
        }
    }

    /// Preallocates without changing the file's size. Errors are ignored, because the write works without
    /// preallocation.
    fn grow(&self, allocated: u64, wanted: u64) {
        let step = allocated.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX);
        let end = wanted.max(allocated + step);
        let won = self.allocated.compare_exchange(allocated, end, Ordering::Relaxed, Ordering::Relaxed);
        if won.is_ok() {
            // SAFETY: plain system call on a descriptor that `self` keeps open.
            unsafe {
                libc::fallocate(
                    self.fd(),
                    libc::FALLOC_FL_KEEP_SIZE,
                    allocated.cast_signed(),
                    (end - allocated).cast_signed(),
                );
            }
        }
    }
}

/// Fills the file with `bytes` arbitrary bytes and fsyncs it.
fn fill(file: &File, bytes: u64) -> io::Result<()> {
    let piece = vec![0xA5; 256 * BLOCK_BYTES];
    let mut at = 0;
    while at < bytes {
        let length = (bytes - at).min(piece.len() as u64);
        file.write_all_at(&piece[..length as usize], at)?;
        at += length;
    }
    file.sync_all()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_ring_is_written_from_the_front_when_a_write_does_not_fit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ring");
        let ring = LogFile::create(&path, false, Layout::Ring { bytes: 100 }, &Arc::default()).unwrap();
        assert_eq!([60, 40, 1, 100].map(|length| ring.reserve(length)), [0, 60, 0, 0]);
        assert_eq!(path.metadata().unwrap().len(), 100);
    }
}
