//! Replaces the module `crypto` in builds without cryptography. Its types have no values, and every constructor fails.

#![allow(clippy::trivially_copy_pass_by_ref, reason = "the signatures are those of the real module")]

use std::io::{self, IoSlice, Write};

use crate::tls::files::{KeyPairFiles, NodeFiles, Part, PemFile};
use crate::tls::{ClientPrincipal, Expiry, Role};
use crate::token::{Defect, TokenRules};
use crate::{Credential, Password, Scram, Secret, SecurityError};

fn unavailable<T>() -> Result<T, SecurityError> {
    Err(SecurityError::new("this build has no TLS and no logins; build it with the cargo feature `security`"))
}

pub(crate) fn check_available() -> Result<(), SecurityError> {
    unavailable()
}

pub(crate) fn plain_names(_: &[u8]) -> Option<(String, String)> {
    None
}

pub(crate) fn claimed_signer(_: &[u8]) -> Option<(String, Option<String>)> {
    None
}

/// Defines a type without values, and methods that therefore cannot be called.
macro_rules! uninhabited {
    ($name:ident { $(fn $method:ident($receiver:ty $(, $argument:ty)*) -> $result:ty;)* }) => {
        #[derive(Clone)]
        pub(crate) enum $name {}

        impl $name {
            $(
                #[allow(unreachable_code, clippy::needless_arbitrary_self_type, clippy::wrong_self_convention)]
                pub(crate) fn $method(self: $receiver $(, _: $argument)*) -> $result {
                    match self.clone() {}
                }
            )*
        }
    };
}

uninhabited!(Hash {
    fn digest(Self, &[u8]) -> Secret;
    fn hmac(Self, &[u8], &[u8]) -> Secret;
    fn pbkdf2(Self, &[u8], &[u8], u32) -> Secret;
});

impl Copy for Hash {}

impl Hash {
    pub(crate) fn of(_: Scram) -> Result<Self, SecurityError> {
        unavailable()
    }

    pub(crate) fn is_equal(_: &Secret, _: &Secret) -> bool {
        false
    }
}

uninhabited!(PublicKey {
    fn verify(&Self, &[u8], &TokenRules) -> Result<serde_json::Value, Defect>;
});

impl PublicKey {
    pub(crate) fn parse(_: &serde_json::Value) -> Option<Self> {
        None
    }
}

uninhabited!(ServerExchange {
    fn finish(Self, &[u8]) -> Option<Vec<u8>>;
});

impl ServerExchange {
    pub(crate) fn start(_: Credential, _: &[u8]) -> Option<(Self, Vec<u8>)> {
        None
    }
}

uninhabited!(ClientExchange {
    fn step(&mut Self, &[u8]) -> Option<Vec<u8>>;
});

impl ClientExchange {
    pub(crate) fn start(_: Scram, _: &str, _: &Password) -> Result<(Self, Vec<u8>), SecurityError> {
        unavailable()
    }
}

uninhabited!(NodeConfigs {
    fn expiries(&Self) -> &[Expiry];
    fn session(&Self, Role) -> io::Result<Session>;
});

impl NodeConfigs {
    pub(crate) fn new(_: &NodeFiles, _: &[Part]) -> Result<Self, SecurityError> {
        unavailable()
    }
}

uninhabited!(ClientConfig {
    fn session(&Self, &str) -> io::Result<Session>;
});

impl ClientConfig {
    pub(crate) fn new(_: &PemFile, _: Option<&KeyPairFiles>) -> Result<Self, SecurityError> {
        unavailable()
    }
}

type Received = io::Result<(usize, bool)>;

uninhabited!(Session {
    fn is_handshaking(&Self) -> bool;
    fn is_readable(&Self) -> bool;
    fn held_bytes(&Self) -> usize;
    fn read(&mut Self, &mut impl bytes::BufMut, impl FnMut(&mut [u8]) -> Received) -> Received;
    fn read_handshake(&mut Self, impl FnOnce(&mut [u8]) -> Received) -> io::Result<()>;
    fn write(&mut Self, &[IoSlice<'_>], &mut dyn Write) -> io::Result<usize>;
    fn has_unsent(&Self) -> bool;
    fn flush(&mut Self, &mut dyn Write) -> io::Result<()>;
    fn peer_expires_at_ms(&Self) -> u64;
    fn close(&mut Self) -> ();
    fn check_peer_is_node(&Self) -> io::Result<()>;
    fn peer_name(&Self, ClientPrincipal) -> io::Result<String>;
});
