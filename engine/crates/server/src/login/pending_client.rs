//! The socket and the buffer of a client that has not been admitted, and the steps that both protocols share.

use std::fmt::Display;
use std::io::ErrorKind::WouldBlock;
use std::io::{self};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::net::reset_on_close;
use walrus_common::records::PREFIX_BYTES;
use walrus_context::access::{audit, reject_login};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_security::access::AccessSnapshot;
use walrus_security::sasl::{LoginError, Mechanism};
use walrus_security::token::LOGIN_BYTES_MAX;
use walrus_security::{Principal, Stream};

use super::port::{Admission, Port, not_caught_up};
use crate::connection::close_gracefully;
use crate::detect_protocol::{Protocol, classify, is_tls};
use crate::kafka::clients::Abilities;
use crate::{kafka, text};

/// Maximum size of the buffer, and so of a request before the login, unless the listener takes tokens.
const BUFFER_BYTES: usize = 16 << 10;
/// Maximum size of one read. The buffer grows only as bytes arrive.
const READ_BYTES: usize = 4 << 10;
/// Maximum number of requests that a client may send until it has logged in. A login needs at most five. The limit
/// bounds the CPU time that an unauthenticated connection can use.
const REQUESTS_MAX: usize = 32;

/// A client that has not been admitted. A method that returns `None` has ended the connection.
pub(crate) struct PendingClient<'a> {
    pub port: &'a Arc<Port>,
    pub(super) host: IpAddr,
    pub(super) stream: Stream,
    /// The unhandled input.
    pub(super) bytes: Vec<u8>,
    /// When the first byte of `bytes` arrived. While there is none, it is when the wait for it began.
    pub(super) since: Instant,
    requests: usize,
    /// What a Kafka client has reported before its login. It does not report that again afterwards.
    pub abilities: Abilities,
}

/// The users that one login is checked against.
pub(crate) struct Attempt {
    pub access: Arc<AccessSnapshot>,
    /// False if `access` may be from before the node caught up with the cluster.
    is_current: bool,
}

impl Attempt {
    pub(crate) fn begin(port: &Port) -> Self {
        let metadata = &port.broker.context.metadata;
        // Check `caught_up` before taking the snapshot. In the other order, the node could catch up in between, and an
        // outdated snapshot would count as current.
        let is_current = metadata.caught_up().is_some();
        let access = Arc::clone(&metadata.access().borrow());
        Attempt { access, is_current }
    }
}

impl<'a> PendingClient<'a> {
    pub(super) fn new(stream: Stream, host: IpAddr, port: &'a Arc<Port>) -> Self {
        PendingClient {
            port,
            host,
            stream,
            bytes: Vec::new(),
            since: Instant::now(),
            requests: 0,
            abilities: Abilities::default(),
        }
    }

    fn buffer_bytes(&self) -> usize {
        if self.port.offers(Mechanism::OauthBearer) { LOGIN_BYTES_MAX } else { BUFFER_BYTES }
    }

    /// Reads more input. Returns `None` at its end.
    async fn read(&mut self) -> Option<()> {
        loop {
            if self.stream.is_tls() {
                // Yield before each read. Even a few bytes can take long to decrypt, and `readable` never yields while
                // the client keeps sending, so one client could otherwise occupy the thread.
                tokio::task::yield_now().await;
            }
            self.stream.readable().await.ok()?;
            match self.try_read() {
                Ok(bytes) => return (bytes > 0).then_some(()),
                Err(error) if error.kind() == WouldBlock => {}
                Err(_) => return None,
            }
        }
    }

    fn try_read(&mut self) -> io::Result<usize> {
        let room = READ_BYTES.min(self.buffer_bytes() - self.bytes.len());
        assert!(room > 0, "a full buffer ends the wait for a request");
        let mut chunk = [0; READ_BYTES];
        let bytes = self.stream.try_read(&mut chunk[..room])?;
        if self.bytes.is_empty() {
            self.since = Instant::now();
        }
        self.bytes.extend_from_slice(&chunk[..bytes]);
        self.port.broker.counters.bytes_in.fetch_add(bytes as u64, Ordering::Relaxed);
        Ok(bytes)
    }

    /// Like [`PendingClient::read`], within the idle timeout, or within the frame timeout once a request has begun.
    async fn read_in_time(&mut self) -> Result<Option<()>, tokio::time::error::Elapsed> {
        let config = &self.port.broker.context.config;
        let timeout_ms = if self.bytes.is_empty() { config.idle_timeout_ms } else { config.frame_timeout_ms };
        tokio::time::timeout_at(self.since + Duration::from_millis(timeout_ms), self.read()).await
    }

