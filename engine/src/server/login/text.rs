//! The login of the text protocol: any number of `PING`s, then `AUTH <user> <password>`.
//!
//! The requests are matched here rather than parsed, so that unauthenticated clients reach no other parser, and no
//! error can quote a password.

use tokio::time::Instant;
use walrus_security::Password;
use walrus_security::sasl::Logins;

use super::pending_client::{Attempt, PendingClient};
use super::port::Admission;
use crate::error::{BrokerError, ErrorKind};
use crate::server::detect_protocol::Protocol;
use crate::server::text::lone_reply;

/// Serves the client until it has logged in. Returns `None` if the connection has ended instead.
pub(super) async fn log_in(client: &mut PendingClient<'_>, protocol: Protocol, logins: &Logins) -> Option<Admission> {
    let ok = lone_reply(Ok(()), protocol == Protocol::Lines);
    let request = loop {
        match client.next_request(protocol).await? {
            request if request == b"PING" => client.send(&ok).await?,
            request if request.is_empty() && protocol == Protocol::Lines => {}
            request => break request,
        }
    };
    let Some((user, password)) = parse_auth(&request) else { return client.demand_login(protocol).await };
    if !client.port.is_confidential {
        let text = "AUTH needs TLS or a loopback listener; connect to one, and change the password that was just sent";
        client.log_failure(text);
        return client.reject(protocol, &BrokerError::new(ErrorKind::Unauthenticated, text)).await;
    }
    let (attempt, received) = (Attempt::begin(client.port), Instant::now());
    let checked = logins.check_password(user, password, &attempt.access).await;
    match client.conclude(&attempt, checked, "AUTH", received).await {
        Ok(admission) => client.send(&ok).await.map(|()| admission),
        Err(rejection) => client.reject(protocol, &rejection).await,
    }
}

/// Returns the user and the password, which is the rest of the request and may contain spaces.
fn parse_auth(request: &[u8]) -> Option<(&str, Password)> {
    let mut words = request.strip_prefix(b"AUTH ")?.splitn(2, |byte| *byte == b' ');
    Some((str::from_utf8(words.next()?).ok()?, Password::new(words.next()?)))
}
