//! Passwords and keys, which `Debug` does not print, and the files that hold them.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use secrecy::{ExposeSecret, SecretSlice};
use serde::{Deserialize, Serialize};
use walrus_common::platform::random;

use crate::SecurityError;

/// Secret bytes, which are erased when dropped. They serialize as Base64, for the metadata. `==` does not take constant
/// time, so it must not check what a client has sent.
#[derive(Clone, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Secret(SecretSlice<u8>);

impl Secret {
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Secret(bytes.into().into())
    }

    /// Returns 32 random bytes.
    pub fn random() -> Result<Self, SecurityError> {
        let mut bytes = vec![0; 32];
        random::fill(&mut bytes).map_err(|error| SecurityError(format!("failed to read random bytes: {error}")))?;
        Ok(Secret::new(bytes))
    }

    pub fn expose(&self) -> &[u8] {
        self.0.expose_secret()
    }

    /// Reads a file. Fails if every user of the machine may read it.
    pub(crate) fn read_private(path: &Path) -> Result<Self, SecurityError> {
        let failed = |error| unreadable(path, &error);
        let mut file = File::open(path).map_err(failed)?;
        if file.metadata().map_err(failed)?.permissions().mode() & 0o004 != 0 {
            let path = path.display();
            return Err(SecurityError(format!("{path} is readable by all users; run `chmod o-rwx {path}`")));
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(failed)?;
        Ok(Secret::new(bytes))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.expose() == other.expose()
    }
}

impl Eq for Secret {}

impl From<Secret> for String {
    fn from(secret: Secret) -> String {
        BASE64_STANDARD.encode(secret.expose())
    }
}

impl TryFrom<String> for Secret {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        BASE64_STANDARD.decode(text).map(Secret::new).map_err(|_| "a secret is not valid Base64")
    }
}

/// A password. Its bytes are used as they are: like Kafka, Walrus does not normalize them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Password(Secret);

impl Password {
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Password(Secret::new(bytes))
    }

    /// Returns a random password of 32 ASCII characters.
    pub fn random() -> Result<Self, SecurityError> {
        Ok(Password::new(BASE64_URL_SAFE_NO_PAD.encode(&Secret::random()?.expose()[..24])))
    }

    /// Reads a file that holds a password and at most a line ending.
    pub fn read(path: &Path) -> Result<Self, SecurityError> {
        Self::parse(path, &Secret::new(read_file(path)?))
    }

    /// Like [`Password::read`], but fails if every user of the machine may read the file.
    pub(crate) fn read_private(path: &Path) -> Result<Self, SecurityError> {
        Self::parse(path, &Secret::read_private(path)?)
    }

    fn parse(path: &Path, contents: &Secret) -> Result<Self, SecurityError> {
        let line = contents.expose();
        let line = line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n")).unwrap_or(line);
        if line.is_empty() || line.iter().any(u8::is_ascii_control) {
            let path = path.display();
            return Err(SecurityError(format!("{path} must hold a password on one line, without control characters")));
        }
        Ok(Password::new(line))
    }

    pub fn expose(&self) -> &[u8] {
        self.0.expose()
    }
}

pub(crate) fn read_file(path: &Path) -> Result<Vec<u8>, SecurityError> {
    std::fs::read(path).map_err(|error| unreadable(path, &error))
}

fn unreadable(path: &Path, error: &io::Error) -> SecurityError {
    let remedy = match error.kind() {
        io::ErrorKind::PermissionDenied => "let the user of this process read it",
        _ => "check the path; `walrus-cli cert` creates the files for secure mode",
    };
    SecurityError(format!("failed to read {}: {error}; {remedy}", path.display()))
}
