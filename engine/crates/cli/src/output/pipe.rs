//! Tells when the reader of stdout has taken what was written, for the commands that finish records.
//!
//! A pipe buffers, so a write succeeds even if the reader exits without ever seeing the bytes. A record counts as
//! taken only once the pipe has been empty after its write. What a reader does with the bytes that it has read cannot
//! be known. To keep `head` from reading more than it prints, the first records go into the pipe one at a time.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::is_stdout_closed;

/// Number of records that go into the pipe one at a time. Each costs a switch to the reader's process and back, which
/// adds up to less than a second on an idle machine.
const SINGLE_RECORDS: u64 = 10_000;
const PAUSE_MIN: Duration = Duration::from_micros(20);
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// Stdout, if it is a pipe.
#[derive(Debug)]
pub(crate) struct Pipe(File);

impl Pipe {
    pub(crate) fn of_stdout() -> io::Result<Option<Self>> {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        Ok(file.metadata()?.file_type().is_fifo().then_some(Pipe(file)))
    }

    /// Returns true if the reader must take the record with this number, counted from 1, before the next is written.
    pub(crate) fn goes_alone(number: u64) -> bool {
        number <= SINGLE_RECORDS
    }

    /// Waits until the pipe is empty, and calls `meanwhile` between its checks.
    ///
    /// # Errors
    ///
    /// Fails with `BrokenPipe` if the reader has left bytes behind, and with `Interrupted` after Ctrl-C.
    pub(crate) fn wait_until_taken(&self, interrupted: &AtomicBool, mut meanwhile: impl FnMut()) -> io::Result<()> {
        let started = Instant::now();
        loop {
            // Check this first: a reader may take the last bytes and exit between the two calls.
            let is_closed = is_stdout_closed();
            if self.unread_bytes()? == 0 {
                return Ok(());
            }
            if is_closed {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            if interrupted.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            meanwhile();
            // No event signals an empty pipe. These pauses add at most an eighth to the reader's own time.
            std::thread::sleep((started.elapsed() / 8).clamp(PAUSE_MIN, PAUSE_MAX));
        }
    }

    fn unread_bytes(&self) -> io::Result<u64> {
        // Only Linux answers `FIONREAD` at the writing end. macOS reports the number as the pipe's size.
        if cfg!(target_os = "linux") { Ok(rustix::io::ioctl_fionread(&self.0)?) } else { Ok(self.0.metadata()?.len()) }
    }
}
