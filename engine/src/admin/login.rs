//! HTTP Basic authentication.

use std::net::IpAddr;

use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::{HeaderMap, StatusCode, header};
use tokio::time::{Instant, sleep_until};
use walrus_security::sasl::{FAILURE_DELAY, FAILURE_TEXT};
use walrus_security::{Password, Principal, Secret};

use super::Admin;
use super::routes::Failure;
use crate::access::{Session, audit};

impl Admin {
    /// Returns the session of a request's sender. Every request carries the password, and is checked against the
    /// current users.
    pub(super) async fn log_in(&self, headers: &HeaderMap, host: IpAddr) -> Result<Session, Failure> {
        let Some(security) = &self.broker.security else { return Ok(Session::open()) };
        let metadata = &self.broker.context.metadata;
        let received = Instant::now();
        let Some((user, password)) = credentials(headers) else {
            return Err(Failure(StatusCode::UNAUTHORIZED, "log in with HTTP Basic authentication".to_owned()));
        };
        if user != Principal::ADMIN && metadata.caught_up().is_none() {
            let text =
                "this node serves only admin until it has caught up with the cluster; retry, or use another node";
            return Err(Failure(StatusCode::SERVICE_UNAVAILABLE, text.to_owned()));
        }
        let access = metadata.access().borrow().clone();
        if let Some(principal) = self.passwords.find(&user, &password, &access) {
            return Ok(Session::new(metadata, principal, host));
        }
        match security.logins.for_client(host).check_password(&user, password.clone(), &access).await {
            Ok(principal) => {
                self.passwords.insert(&principal, &password, &access);
                audit::login(&principal, host, "HTTP Basic");
                Ok(Session::new(metadata, principal, host))
            }
            Err(error) => {
                audit::login_failed(error.user.as_deref(), host, error.reason);
                sleep_until(received + FAILURE_DELAY).await;
                Err(Failure(StatusCode::UNAUTHORIZED, FAILURE_TEXT.to_owned()))
            }
        }
    }
}

fn credentials(headers: &HeaderMap) -> Option<(String, Password)> {
    let (scheme, encoded) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let pair =
        Secret::new(BASE64_STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?);
    let mut parts = pair.expose().splitn(2, |byte| *byte == b':');
    Some((str::from_utf8(parts.next()?).ok()?.to_owned(), Password::new(parts.next()?)))
}
