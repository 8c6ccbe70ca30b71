//! One TCP connection to a broker: connecting, failing over, writing requests and reading frames.

use std::io::{self, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};
use walrus_common::platform::net::unpace_loopback;
use walrus_common::records::PREFIX_BYTES;
use walrus_security::tls::{ClientStream, ClientTls};

use crate::error::ClientError;
use crate::login::{Credentials, Login};
use crate::protocol::frame::Frames;
use crate::protocol::{ErrorCode, Reply, Request, Retry};
use crate::read_buffer::ReadBuffer;
use crate::renewal::Renewal;
use crate::socket::{Interest, wait_until_ready};
use crate::token::TokenSource;

/// Maximum size of a reply. The buffer grows only as bytes arrive.
const MAX_REPLY_BYTES: usize = 1 << 30;

/// The broker address, timeouts and credentials of a client.
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// `host:port` of any node, or of several nodes separated by commas. Default `127.0.0.1:9091`.
    ///
    /// With several nodes, each new connection goes to the first one that is ready. `Client` and `Reader` reconnect
    /// after `NotReady` or `Timeout`, so a retried request leaves a node that is cut off from its cluster.
    pub addr: String,
    /// Timeout for each step of connecting: TCP, TLS and the login. Default 5 s.
    pub connect_timeout: Duration,
    /// Timeout for sending a request, and for receiving its reply. Default 30 s.
    pub request_timeout: Duration,
    /// The trusted CAs and the client's certificate. A node's certificate must include its host in `addr`. Default:
    /// plaintext.
    pub tls: Option<ClientTls>,
    /// The user as whom each connection logs in. Default: no login.
    pub login: Option<Login>,
    /// Supplies OAuth tokens, in place of `login`. They are sent only over TLS or to a loopback address. If the source
    /// fails, so does connecting, with [`ClientError::Connect`]. Default: none.
    pub token: Option<TokenSource>,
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
            tls: None,
            login: None,
            token: None,
        }
    }

    fn has_several_nodes(&self) -> bool {
        self.addr.contains(',')
    }

    /// Returns true if the broker closes the connection after this reply, or if another node may do better.
    pub(crate) fn should_reconnect(&self, reply: &[u8]) -> bool {
        match Reply::parse(reply) {
            Ok(Reply::Err { code: ErrorCode::Unauthenticated, .. }) => true,
            Ok(Reply::Err { code: ErrorCode::NotReady | ErrorCode::Timeout, .. }) => self.has_several_nodes(),
            _ => false,
        }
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
    pub(crate) stream: ClientStream,
    pub(crate) addr: String,
    /// The node's position in [`ClientConfig::addr`].
    pub(crate) index: usize,
    /// `None` if the session has no end.
    renewal: Option<Arc<Renewal>>,
}

impl Connection {
    /// Connects to the first configured node that is ready, or else to the first one that responds.
    pub(crate) fn open(config: &ClientConfig) -> Result<Self, ClientError> {
        Self::reopen(config, None)
    }

    /// Like [`Connection::open`], to replace a connection to the node at index `previous`. A user who may not ask
    /// whether a node is ready gets the nodes in turn.
    pub(crate) fn reopen(config: &ClientConfig, previous: Option<usize>) -> Result<Self, ClientError> {
        if !config.has_several_nodes() {
            return Self::open_node(&config.addr, 0, config);
        }
        let mut fallback = Err(ClientError::Refused { addr: config.addr.clone() });
        for (index, addr) in config.addr.split(',').enumerate() {
            let probed = Self::open_node(addr.trim(), index, config)
                .and_then(|mut connection| Ok((connection.is_ready(config.connect_timeout)?, connection)));
            match probed {
                Ok((is_ready, connection)) if is_ready.unwrap_or(Some(index) > previous) => return Ok(connection),
                // The other nodes have the same users.
                Err(error) if error.code() == Some(ErrorCode::Unauthenticated) => return Err(error),
                // A node that is down must not hide a wrong configuration.
                Err(_) if fallback.as_ref().is_err_and(is_misconfigured) => {}
                probed => fallback = fallback.or(probed.map(|(_, connection)| connection)),
            }
        }
        fallback
    }

    /// Asks the node whether it serves requests. Returns `None` if the user may not know.
    fn is_ready(&mut self, timeout: Duration) -> Result<Option<bool>, ClientError> {
        let mut request = Vec::new();
        let mut input = ReadBuffer::new(16 << 10);
        Request::Metrics.encode(&mut request);
        self.write_all(&mut [IoSlice::new(&request)], None, timeout)?;

        let body_bytes = self.read_frame(&mut input, timeout)?;
        let body = &input.filled()[PREFIX_BYTES..][..body_bytes];
        if matches!(Reply::parse(body), Ok(Reply::Err { code: ErrorCode::Forbidden, .. })) {
            return Ok(None);
        }
        let metrics = serde_json::from_slice::<serde_json::Value>(body);
        Ok(Some(metrics.is_ok_and(|metrics| metrics["walrus"]["ready"] == true)))
    }

    fn open_node(addr: &str, index: usize, config: &ClientConfig) -> Result<Self, ClientError> {
        let failed = |source: io::Error| match source.kind() {
            io::ErrorKind::InvalidData => ClientError::Tls { addr: addr.into(), source },
            _ => ClientError::Connect { addr: addr.into(), source },
        };
        let socket = connect(addr, config.connect_timeout)?;
        let stream = match &config.tls {
            Some(tls) => tls.connect_to(addr, socket, config.connect_timeout).map_err(failed)?,
            None => socket.into(),
        };
        stream.socket().set_nodelay(true).and_then(|()| stream.socket().set_nonblocking(true)).map_err(failed)?;
        let mut connection = Connection { stream, addr: addr.into(), index, renewal: None };
        if let Some(credentials) = Credentials::of(config)? {
            connection.renewal = credentials.log_in(&mut connection, config.connect_timeout)?.map(Arc::new);
        }
        Ok(connection)
    }

