//! The login of the text protocol: any number of `PING`s, then `AUTH <user> <password>` or `AUTH-TOKEN <token>`.
//!
//! The requests are matched here rather than parsed, so that unauthenticated clients reach no other parser, and no
//! error can quote a password.

use tokio::time::Instant;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_security::sasl::{LoginError, Logins};
use walrus_security::token::LOGIN_BYTES_MAX;
use walrus_security::{Password, Principal};

use super::pending_client::{Attempt, PendingClient};
use super::port::Admission;
use crate::detect_protocol::Protocol;
use crate::text::lone_reply;

/// Serves the client until it has logged in. Returns `None` if the connection has ended instead.
pub(super) async fn log_in(client: &mut PendingClient<'_>, protocol: Protocol, logins: &Logins) -> Option<Admission> {
    let ok = lone_reply(Ok(None), protocol == Protocol::Lines);
    let request = loop {
        match client.next_request(protocol).await? {
            request if request == b"PING" => client.send(&ok).await?,
            request if request.is_empty() && protocol == Protocol::Lines => {}
            request => break request,
        }
    };

    let Some(credentials) = Credentials::parse(&request) else { return client.demand_login(protocol).await };
    if !client.port.is_confidential {
        let text = "AUTH needs TLS or a loopback listener; connect to one, and change the secret that was just sent";
        client.log_failure(text);
        return client.reject(protocol, &BrokerError::new(ErrorKind::Unauthenticated, text)).await;
    }

    let attempt = Attempt::begin(client.port);
    let received = Instant::now();
    let checked = credentials.check(logins, &attempt).await;
    match client.conclude(&attempt, checked, credentials.verb(), received).await {
        Ok(admission) => {
            let reply = lone_reply(Ok(admission.lifetime(client.port)), protocol == Protocol::Lines);
            client.send(&reply).await.map(|()| admission)
        }
        Err(rejection) => client.reject(protocol, &rejection).await,
    }
}

/// The arguments of a login.
#[derive(Clone, Copy)]
pub(crate) enum Credentials<'a> {
    Password { user: &'a str, password: &'a [u8] },
    Token(&'a [u8]),
}

impl<'a> Credentials<'a> {
    /// Returns `None` if the request is not a login. A password is the rest of the request, and may contain spaces.
    pub(crate) fn parse(request: &'a [u8]) -> Option<Self> {
        if request.len() > LOGIN_BYTES_MAX {
            return None;
        }
        if let Some(token) = request.strip_prefix(b"AUTH-TOKEN ") {
            return Some(Credentials::Token(token));
        }
        let mut words = request.strip_prefix(b"AUTH ")?.splitn(2, |byte| *byte == b' ');
        Some(Credentials::Password { user: str::from_utf8(words.next()?).ok()?, password: words.next()? })
    }

    fn verb(self) -> &'static str {
        match self {
            Credentials::Password { .. } => "AUTH",
            Credentials::Token(_) => "AUTH-TOKEN",
        }
    }

    pub(crate) async fn check(self, logins: &Logins, attempt: &Attempt) -> Result<Principal, LoginError> {
        match self {
            Credentials::Password { user, password } => {
                logins.check_password(user, Password::new(password), &attempt.access).await
            }
            Credentials::Token(token) => logins.check_token(token, &attempt.access).await,
        }
    }
}
