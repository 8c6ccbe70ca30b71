//! What a node stores instead of a password: a SCRAM credential (RFC 5802).

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::crypto::Hash;
use crate::{Password, Secret, SecurityError, require};

const SALT_BYTES_MAX: usize = 256;

/// A SCRAM variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scram {
    Sha256 = 1,
    Sha512 = 2,
}

impl Scram {
    pub const ALL: [Scram; 2] = [Scram::Sha256, Scram::Sha512];

    /// Returns the name of the SASL mechanism.
    pub fn name(self) -> &'static str {
        match self {
            Scram::Sha256 => "SCRAM-SHA-256",
            Scram::Sha512 => "SCRAM-SHA-512",
        }
    }

    /// Returns the number in Kafka's credential requests.
    pub fn code(self) -> i8 {
        self as i8
    }

    pub fn from_code(code: i8) -> Option<Self> {
        Self::ALL.into_iter().find(|scram| scram.code() == code)
    }

    fn hash_bytes(self) -> usize {
        match self {
            Scram::Sha256 => 32,
            Scram::Sha512 => 64,
        }
    }

    /// Returns a new salt, and the password salted with it, as `AlterUserScramCredentials` carries them.
    pub fn salt_password(self, password: &Password, iterations: u32) -> Result<(Vec<u8>, Secret), SecurityError> {
        check_iterations(iterations)?;
        require(!password.expose().is_empty(), "a password must not be empty")?;
        let salt = salt_from(&Secret::random()?);
        let salted = Hash::of(self)?.pbkdf2(password.expose(), &salt, iterations);
        Ok((salt, salted))
    }
}

/// The values with which a node checks a password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Credential {
    scram: Scram,
    iterations: u32,
    pub(crate) salt: Secret,
    pub(crate) stored_key: Secret,
    pub(crate) server_key: Secret,
}

impl Credential {
    /// The iteration counts that Kafka accepts.
    pub const ITERATIONS: RangeInclusive<u32> = 4096..=16384;
    /// The default of Kafka's tools.
    pub const DEFAULT_ITERATIONS: u32 = 4096;

    /// Derives a credential with a new salt. This takes a few milliseconds.
    pub fn from_password(scram: Scram, password: &Password) -> Result<Self, SecurityError> {
        let (salt, salted) = scram.salt_password(password, Self::DEFAULT_ITERATIONS)?;
        Self::from_salted_password(scram, Self::DEFAULT_ITERATIONS, &salt, salted.expose())
    }

    /// Derives a credential from the fields of `AlterUserScramCredentials`.
    pub fn from_salted_password(
        scram: Scram,
        iterations: u32,
        salt: &[u8],
        salted_password: &[u8],
    ) -> Result<Self, SecurityError> {
        check_iterations(iterations)?;
        require((1..=SALT_BYTES_MAX).contains(&salt.len()), "a salt must have 1 to 256 bytes")?;
        require(salted_password.len() == scram.hash_bytes(), "the salted password does not have the hash's length")?;

        let hash = Hash::of(scram)?;
        let stored_key = stored_key(hash, salted_password);
        let server_key = hash.hmac(salted_password, b"Server Key");
        Ok(Credential { scram, iterations, salt: Secret::new(salt), stored_key, server_key })
    }

    /// Returns a credential that no password matches, for a user that does not exist. Its salt depends only on `seed`
    /// and `name`, so that it does not change between attempts, as a real one would not.
    pub(crate) fn decoy(scram: Scram, seed: &[u8], name: &str) -> Result<Self, SecurityError> {
        let salt = Secret::new(salt_from(&Hash::of(scram)?.hmac(seed, name.as_bytes())));
        // Matching this would take a preimage of the hash function.
        let key = Secret::new(vec![0; scram.hash_bytes()]);
        Ok(Credential { scram, iterations: Self::DEFAULT_ITERATIONS, salt, stored_key: key.clone(), server_key: key })
    }

    /// Checks a credential that was deserialized from a client's request.
    pub fn validate(&self) -> Result<(), SecurityError> {
        check_iterations(self.iterations)?;
        require((1..=SALT_BYTES_MAX).contains(&self.salt.expose().len()), "a salt must have 1 to 256 bytes")?;
        let keys = [&self.stored_key, &self.server_key];
        require(keys.iter().all(|key| key.expose().len() == self.scram.hash_bytes()), "a key has the wrong length")
    }

    pub fn scram(&self) -> Scram {
        self.scram
    }

    pub fn iterations(&self) -> u32 {
        self.iterations
    }

    /// Checks a password in a time that does not depend on how much of it is right. This takes a few milliseconds.
    pub(crate) fn matches(&self, password: &Password) -> bool {
        Hash::of(self.scram).is_ok_and(|hash| {
            let salted = hash.pbkdf2(password.expose(), self.salt.expose(), self.iterations);
            Hash::is_equal(&stored_key(hash, salted.expose()), &self.stored_key)
        })
    }
}

fn check_iterations(iterations: u32) -> Result<(), SecurityError> {
    require(Credential::ITERATIONS.contains(&iterations), "the number of iterations must be from 4096 to 16384")
}

fn stored_key(hash: Hash, salted_password: &[u8]) -> Secret {
    hash.digest(hash.hmac(salted_password, b"Client Key").expose())
}

/// Encodes 128 bits of `random` in base 36. Kafka's tools choose salts of this form, so all salts look alike.
fn salt_from(random: &Secret) -> Vec<u8> {
    let number = u128::from_le_bytes(*random.expose().first_chunk().expect("has at least 32 bytes"));
    (0..25).map(|place| b"0123456789abcdefghijklmnopqrstuvwxyz"[(number / 36_u128.pow(place) % 36) as usize]).collect()
}
