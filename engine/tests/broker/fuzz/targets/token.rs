//! The target for OAUTHBEARER messages and tokens.

use tokio::runtime::Builder;
use walrus_security::access::Access;
use walrus_security::sasl::{Logins, Mechanism};
use walrus_security::token::sasl_message;
use walrus_security::{Password, check_user_name};
use walrus_testkit::oauth::{SigningKey, issuer};

use super::allocation::within;
use super::{Target, contains};

/// Handles the input as an OAUTHBEARER message. Then signs its first line as a header and the rest as the claims,
/// because no mutation survives a signature: once with a foreign key, and once with the issuer's.
pub fn start() -> Target {
    let [key, foreign] = ["k", "k"].map(SigningKey::ed25519);
    let logins = Logins::new(&Password::new("unused")).expect("a valid password");
    let logins = logins.with_issuers([issuer("provider", "", &[key.jwk()])]);
    let access = Access::default();
    Box::new(move |input| {
        let runtime = Builder::new_current_thread().build().expect("a runtime");
        let log_in = |message: &[u8]| {
            let mut server = logins.start(Mechanism::OauthBearer);
            let step = within((64 << 10) + 256 * message.len(), || runtime.block_on(server.step(message, &access)));
            step.ok().and_then(|step| step.principal)
        };
        let mut lines = input.splitn(2, |byte| *byte == b'\n');
        let header = lines.next().unwrap_or_default();
        let claims = lines.next().unwrap_or_default();
        let signed_by = |key: &SigningKey| log_in(sasl_message(key.raw_token(header, claims).as_bytes()).expose());
        assert_eq!(log_in(input), None, "logged in without a signature");
        assert_eq!(signed_by(&foreign), None, "logged in with a foreign key");
        let Some(principal) = signed_by(&key) else { return false };
        assert!(!principal.is_admin() && check_user_name(principal.name()).is_ok(), "logged in as {principal}");
        let has_claims = ["\"provider\"", "\"walrus\"", "\"exp\""].iter().all(|text| contains(claims, text));
        assert!(has_claims || contains(claims, "\\u"), "logged in without the required claims");
        true
    })
}
