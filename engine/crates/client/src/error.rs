//! The client's error type.

use std::io;
use std::time::Duration;

use crate::protocol::error_code::{ErrorCode, Retry};
use crate::protocol::reply::ReplyError;

/// An error from the client. Messages name the broker's address and, where possible, a remedy.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// Nothing listens at the address.
    #[error("connection refused at {addr}; is `walrus --node-id 1` running?")]
    Refused {
        /// The address that was tried.
        addr: String,
    },
    /// The address is not of the form `host:port`, or the host name does not resolve.
    #[error("cannot resolve `{addr}`: {source}; an address looks like 127.0.0.1:9091")]
    Resolve {
        /// The configured address.
        addr: String,
        /// The underlying error.
        source: io::Error,
    },
    /// Connecting failed for another reason.
    #[error("cannot connect to {addr}: {source}")]
    Connect {
        /// The address that was tried.
        addr: String,
        /// The underlying error.
        source: io::Error,
    },
    /// One side does not accept the other's certificate, or the port does not use TLS.
    #[error("TLS with {addr} failed: {source}")]
    Tls {
        /// The broker's address.
        addr: String,
        /// The cause and its remedy.
        source: io::Error,
    },
    /// The port uses TLS, and the client does not.
    #[error("{addr} accepts only TLS connections")]
    TlsRequired {
        /// The broker's address.
        addr: String,
    },
    /// The password or token was not sent, because the connection is neither encrypted nor on loopback.
    #[error("the password or token was not sent to {addr}, because a login beyond loopback needs TLS")]
    PasswordNeedsTls {
        /// The broker's address.
        addr: String,
    },
    /// The broker did not reply in time. A write may still have been stored.
    #[error("no reply from {addr} within {} ms; a write may have been stored, and `get` may have consumed a record", .after.as_millis())]
    TimedOut {
        /// The broker's address.
        addr: String,
        /// The timeout that expired.
        after: Duration,
    },
    /// The broker closed the connection.
    #[error(
        "{addr} closed the connection; an unacknowledged write may have been stored, and `get` may have consumed a record"
    )]
    Closed {
        /// The broker's address.
        addr: String,
    },
    /// Sending or receiving failed.
    #[error("connection to {addr}: {source}")]
    Io {
        /// The broker's address.
        addr: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The broker replied with `ERR`.
    #[error("{code}: {text}")]
    Rejected {
        /// The stable error code.
        code: ErrorCode,
        /// The broker's human-readable message.
        text: String,
    },
    /// The reply is not valid in the Walrus protocol.
    #[error("{addr} does not speak the Walrus protocol: {reason}")]
    NotWalrus {
        /// The broker's address.
        addr: String,
        /// What was wrong with the reply.
        reason: String,
    },
    /// The request is invalid and was not sent.
    #[error("{0}")]
    BadRequest(String),
}

impl ClientError {
    /// Returns the error code if the broker rejected the request.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            ClientError::Rejected { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// Returns whether the request can be retried.
    pub fn retry(&self) -> Retry {
        match self {
            ClientError::Rejected { code, .. } => code.retry(),
            ClientError::Refused { .. } | ClientError::Connect { .. } => Retry::Safe,
            ClientError::TimedOut { .. } | ClientError::Closed { .. } | ClientError::Io { .. } => Retry::MayRepeat,
            ClientError::Resolve { .. }
            | ClientError::NotWalrus { .. }
            | ClientError::BadRequest(_)
            | ClientError::Tls { .. }
            | ClientError::TlsRequired { .. }
            | ClientError::PasswordNeedsTls { .. } => Retry::FailsAgain,
        }
    }

    pub(crate) fn not_walrus(addr: &str, error: ReplyError) -> Self {
        ClientError::NotWalrus { addr: addr.into(), reason: error.to_string() }
    }
}