    /// Returns a second handle to the same socket.
    pub(crate) fn try_clone(&self) -> Result<Self, ClientError> {
        let stream = self.stream.try_clone().map_err(|source| self.io(source))?;
        Ok(Connection { stream, addr: self.addr.clone(), index: self.index, renewal: self.renewal.clone() })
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

    /// Sends the bytes that TLS still holds, without blocking. Returns false if the socket is full.
    fn try_flush(&mut self) -> Result<bool, ClientError> {
        match self.stream.flush() {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(self.io(error)),
        }
    }

    /// Reads into `buffer` without blocking. Returns false if no data was available.
    pub(crate) fn try_read(&mut self, buffer: &mut ReadBuffer) -> Result<bool, ClientError> {
        loop {
            match self.stream.read(buffer.space()) {
                Ok(0) => {
                    return Err(self.explain(buffer, ClientError::Closed { addr: self.addr.clone() }));
                }
                Ok(read_bytes) => {
                    buffer.advance(read_bytes);
                    return Ok(true);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(self.explain(buffer, self.io(error))),
            }
        }
    }

    /// Waits until the socket is ready for `interest`. Returns false on timeout.
    pub(crate) fn wait(&self, interest: Interest, timeout: Duration) -> Result<bool, ClientError> {
        if interest != Interest::Write && self.stream.has_input() {
            return Ok(true);
        }
        wait_until_ready(self.stream.socket(), interest, timeout).map_err(|source| self.io(source))
    }

    /// Writes all of `pieces`, reading into `replies` meanwhile so that client and broker cannot deadlock. They
    /// must be whole requests, because a login that is due is written before them.
    ///
    /// Returns false, instead of an error, if the broker closed the connection after sending a reply. That reply may
    /// explain why, so the caller should read it.
    pub(crate) fn write_all(
        &mut self,
        pieces: &mut [IoSlice<'_>],
        mut replies: Option<&mut ReadBuffer>,
        timeout: Duration,
    ) -> Result<bool, ClientError> {
        let renewal = self.renewal.as_deref().filter(|_| pieces.iter().any(|piece| !piece.is_empty()));
        let logged_in = match renewal.and_then(Renewal::due_login) {
            Some(login) => self.try_write_all(&mut [IoSlice::new(login.expose())], replies.as_deref_mut(), timeout),
            None => Ok(()),
        };
        let written = logged_in.and_then(|()| self.try_write_all(pieces, replies.as_deref_mut(), timeout));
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
        loop {
            if !pieces.is_empty() {
                let written = self.try_write(pieces)?;
                IoSlice::advance_slices(&mut pieces, written);
                if written > 0 {
                    continue;
                }
            } else if self.try_flush()? {
                return Ok(());
            }
            let interest = if replies.is_some() { Interest::Either } else { Interest::Write };
            if !self.wait(interest, deadline.saturating_duration_since(Instant::now()))? {
                return Err(self.timed_out(timeout));
            }
            if let Some(replies) = replies.as_deref_mut() {
                self.try_read(replies)?;
            }
        }
    }

    /// Reads until `buffer` starts with a complete frame, and returns the length of its body.
    pub(crate) fn read_frame(&mut self, buffer: &mut ReadBuffer, timeout: Duration) -> Result<usize, ClientError> {
        let deadline = deadline(timeout);
        loop {
            let mut frames = Frames::new(buffer.filled(), MAX_REPLY_BYTES);
            match frames.next() {
                Some(Ok(body)) if self.accept_renewal(body) => {
                    let frame_bytes = PREFIX_BYTES + body.len();
                    buffer.consume(frame_bytes);
                    continue;
                }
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

    /// Returns true if `reply` confirms a login that [`Connection::write_all`] has added, and must be skipped.
    #[inline]
    pub(crate) fn accept_renewal(&self, reply: &[u8]) -> bool {
        self.renewal.as_ref().is_some_and(|renewal| renewal.accept(reply))
    }

    /// Returns true if the broker has closed this idle connection or sent unsolicited bytes.
    pub(crate) fn is_stale(&self) -> bool {
        let nothing_there = |error: io::Error| error.kind() == io::ErrorKind::WouldBlock;
        !self.stream.peek().is_err_and(nothing_there)
    }

    /// Replaces `error` if all that the broker sent is a TLS alert, which is how a TLS port answers plaintext.
    pub(crate) fn explain(&self, input: &ReadBuffer, error: ClientError) -> ClientError {
        match input.filled() {
            [0x15, 0x03, _, 0x00, 0x02, _, _] => ClientError::TlsRequired { addr: self.addr.clone() },
            _ => error,
        }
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
            // In TLS 1.3, the first read reports that the broker has rejected the client's certificate.
            io::ErrorKind::InvalidData => ClientError::Tls { addr, source },
            _ => ClientError::Io { addr, source },
        }
    }
}

fn is_misconfigured(error: &ClientError) -> bool {
    error.retry() == Retry::FailsAgain && !matches!(error, ClientError::Resolve { .. })
}

/// Connects to the first address of the host that accepts.
fn connect(node: &str, timeout: Duration) -> Result<TcpStream, ClientError> {
    let addr = || node.to_owned();
    let resolve = |source| ClientError::Resolve { addr: addr(), source };
    let candidates: Vec<SocketAddr> = node.to_socket_addrs().map_err(resolve)?.collect();
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the host has no address");
    for candidate in candidates {
        match connect_to(candidate, timeout) {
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
