//! HTTP authentication, with a password (Basic) or a token (Bearer).

use std::collections::HashSet;
use std::net::IpAddr;

use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::{HeaderMap, StatusCode, header};
use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_context::access::{Session, audit, reject_login};
use walrus_context::error::ErrorKind;
use walrus_security::sasl::LoginError;
use walrus_security::{Password, Principal, Secret};

use super::Admin;
use super::routes::Failure;

/// Maximum number of entries in [`AuditedTokens`].
const AUDITED_TOKENS_MAX: usize = 1000;

/// The users and expiry times of recent tokens, so that the audit log gets a line per token and not per request.
#[derive(Default)]
pub(super) struct AuditedTokens(Mutex<HashSet<(Principal, Option<u64>)>>);

impl AuditedTokens {
    /// Returns true if the token is new.
    fn insert(&self, principal: &Principal) -> bool {
        let mut tokens = self.0.lock();
        if tokens.len() >= AUDITED_TOKENS_MAX {
            tokens.clear();
        }
        tokens.insert((principal.clone(), principal.expires_at_ms()))
    }
}

impl Admin {
    /// Returns the session of a request's sender. Every request carries its credentials, and is checked against the
    /// current users.
    pub(super) async fn log_in(&self, headers: &HeaderMap, host: IpAddr) -> Result<Session, Failure> {
        let Some(security) = &self.broker.security else { return Ok(Session::open()) };
        let metadata = &self.broker.context.metadata;
        let received = Instant::now();
        let Some((user, password)) = credentials(headers) else {
            return Err(Failure(
                StatusCode::UNAUTHORIZED,
                "log in with HTTP Basic or Bearer authentication".to_owned(),
            ));
        };
        if user != Principal::ADMIN && metadata.caught_up().is_none() {
            let text =
                "this node serves only admin until it has caught up with the cluster; retry, or use another node";
            return Err(Failure(StatusCode::SERVICE_UNAVAILABLE, text.to_owned()));
        }
        let access = metadata.access().borrow().clone();
        if user.is_empty() {
            let principal = match security.logins.check_token(password.expose(), &access).await {
                Ok(principal) => principal,
                Err(error) => return Err(reject(&error, host, received).await),
            };
            if self.tokens.insert(&principal) {
                audit::login(&principal, host, "HTTP Bearer");
            }
            return Ok(Session::new(metadata, principal, host));
        }
        if let Some(principal) = self.passwords.find(&user, &password, &access) {
            return Ok(Session::new(metadata, principal, host));
        }
        match security.logins.for_client(host).check_password(&user, password.clone(), &access).await {
            Ok(principal) => {
                self.passwords.insert(&principal, &password, &access);
                audit::login(&principal, host, "HTTP Basic");
                Ok(Session::new(metadata, principal, host))
            }
            Err(error) => Err(reject(&error, host, received).await),
        }
    }
}

async fn reject(error: &LoginError, host: IpAddr, received: Instant) -> Failure {
    let rejection = reject_login(error, host, received).await;
    let is_final = rejection.kind == ErrorKind::Unauthenticated;
    Failure(
        if is_final { StatusCode::UNAUTHORIZED } else { StatusCode::SERVICE_UNAVAILABLE },
        rejection.text.to_string(),
    )
}

/// Returns the user and the password from the `Authorization` header. A bearer token is returned as the password of an
/// empty user name, which is also how a person enters a token in a browser's login dialog.
fn credentials(headers: &HeaderMap) -> Option<(String, Password)> {
    let (scheme, encoded) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some((String::new(), Password::new(encoded.trim())));
    }
    let pair =
        Secret::new(BASE64_STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?);
    let mut parts = pair.expose().splitn(2, |byte| *byte == b':');
    Some((str::from_utf8(parts.next()?).ok()?.to_owned(), Password::new(parts.next()?)))
}
