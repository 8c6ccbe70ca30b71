//! TLS, logins and access control.
//!
//! A connection passes through these parts in order:
//!
//! | Step | Module |
//! |---|---|
//! | It takes one of a bounded number of slots until it has logged in | [`login_slots`] |
//! | It completes a TLS handshake and becomes a [`Stream`] | [`tls`] |
//! | It logs in and gets a [`Principal`] | [`sasl`], [`token`] |
//! | Its requests are checked against the principal's rules | [`acl`] |
//! | Its bytes are charged to the principal's quota | [`quota`] |
//!
//! [`access`] holds the users, ACLs and quotas that the cluster replicates.
//!
//! The API is the same without the feature `crypto`, but everything that needs cryptography then fails to load.

pub mod access;
pub mod acl;
mod credential;
#[cfg_attr(not(feature = "crypto"), path = "no_crypto.rs")]
mod crypto;
mod export;
pub mod fair_share;
#[cfg(feature = "generate")]
pub mod generate;
pub mod login_slots;
mod password_cache;
mod principal;
pub mod quota;
pub mod sasl;
mod secret;
pub mod tls;
pub mod token;

pub use self::credential::{Credential, Scram};
pub use self::password_cache::PasswordCache;
pub use self::principal::{Principal, StoredPrincipal, check_user_name};
pub use self::secret::{Password, Secret};
pub use self::tls::Stream;

/// An unusable file or an invalid value. The text gives the problem and the remedy, and never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SecurityError(String);

impl SecurityError {
    fn new(text: impl Into<String>) -> Self {
        SecurityError(text.into())
    }
}

/// Fails with `problem` unless `condition` holds.
fn require(condition: bool, problem: &str) -> Result<(), SecurityError> {
    if condition { Ok(()) } else { Err(SecurityError::new(problem)) }
}

/// Returns the subject of a certificate in DER format, without verifying it. This is only for the fuzz targets.
#[doc(hidden)]
#[cfg(feature = "generate")]
pub fn certificate_subject(der: &[u8]) -> Option<String> {
    let details = crypto::Details::parse(der)?;
    for part in [tls::ClientPrincipal::CommonName, tls::ClientPrincipal::Uri, tls::ClientPrincipal::Dns] {
        assert_ne!(details.client_name(part).as_deref(), Ok(Principal::ADMIN), "a certificate names the superuser");
    }
    Some(details.subject)
}
