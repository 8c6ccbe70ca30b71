//! Waits for socket readiness with sub-millisecond timeouts, which `std` does not offer.

use std::io;
use std::net::TcpStream;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

/// The longest timeout that `poll` accepts on every system, about 25 days. Longer ones never expire.
const TIMEOUT_MAX: Duration = Duration::from_millis(i32::MAX as u64);

/// The readiness to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Interest {
    /// Data or the end of the stream can be read.
    Read,
    /// Data can be written.
    Write,
    /// Readable or writable.
    Either,
}

/// Waits until `stream` is ready, has failed or is closed. Returns false on timeout. A signal causes a spurious true,
/// so callers must be prepared to wait again.
pub(crate) fn wait_until_ready(stream: &TcpStream, interest: Interest, timeout: Duration) -> io::Result<bool> {
    let events = match interest {
        Interest::Read => PollFlags::IN,
        Interest::Write => PollFlags::OUT,
        Interest::Either => PollFlags::IN | PollFlags::OUT,
    };
    let timeout = Timespec::try_from(timeout).ok().filter(|_| timeout <= TIMEOUT_MAX);
    match poll(&mut [PollFd::new(stream, events)], timeout.as_ref()) {
        Ok(ready) => Ok(ready > 0),
        Err(Errno::INTR) => Ok(true),
        Err(error) => Err(error.into()),
    }
}
