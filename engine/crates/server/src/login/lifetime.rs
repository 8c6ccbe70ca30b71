//! Ends a session when its token or certificate expires, or after `--max-session-ms`, unless the client logs in again
//! on the same connection (KIP-368).
//!
//! Once a session has ended, the only request that it may start is that login. The expiry is checked when a request
//! arrives, not by a timer. An idle Java client logs in again only just before its next request, so a timer would close
//! its connection needlessly.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use walrus_common::platform::clock;
use walrus_config::Auth;
use walrus_context::access::{Session, audit, reject_login};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_security::Principal;
use walrus_security::sasl::{LoginError, Logins};

use super::port::{Admission, Port};

/// Minimum time between two logins of a connection. It bounds their CPU time and their lines in the audit log.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
/// Ten years. Clients convert the lifetime to nanoseconds, which must not overflow.
const LIFETIME_MS_MAX: u64 = 10 * 365 * 86_400_000;

/// Returns how long a session that begins now lasts, or `None` if it has no end. The length is zero if the token or
/// certificate has expired since it was checked, which can happen to a certificate between the TLS handshake and the
/// first request.
fn length_of(port: &Port, principal: &Principal) -> Option<Duration> {
    let left_ms = principal.expires_at_ms().map(|end| end.saturating_sub(clock::now_ms()));
    let limit_ms = port.broker.context.config.max_session_ms.filter(|_| port.auth == Auth::Sasl);
    left_ms.into_iter().chain(limit_ms).min().map(|ms| Duration::from_millis(ms.min(LIFETIME_MS_MAX)))
}

impl Admission {
    /// Returns the length of the session to announce to the client, or `None` if it has no end.
    pub(crate) fn lifetime(&self, port: &Port) -> Option<Duration> {
        length_of(port, self.session.principal()?)
    }
}

/// The time limit of one connection's session.
#[derive(Clone)]
pub(crate) struct Lifetime {
    port: Arc<Port>,
    principal: Principal,
    host: IpAddr,
    began_at: Instant,
    length: Duration,
}

impl Lifetime {
    /// Returns `None` if the session has no end.
    pub(crate) fn begin(port: &Arc<Port>, session: &Session) -> Option<Self> {
        let principal = session.principal()?;
        Some(Lifetime {
            length: length_of(port, principal)?,
            port: Arc::clone(port),
            principal: principal.clone(),
            host: session.host()?,
            began_at: Instant::now(),
        })
    }

    pub(crate) fn length(&self) -> Duration {
        self.length
    }

    /// Returns the `Logins` that verifies this client's credentials when it logs in again.
    pub(crate) fn logins(&self) -> Logins {
        self.port.broker.security.as_ref().expect("sessions end only in secure mode").logins.for_client(self.host)
    }

    /// Returns false for a client with a certificate, which has to connect again.
    pub(crate) fn is_renewable(&self) -> bool {
        self.port.auth == Auth::Sasl
    }

    /// Fails with `Unauthenticated` if the session has ended. The caller must then close the connection.
    pub(crate) fn check(&self) -> Result<(), BrokerError> {
        if self.began_at.elapsed() < self.length {
            return Ok(());
        }
        let text = "the session has expired; log in again with current credentials";
        Err(self.reject(text))
    }

    /// Returns the new lifetime after the client has logged in again. `checked` is the result of verifying its
    /// credentials, and `received` is when its last message arrived. After an error the caller must close the
    /// connection. The client may retry after any error except `Unauthenticated`.
    pub(crate) async fn renew(
        self,
        checked: Result<Principal, LoginError>,
        received: Instant,
    ) -> Result<Self, BrokerError> {
        let principal = match checked {
            Ok(principal) if principal == self.principal => principal,
            // The connection's permissions, quotas and pending requests belong to its first user.
            Ok(_) => return Err(self.reject("a connection cannot change its user; open a new one")),
            Err(error) => return Err(reject_login(&error, self.host, received).await),
        };
        sleep_until(self.began_at + RENEWAL_INTERVAL).await;
        audit::login(&principal, self.host, "re-authentication");
        let length = length_of(&self.port, &principal).unwrap_or(self.length);
        Ok(Lifetime { began_at: Instant::now(), length, ..self })
    }

    /// Writes the reason why the session cannot continue to the audit log, and returns the error for the client.
    #[cold]
    pub(crate) fn reject(&self, text: &'static str) -> BrokerError {
        audit::login_failed(Some(self.principal.name()), self.host, text);
        BrokerError::new(ErrorKind::Unauthenticated, text)
    }
}
