//! Logins with signed tokens from an identity provider. `docs/oauth.md` lists the checks.
//!
//! This module does no I/O. The node fetches the keys of each [`Issuer`], and nothing in a token says from where.

mod defect;
mod issuer;

use std::time::Duration;

use walrus_common::platform::clock;

pub(crate) use self::defect::Defect;
pub use self::defect::UNTRUSTED_TEXT;
pub use self::issuer::{Issuer, KeySet, TokenRules};
use crate::access::Access;
use crate::{Principal, Secret, check_user_name, crypto};

/// How far the clocks of an issuer and a node may differ. A token is valid for this long after its `exp`.
pub const CLOCK_SKEW: Duration = Duration::from_secs(30);
/// Maximum size of a request that carries a token. Some providers list all of a user's groups in it.
pub const LOGIN_BYTES_MAX: usize = 64 << 10;

/// Returns the principal that a token proves.
pub(crate) async fn verify(issuers: &[Issuer], token: &[u8], access: &Access) -> Result<Principal, Defect> {
    let (claimed, key_id) = crypto::claimed_signer(token).ok_or(Defect::Malformed)?;
    let issuer = issuers.iter().find(|issuer| issuer.rules().issuer == claimed).ok_or(Defect::UnknownIssuer)?;
    let rules = issuer.rules();
    let claims = issuer.verify(key_id.as_deref(), token).await?;

    let expiry = claims["exp"].as_f64().ok_or(Defect::Incomplete)?;
    let expires_at_ms = ((expiry + CLOCK_SKEW.as_secs_f64()) * 1000.0) as u64;
    // The library compares whole seconds, which would admit a client to a session that has already ended.
    if expires_at_ms <= clock::now_ms() {
        return Err(Defect::Expired);
    }
    let subject = claims[rules.claim.as_str()].as_str().filter(|it| !it.is_empty()).ok_or(Defect::NoName)?;
    let name = format!("{}{subject}", rules.prefix);
    check_user_name(&name).map_err(|_| Defect::InvalidName)?;
    // Otherwise an issuer with an empty prefix could name the users of every other one.
    let is_of_other_issuer = issuers.iter().any(|other| {
        let prefix = other.rules().prefix.as_str();
        prefix.len() > rules.prefix.len() && name.starts_with(prefix)
    });
    if is_of_other_issuer || access.users.contains_key(&name) {
        return Err(Defect::TakenName);
    }
    Ok(Principal::new(&name, None).expiring_at(expires_at_ms))
}

/// Returns the message with which a client logs in through OAUTHBEARER (RFC 7628).
pub fn sasl_message(token: &[u8]) -> Secret {
    Secret::new([b"n,,\x01auth=Bearer ", token, b"\x01\x01"].concat())
}

/// Returns the authorization id, which is still escaped, and the token of such a message. Ignores its extensions.
pub(crate) fn parse_sasl_message(message: &[u8]) -> Option<(&str, &str)> {
    let (header, pairs) = str::from_utf8(message).ok()?.strip_suffix("\x01\x01")?.split_once(",\x01")?;
    let authorization_id = match header.split_once(',')? {
        ("n" | "y", "") => "",
        ("n" | "y", named) => named.strip_prefix("a=")?,
        _ => return None,
    };
    let (scheme, token) = pairs.split('\x01').find_map(|pair| pair.strip_prefix("auth="))?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some((authorization_id, token.trim()))
}
