//! The handling of a failed login, which all ports share.

use std::net::IpAddr;

use tokio::time::{Instant, sleep_until};
use walrus_security::sasl::{Disclosure, FAILURE_DELAY, FAILURE_TEXT, LoginError};

use super::audit;
use crate::error::{BrokerError, ErrorKind};

/// Audits a failed login whose last message arrived at `received`, and returns the error for the client:
/// `Unauthenticated`, or `NotReady` if the client should retry. If the reason must not be disclosed, it first waits
/// until a fixed time after `received`, so that the timing does not reveal the reason either.
pub async fn reject_login(error: &LoginError, host: IpAddr, received: Instant) -> BrokerError {
    audit::login_failed(error.user.as_deref(), host, error.reason);
    match error.disclosure {
        Disclosure::Nothing => {
            sleep_until(received + FAILURE_DELAY).await;
            BrokerError::new(ErrorKind::Unauthenticated, FAILURE_TEXT)
        }
        Disclosure::Text(text) => {
            BrokerError::new(ErrorKind::Unauthenticated, format!("Authentication failed: {text}"))
        }
        Disclosure::Undecided => BrokerError::not_ready(error.reason),
    }
}
