//! One TCP connection to a broker: connecting, failing over, writing requests and reading frames.

use std::io::{self, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};
use walrus_common::platform::net::unpace_loopback;
use walrus_common::records::PREFIX_BYTES;

use crate::error::ClientError;
use crate::protocol::frame::Frames;
use crate::protocol::{ErrorCode, Reply, Request};
use crate::read_buffer::ReadBuffer;
use crate::socket::{Interest, wait_until_ready};

/// Maximum size of a reply. The buffer grows only as bytes arrive.
const MAX_REPLY_BYTES: usize = 1 << 30;

/// The broker address and timeouts of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientConfig {
    /// `host:port` of any node, or of several nodes separated by commas. Default `127.0.0.1:9091`.
    ///
    /// With several nodes, each new connection goes to the first one that is ready. `Client` and `Reader` reconnect
    /// after `NotReady` or `Timeout`, so a retried request leaves a node that is cut off from its cluster.
    pub addr: String,
    /// Timeout for connecting. Default 5 s.
    pub connect_timeout: Duration,
    /// Timeout for sending a request, and for receiving its reply. Default 30 s.
    pub request_timeout: Duration,
}

impl Default for ClientConfig {
    fn default() -> Self {
        ClientConfig::new("127.0.0.1:9091")
    }
}

impl ClientConfig {
    /// Creates a configuration with this address and the default timeouts.
    pub fn new(addr: impl Into<String>) -> Self {
        ClientConfig {
            addr: addr.into(),
            connect_timeout: Duration::from_secs(5),
            request_timeout: Duration::from_secs(30),
        }
    }

    fn has_several_nodes(&self) -> bool {
        self.addr.contains(',')
    }

    /// Returns true if another node may do better than the one that sent this reply.
    pub(crate) fn should_fail_over(&self, reply: &[u8]) -> bool {
        self.has_several_nodes()
            && matches!(Reply::parse(reply), Ok(Reply::Err { code: ErrorCode::NotReady | ErrorCode::Timeout, .. }))
    }
}

/// Returns the deadline for a timeout that starts now. Caps it at a year, so that [`Duration::MAX`] does not overflow.
pub(crate) fn deadline(timeout: Duration) -> Instant {
    const YEAR: Duration = Duration::from_hours(365 * 24);
    Instant::now() + timeout.min(YEAR)
}

/// A non-blocking socket with explicit waits, so that a sender can read replies while its writes are blocked.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) stream: TcpStream,
    pub(crate) addr: String,
}

impl Connection {
    /// Connects to the first configured node that is ready, or else to the first one that responds.
    pub(crate) fn open(config: &ClientConfig) -> Result<Self, ClientError> {
        if !config.has_several_nodes() {
            return Self::open_node(config);
        }
        let mut fallback = Err(ClientError::Refused { addr: config.addr.clone() });
        for addr in config.addr.split(',') {
            let probed = Self::open_node(&ClientConfig { addr: addr.trim().into(), ..*config })
                .and_then(|mut connection| Ok((connection.is_ready(config.connect_timeout)?, connection)));
            match probed {
                Ok((true, connection)) => return Ok(connection),
                probed => fallback = fallback.or(probed.map(|(_, connection)| connection)),
            }
        }
        fallback
    }

    /// Asks the node whether it serves requests.
    fn is_ready(&mut self, timeout: Duration) -> Result<bool, ClientError> {
        let (mut request, mut input) = (Vec::new(), ReadBuffer::new(16 << 10));
        Request::Metrics.encode(&mut request);
        self.write_all(&mut [IoSlice::new(&request)], None, timeout)?;
        let body_bytes = self.read_frame(&mut input, timeout)?;
        let metrics = serde_json::from_slice::<serde_json::Value>(&input.filled()[PREFIX_BYTES..][..body_bytes]);
        Ok(metrics.is_ok_and(|metrics| metrics["walrus"]["ready"] == true))
    }