    /// Reads until the protocol is known.
    pub(super) async fn detect(&mut self) -> Option<Protocol> {
        let port = self.port;
        loop {
            if port.is_plaintext && is_tls(&self.bytes) {
                self.log_failure(format_args!(
                    "the client uses TLS, but listener {} does not; turn TLS off in the client, or use a listener with \
                     TLS, which needs --security-dir",
                    port.name
                ));
                return None;
            }
            if let Some(protocol) = classify(&self.bytes, kafka::frame_bytes_max(&port.broker.context.config)) {
                return Some(protocol);
            }
            let Ok(read) = self.read_in_time().await else {
                port.broker.counters.connection_timeouts.fetch_add(1, Ordering::Relaxed);
                return None;
            };
            read?;
        }
    }

    /// Reads until the first request is complete, fills the buffer, or fails by being too large, timing out or ending
    /// early. Such a failure is not reported here. The admitted connection reports it, as for any later request.
    pub(super) async fn wait_for_first_request(&mut self) -> Option<Protocol> {
        let protocol = self.detect().await?;
        let frame_bytes_max = self.port.broker.context.config.max_frame_bytes;
        let is_too_large = |end: usize| protocol == Protocol::Text && end - PREFIX_BYTES > frame_bytes_max;
        while self.bytes.len() < BUFFER_BYTES.min(frame_bytes_max)
            && !protocol.request_end(&self.bytes).is_some_and(|end| end <= self.bytes.len() || is_too_large(end))
            && self.read_in_time().await == Ok(Some(()))
        {}
        Some(protocol)
    }

    /// Returns the next request, without its length or line ending.
    pub(crate) async fn next_request(&mut self, protocol: Protocol) -> Option<Vec<u8>> {
        self.requests += 1;
        while self.requests <= REQUESTS_MAX {
            match protocol.request_end(&self.bytes) {
                Some(end) if end <= self.bytes.len() => {
                    let body = protocol.body(&self.bytes[..end]).to_vec();
                    self.bytes.drain(..end);
                    return Some(body);
                }
                end if end.unwrap_or(self.bytes.len() + 1) > self.buffer_bytes() => break,
                _ => self.read().await?,
            }
        }
        self.demand_login(protocol).await
    }

    pub(crate) async fn send(&mut self, reply: &[u8]) -> Option<()> {
        self.port.broker.counters.bytes_out.fetch_add(reply.len() as u64, Ordering::Relaxed);
        self.stream.send(reply).await.ok()
    }

    /// Sends a last reply, and gives the client time to read it.
    pub(crate) async fn close_with<T>(&mut self, reply: &[u8]) -> Option<T> {
        self.send(reply).await?;
        close_gracefully(&mut self.stream).await;
        None
    }

    /// Writes the reason why the client cannot log in to the audit log. `reason` must not quote the client's input,
    /// which may contain a password.
    pub(crate) fn log_failure(&self, reason: impl Display) {
        audit::login_failed(None, self.host, reason);
    }

    /// Ends the connection of a client that has sent something other than a login.
    pub(crate) async fn demand_login<T>(&mut self, protocol: Protocol) -> Option<T> {
        self.log_failure("the client sent a request without logging in; configure it with SASL, a user and a password");
        if protocol == Protocol::Kafka {
            // Close without a response, as Kafka does. Clients interpret an orderly close at this point as a SASL
            // mismatch, and report that to their user.
            return self.close_with(&[]).await;
        }
        let rejection = BrokerError::new(ErrorKind::Unauthenticated, "log in first, with AUTH <user> <password>");
        self.reject(protocol, &rejection).await
    }

    /// Ends the connection with an error. A text client receives the error. The Kafka protocol has no response for it,
    /// so a Kafka client gets a TCP reset, which makes it try another node.
    pub(crate) async fn reject<T>(&mut self, protocol: Protocol, rejection: &BrokerError) -> Option<T> {
        if protocol == Protocol::Kafka {
            reset_on_close(self.stream.socket());
            return None;
        }
        self.close_with(&text::lone_reply(Err(rejection), protocol == Protocol::Lines)).await
    }

    /// Admits the client if its login was valid. `received` is when its last message arrived. Only the error
    /// `Unauthenticated` is final; the client should retry after any other.
    pub(crate) async fn conclude(
        &self,
        attempt: &Attempt,
        checked: Result<Principal, LoginError>,
        mechanism: &str,
        received: Instant,
    ) -> Result<Admission, BrokerError> {
        let user = checked.as_ref().map_or_else(|error| error.user.as_deref(), |principal| Some(principal.name()));
        // Until this node has caught up, its users may be out of date, so it could accept an old password or reject a
        // new one. Return the same retriable error whether or not the password has matched.
        if !attempt.is_current && user != Some(Principal::ADMIN) {
            return Err(not_caught_up(user, self.host));
        }
        match checked {
            Ok(principal) => self.port.admit(Some(principal), self.host, mechanism),
            Err(error) => Err(reject_login(&error, self.host, received).await),
        }
    }
}
