//! The login that starts each connection to a broker in secure mode.

use std::io::{self, IoSlice};
use std::time::Duration;

use walrus_common::records::PREFIX_BYTES;
use walrus_security::sasl::FAILURE_DELAY;
use walrus_security::{Password, Secret};

use crate::client::unexpected;
use crate::connection::Connection;
use crate::error::ClientError;
use crate::protocol::Reply;
use crate::protocol::frame::put_frame;
use crate::read_buffer::ReadBuffer;

/// A user's name and password. `Debug` does not print the password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    /// The user's name, without `User:`.
    pub user: String,
    /// The password. The client sends it only over TLS or to a loopback address.
    pub password: Password,
}

impl Login {
    /// Sends `AUTH` on a new connection and waits for the reply.
    pub(crate) fn send(&self, connection: &mut Connection, timeout: Duration) -> Result<(), ClientError> {
        let addr = connection.addr.clone();
        // After a space, the broker would take the rest of the name for the password.
        if self.user.is_empty() || self.user.contains(char::is_whitespace) {
            return Err(ClientError::BadRequest("a user name must not be empty or contain spaces".into()));
        }
        let is_confidential = connection.stream.is_confidential();
        if !is_confidential.map_err(|source| ClientError::Connect { addr: addr.clone(), source })? {
            return Err(ClientError::PasswordNeedsTls { addr });
        }
        let body = Secret::new([b"AUTH ", self.user.as_bytes(), b" ", self.password.expose()].concat());
        let mut frame = Vec::with_capacity(PREFIX_BYTES + body.expose().len());
        put_frame(&mut frame, body.expose());
        let (frame, mut input) = (Secret::new(frame), ReadBuffer::new(0));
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
        match Reply::parse(&input.filled()[PREFIX_BYTES..][..body_bytes]) {
            Ok(Reply::Ok) => Ok(()),
            Ok(Reply::Err { code, text }) => Err(ClientError::Rejected { code, text: text.into() }),
            _ => Err(unexpected(&addr, "AUTH")),
        }
    }
}
