//! The login that starts each connection to a broker in secure mode.

use std::io::{self, IoSlice};
use std::time::{Duration, Instant};

use walrus_common::records::PREFIX_BYTES;
use walrus_security::sasl::FAILURE_DELAY;
use walrus_security::{Password, Secret};

use crate::client::unexpected;
use crate::connection::{ClientConfig, Connection};
use crate::error::ClientError;
use crate::protocol::Reply;
use crate::protocol::frame::put_frame;
use crate::protocol::reply::parse_session;
use crate::read_buffer::ReadBuffer;
use crate::renewal::Renewal;
use crate::token::TokenSource;

/// A user's name and password. `Debug` does not print the password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    /// The user's name, without `User:`.
    pub user: String,
    /// The password. The client sends it only over TLS or to a loopback address.
    pub password: Password,
}

/// What a connection logs in with.
#[derive(Debug)]
pub(crate) enum Credentials {
    Password(Login),
    Token(TokenSource),
}

impl Credentials {
    pub(crate) fn of(config: &ClientConfig) -> Result<Option<Self>, ClientError> {
        match (&config.login, &config.token) {
            (Some(_), Some(_)) => Err(ClientError::BadRequest("both `login` and `token` are set; remove one".into())),
            // After a space, the broker would take the rest of the name for the password.
            (Some(login), None) if login.user.is_empty() || login.user.contains(char::is_whitespace) => {
                Err(ClientError::BadRequest("a user name must not be empty or contain spaces".into()))
            }
            (Some(login), None) => Ok(Some(Credentials::Password(login.clone()))),
            (None, token) => Ok(token.clone().map(Credentials::Token)),
        }
    }

    /// Returns the request. Fails if the token source does.
    pub(crate) fn frame(&self) -> io::Result<Secret> {
        let body = Secret::new(match self {
            Credentials::Password(login) => [b"AUTH ", login.user.as_bytes(), b" ", login.password.expose()].concat(),
            Credentials::Token(source) => [b"AUTH-TOKEN ", source.fetch()?.expose()].concat(),
        });
        let mut frame = Vec::with_capacity(PREFIX_BYTES + body.expose().len());
        put_frame(&mut frame, body.expose());
        Ok(Secret::new(frame))
    }

    /// Logs in on a new connection and waits for the reply. Returns `None` if the session has no end.
    pub(crate) fn log_in(self, connection: &mut Connection, timeout: Duration) -> Result<Option<Renewal>, ClientError> {
        let addr = connection.addr.clone();
        let is_confidential = connection.stream.is_confidential();
        if !is_confidential.map_err(|source| ClientError::Connect { addr: addr.clone(), source })? {
            return Err(ClientError::PasswordNeedsTls { addr });
        }
        let frame = self.frame().map_err(|source| ClientError::Connect { addr: addr.clone(), source })?;
        let mut input = ReadBuffer::new(0);
        let sent_at = Instant::now();
        let written = connection.write_all(&mut [IoSlice::new(frame.expose())], Some(&mut input), timeout);
        let received = written.and_then(|_| connection.read_frame(&mut input, timeout.saturating_add(FAILURE_DELAY)));
        // None of the caller's requests has been sent, so a retry is safe.
        let body_bytes = received.map_err(|error| {
            let source = match error {
                ClientError::Closed { .. } => io::Error::new(
                    io::ErrorKind::ConnectionAborted,
                    "the broker closed the connection during the login; it may be starting, so try again",
                ),
                ClientError::TimedOut { .. } => io::Error::new(io::ErrorKind::TimedOut, "the login timed out"),
                ClientError::Io { source, .. } => source,
                other => return other,
            };
            ClientError::Connect { addr: addr.clone(), source }
        })?;
        let reply = &input.filled()[PREFIX_BYTES..][..body_bytes];
        if let Some(lifetime) = parse_session(reply) {
            return Ok(Some(Renewal::new(self, sent_at, lifetime)));
        }
        match Reply::parse(reply) {
            Ok(Reply::Ok) => Ok(None),
            Ok(Reply::Err { code, text }) => Err(ClientError::Rejected { code, text: text.into() }),
            _ => Err(unexpected(&addr, "AUTH")),
        }
    }
}