    fn open_node(config: &ClientConfig) -> Result<Self, ClientError> {
        let stream = connect(config)?;
        let ready = stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true));
        ready.map_err(|source| ClientError::Connect { addr: config.addr.clone(), source })?;
        Ok(Connection { stream, addr: config.addr.clone() })
    }

    /// Returns a second handle to the same socket.
    pub(crate) fn try_clone(&self) -> Result<Self, ClientError> {
        let stream = self.stream.try_clone().map_err(|source| self.io(source))?;
        Ok(Connection { stream, addr: self.addr.clone() })
    }

    /// Writes without blocking and returns the number of bytes written, which is 0 if the socket is full.
    pub(crate) fn try_write(&mut self, pieces: &[IoSlice<'_>]) -> Result<usize, ClientError> {
        loop {
            match self.stream.write_vectored(pieces) {
                Ok(written) => return Ok(written),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(0),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(self.io(error)),
            }
        }
    }

    /// Reads into `buffer` without blocking. Returns false if no data was available.
    pub(crate) fn try_read(&mut self, buffer: &mut ReadBuffer) -> Result<bool, ClientError> {
        loop {
            match self.stream.read(buffer.space()) {
                Ok(0) => {
                    return Err(ClientError::Closed { addr: self.addr.clone() });
                }
                Ok(read_bytes) => {
                    buffer.advance(read_bytes);
                    return Ok(true);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(self.io(error)),
            }
        }
    }

    /// Waits until the socket is ready for `interest`. Returns false on timeout.
    pub(crate) fn wait(&self, interest: Interest, timeout: Duration) -> Result<bool, ClientError> {
        wait_until_ready(&self.stream, interest, timeout).map_err(|source| self.io(source))
    }

    /// Writes all of `pieces`, reading into `replies` meanwhile so that client and broker cannot deadlock.
    ///
    /// Returns false, instead of an error, if the broker closed the connection after sending a reply. That reply may
    /// explain why, so the caller should read it.
    pub(crate) fn write_all(
        &mut self,
        pieces: &mut [IoSlice<'_>],
        mut replies: Option<&mut ReadBuffer>,
        timeout: Duration,
    ) -> Result<bool, ClientError> {
        let written = self.try_write_all(pieces, replies.as_deref_mut(), timeout);
        if let (Err(ClientError::Closed { .. }), Some(replies)) = (&written, replies) {
            while self.try_read(replies).is_ok_and(|more| more) {}
            if !replies.filled().is_empty() {
                return Ok(false);
            }
        }
        written.map(|()| true)
    }

    fn try_write_all(
        &mut self,
        mut pieces: &mut [IoSlice<'_>],
        mut replies: Option<&mut ReadBuffer>,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        let deadline = deadline(timeout);
        // Drop leading empty slices, so that an empty list means that everything is written.
        IoSlice::advance_slices(&mut pieces, 0);
        while !pieces.is_empty() {
            let written = self.try_write(pieces)?;
            IoSlice::advance_slices(&mut pieces, written);
            if written > 0 {
                continue;
            }
            let interest = if replies.is_some() { Interest::Either } else { Interest::Write };
            if !self.wait(interest, deadline.saturating_duration_since(Instant::now()))? {
                return Err(self.timed_out(timeout));
            }
            if let Some(replies) = replies.as_deref_mut() {
                self.try_read(replies)?;
            }
        }
        Ok(())
    }

    /// Reads until `buffer` starts with a complete frame, and returns the length of its body.
    pub(crate) fn read_frame(&mut self, buffer: &mut ReadBuffer, timeout: Duration) -> Result<usize, ClientError> {
        let deadline = deadline(timeout);
        loop {
            let mut frames = Frames::new(buffer.filled(), MAX_REPLY_BYTES);
            match frames.next() {
                Some(Ok(body)) => return Ok(body.len()),
                Some(Err(error)) => return Err(self.not_walrus(error.to_string())),
                None => buffer.expect(frames.missing()),
            }
            if self.try_read(buffer)? {
                continue;
            }
            if !self.wait(Interest::Read, deadline.saturating_duration_since(Instant::now()))? {
                return Err(self.timed_out(timeout));
            }
        }
    }

    /// Returns true if the broker has closed this idle connection or sent unsolicited bytes.
    pub(crate) fn is_stale(&self) -> bool {
        let nothing_there = |error: io::Error| error.kind() == io::ErrorKind::WouldBlock;
        !self.stream.peek(&mut [0]).is_err_and(nothing_there)
    }

    pub(crate) fn timed_out(&self, after: Duration) -> ClientError {
        ClientError::TimedOut { addr: self.addr.clone(), after }
    }

    pub(crate) fn not_walrus(&self, reason: String) -> ClientError {
        ClientError::NotWalrus { addr: self.addr.clone(), reason }
    }

    fn io(&self, source: io::Error) -> ClientError {
        let addr = self.addr.clone();
        match source.kind() {
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionAborted => {
                ClientError::Closed { addr }
            }
            _ => ClientError::Io { addr, source },
        }
    }
}

/// Connects to the first address of the host that accepts.
fn connect(config: &ClientConfig) -> Result<TcpStream, ClientError> {
    let addr = || config.addr.clone();
    let resolve = |source| ClientError::Resolve { addr: addr(), source };
    let candidates: Vec<SocketAddr> = config.addr.to_socket_addrs().map_err(resolve)?.collect();
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the host has no address");
    for candidate in candidates {
        match connect_to(candidate, config.connect_timeout) {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(match last.kind() {
        io::ErrorKind::ConnectionRefused => ClientError::Refused { addr: addr() },
        io::ErrorKind::NotFound => ClientError::Resolve { addr: addr(), source: last },
        _ => ClientError::Connect { addr: addr(), source: last },
    })
}

fn connect_to(address: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    unpace_loopback(&socket, address.ip());
    socket.connect_timeout(&address.into(), timeout)?;
    Ok(socket.into())
}
