//! A pipelined connection: requests are buffered and written together, and responses are read as they arrive.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use walrus_common::platform::net::unpace_loopback;

use crate::DriverError;

/// Buffered requests are written once they reach this size.
const WRITE_BYTES: usize = 64 << 10;
/// Initial size of the read buffer.
const READ_BYTES: usize = 256 << 10;
/// Timeout for connecting, for a blocked write, and for an admin request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A non-blocking socket with a buffer in each direction.
#[derive(Debug)]
pub(crate) struct Socket {
    stream: TcpStream,
    unsent: Vec<u8>,
    input: Vec<u8>,
    /// `input[start..end]` has been received and not consumed yet.
    start: usize,
    end: usize,
}

impl Socket {
    /// Connects to `host:port`.
    pub(crate) fn connect(endpoint: &str) -> Result<Socket, DriverError> {
        let stream = connect(endpoint).map_err(|source| failed(&format!("connecting to {endpoint}"), source))?;
        let unsent = Vec::with_capacity(2 * WRITE_BYTES);
        Ok(Socket { stream, unsent, input: vec![0; READ_BYTES], start: 0, end: 0 })
    }

    /// Returns the buffer to append the next request to.
    pub(crate) fn request(&mut self) -> &mut Vec<u8> {
        &mut self.unsent
    }

    /// Writes the buffered requests if they have reached `WRITE_BYTES`.
    pub(crate) fn write_if_full(&mut self) -> Result<(), DriverError> {
        if self.unsent.len() >= WRITE_BYTES { self.write() } else { Ok(()) }
    }

    /// Writes the buffered requests.
    pub(crate) fn write(&mut self) -> Result<(), DriverError> {
        let unsent = std::mem::take(&mut self.unsent);
        self.write_all(&unsent)?;
        self.unsent = unsent;
        self.unsent.clear();
        Ok(())
    }

    /// Writes `bytes` unbuffered. Reads responses meanwhile, so that the two sides cannot deadlock on full buffers.
    pub(crate) fn write_all(&mut self, bytes: &[u8]) -> Result<(), DriverError> {
        let mut written = 0;
        while written < bytes.len() {
            match self.stream.write(&bytes[written..]) {
                Ok(bytes) => written += bytes,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let ready = wait_for(&self.stream, libc::POLLIN | libc::POLLOUT, RESPONSE_TIMEOUT);
                    match ready.map_err(|source| failed("waiting for the server", source))? {
                        0 => {
                            return Err(DriverError::System(format!(
                                "the server accepted no data for {RESPONSE_TIMEOUT:?}"
                            )));
                        }
                        ready if ready & libc::POLLIN != 0 => self.read()?,
                        _ => {}
                    }
                }
                Err(source) => return Err(failed("writing to the server", source)),
            }
        }
        Ok(())
    }

    /// Returns the bytes that have been received and not consumed yet.
    pub(crate) fn received(&self) -> &[u8] {
        &self.input[self.start..self.end]
    }

    /// Consumes the first `bytes` received bytes.
    pub(crate) fn take(&mut self, bytes: usize) {
        self.start += bytes;
    }

    /// Reads the available data, waiting up to `wait` for it. Returns false on timeout.
    pub(crate) fn receive(&mut self, wait: Duration) -> Result<bool, DriverError> {
        let ready = wait_for(&self.stream, libc::POLLIN, wait);
        let came = ready.map_err(|source| failed("waiting for the server", source))? != 0;
        if came {
            self.read()?;
        }
        Ok(came)
    }

    /// Reads the available data without waiting.
    pub(crate) fn read(&mut self) -> Result<(), DriverError> {
        if self.start > 0 {
            self.input.copy_within(self.start..self.end, 0);
        }
        self.end -= self.start;
        self.start = 0;
        if self.input.len() - self.end < READ_BYTES / 2 {
            self.input.resize(2 * self.input.len(), 0);
        }
        match self.stream.read(&mut self.input[self.end..]) {
            Ok(0) => Err(DriverError::System("the server closed the connection".into())),
            Ok(bytes) => {
                self.end += bytes;
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            Err(source) => Err(failed("reading from the server", source)),
        }
    }

    /// Sends the buffered requests and waits until `parse` returns a response.
    pub(crate) fn answer<T>(&mut self, mut parse: impl FnMut(&mut Socket) -> Option<T>) -> Result<T, DriverError> {
        self.write()?;
        loop {
            if let Some(answer) = parse(self) {
                return Ok(answer);
            }
            if !self.receive(RESPONSE_TIMEOUT)? {
                return Err(DriverError::System(format!("the server did not respond within {RESPONSE_TIMEOUT:?}")));
            }
        }
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.stream.as_raw_fd()
    }
}

fn connect(endpoint: &str) -> io::Result<TcpStream> {
    let address = endpoint.to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?;
    let socket = socket2::Socket::new(socket2::Domain::for_address(address), socket2::Type::STREAM, None)?;
    unpace_loopback(&socket, address.ip());
    socket.connect_timeout(&address.into(), RESPONSE_TIMEOUT)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

fn failed(what: &str, source: io::Error) -> DriverError {
    DriverError::Io { what: what.to_owned(), source }
}

/// Waits for one of `events`, and returns 0 on timeout. Socket timeouts in `std` are limited to the kernel's tick,
/// which is too coarse for an open loop.
fn wait_for(stream: &TcpStream, events: libc::c_short, wait: Duration) -> io::Result<libc::c_short> {
    let mut descriptor = libc::pollfd { fd: stream.as_raw_fd(), events, revents: 0 };
    if poll(std::slice::from_mut(&mut descriptor), wait) >= 0 {
        return Ok(descriptor.revents);
    }
    match io::Error::last_os_error() {
        // Report readiness: the caller tries the operation and waits again if it would block.
        error if error.kind() == io::ErrorKind::Interrupted => Ok(events),
        error => Err(error),
    }
}

#[cfg(target_os = "linux")]
pub(crate) fn poll(descriptors: &mut [libc::pollfd], wait: Duration) -> libc::c_int {
    let wait = libc::timespec {
        tv_sec: libc::time_t::try_from(wait.as_secs()).unwrap_or(libc::time_t::MAX),
        tv_nsec: libc::c_long::from(wait.subsec_nanos().cast_signed()),
    };
    // SAFETY: valid descriptors that outlive the call, a valid timespec, and no signal mask.
    unsafe {
        libc::ppoll(descriptors.as_mut_ptr(), descriptors.len() as libc::nfds_t, &raw const wait, std::ptr::null())
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn poll(descriptors: &mut [libc::pollfd], wait: Duration) -> libc::c_int {
    let wait_ms = wait.as_nanos().div_ceil(1_000_000).min(i32::MAX as u128) as libc::c_int;
    // SAFETY: valid descriptors that outlive the call.
    unsafe { libc::poll(descriptors.as_mut_ptr(), descriptors.len() as libc::nfds_t, wait_ms) }
}
