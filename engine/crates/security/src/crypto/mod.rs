//! Everything that calls a cryptographic library. `no_crypto.rs` replaces this module in builds without them.

mod certificate;
mod config;
mod jwt;
mod sasl;
mod session;

use std::num::NonZeroU32;

use aws_lc_rs::{constant_time, digest, hmac, pbkdf2};

#[cfg(feature = "generate")]
pub(crate) use self::certificate::{Details, parse_certificates};
pub(crate) use self::config::{ClientConfig, NodeConfigs};
pub(crate) use self::jwt::{PublicKey, claimed_signer};
pub(crate) use self::sasl::{ClientExchange, ServerExchange, plain_names};
pub(crate) use self::session::Session;
use crate::{Scram, Secret, SecurityError};

#[allow(clippy::unnecessary_wraps, reason = "fails in builds without cryptography")]
pub(crate) fn check_available() -> Result<(), SecurityError> {
    Ok(())
}

/// The hash function of a SCRAM variant.
#[derive(Clone, Copy)]
pub(crate) struct Hash {
    hmac: hmac::Algorithm,
    pbkdf2: pbkdf2::Algorithm,
}

impl Hash {
    #[allow(clippy::unnecessary_wraps, reason = "fails in builds without cryptography")]
    pub(crate) fn of(scram: Scram) -> Result<Self, SecurityError> {
        Ok(match scram {
            Scram::Sha256 => Hash { hmac: hmac::HMAC_SHA256, pbkdf2: pbkdf2::PBKDF2_HMAC_SHA256 },
            Scram::Sha512 => Hash { hmac: hmac::HMAC_SHA512, pbkdf2: pbkdf2::PBKDF2_HMAC_SHA512 },
        })
    }

    pub(crate) fn digest(self, bytes: &[u8]) -> Secret {
        Secret::new(digest::digest(self.hmac.digest_algorithm(), bytes).as_ref())
    }

    pub(crate) fn hmac(self, key: &[u8], bytes: &[u8]) -> Secret {
        Secret::new(hmac::sign(&hmac::Key::new(self.hmac, key), bytes).as_ref())
    }

    pub(crate) fn pbkdf2(self, password: &[u8], salt: &[u8], iterations: u32) -> Secret {
        let mut salted = vec![0; self.hmac.digest_algorithm().output_len()];
        let iterations = NonZeroU32::new(iterations).expect("the count was validated");
        pbkdf2::derive(self.pbkdf2, iterations, salt, password, &mut salted);
        Secret::new(salted)
    }

    /// Compares two hashes in constant time.
    pub(crate) fn is_equal(one: &Secret, other: &Secret) -> bool {
        constant_time::verify_slices_are_equal(one.expose(), other.expose()).is_ok()
    }
}
