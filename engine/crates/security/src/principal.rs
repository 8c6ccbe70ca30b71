//! The identity of a client, and the rules for user names.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::quota::{QuotaKind, Quotas};
use crate::{Credential, SecurityError, require};

/// What precedes a name in an ACL.
pub(crate) const PREFIX: &str = "User:";
const NAME_BYTES_MAX: usize = 255;

/// The identity under which a client acts. It is displayed as in an ACL: `User:alice`.
#[derive(Debug, Clone)]
pub struct Principal {
    name: Arc<str>,
    /// The id of the user in the metadata, if the principal is one.
    pub(crate) user_id: Option<u64>,
    /// The credential that the client's password has matched. Not part of the identity.
    pub(crate) credential: Option<Arc<Credential>>,
    /// Not part of the identity: two tokens of one user yield equal principals.
    expires_at_ms: Option<u64>,
    /// True if it is not held to one user's share of the budgets. Not part of the identity either.
    is_exempt: bool,
}

impl PartialEq for Principal {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name && self.user_id == other.user_id
    }
}

impl Eq for Principal {}

impl Hash for Principal {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.name, self.user_id).hash(state);
    }
}

impl Principal {
    /// The name of the superuser.
    pub const ADMIN: &str = "admin";
    /// The name of every client of a listener without logins.
    pub const ANONYMOUS: &str = "ANONYMOUS";

    pub(crate) fn new(name: &str, user_id: Option<u64>) -> Self {
        Principal { name: name.into(), user_id, credential: None, expires_at_ms: None, is_exempt: name == Self::ADMIN }
    }

    pub(crate) fn proven_by(self, credential: Credential) -> Self {
        Principal { credential: Some(Arc::new(credential)), ..self }
    }

    pub(crate) fn expiring_at(self, ms: u64) -> Self {
        Principal { expires_at_ms: Some(ms), ..self }
    }

    /// Returns when the token or certificate that proved this identity expires, in milliseconds since the Unix epoch.
    pub fn expires_at_ms(&self) -> Option<u64> {
        self.expires_at_ms
    }

    /// Returns the principal of a client without a login. It has an [owner](Principal::owner) only if a quota on what
    /// it holds names it. While security is turned on it stands for all applications, which had the whole node before.
    pub fn anonymous(quotas: &Quotas) -> Self {
        let own = quotas.users.get(Self::ANONYMOUS);
        let is_exempt = own.is_none_or(|quota| quota.keys().all(|kind| QuotaKind::RATES.contains(kind)));
        Principal { is_exempt, ..Principal::new(Self::ANONYMOUS, None) }
    }

    /// Returns the name without `User:`. A certificate's subject may contain any character, so escape it in logs.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the name that shared budgets are charged to, or `None` for the superuser and an exempt `ANONYMOUS`.
    pub fn owner(&self) -> Option<&str> {
        (!self.is_exempt).then(|| self.name())
    }

    /// Returns true for the superuser. A certificate that would yield its name is rejected.
    pub fn is_admin(&self) -> bool {
        self.name() == Self::ADMIN
    }
}

/// A principal on whose behalf the broker acts after its connection has ended. A later user with the same name is
/// another principal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredPrincipal {
    name: String,
    user_id: Option<u64>,
}

impl From<&Principal> for StoredPrincipal {
    fn from(principal: &Principal) -> Self {
        StoredPrincipal { name: principal.name().to_owned(), user_id: principal.user_id }
    }
}

impl From<&StoredPrincipal> for Principal {
    fn from(stored: &StoredPrincipal) -> Self {
        Principal::new(&stored.name, stored.user_id)
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", self.name)
    }
}

/// Checks the name of a new user. Spaces are excluded, because they separate the words of the text protocol.
pub fn check_user_name(name: &str) -> Result<(), SecurityError> {
    require(
        (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic()),
        "a user name must be 1 to 255 printable ASCII characters, without spaces",
    )?;
    // Such a user would share the ACLs and quotas of a certificate. Subjects begin with a keyword or a numeric OID.
    let is_attribute = |key: &str| key.bytes().all(|byte| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'.'));
    require(
        !name.split_once('=').is_some_and(|(key, _)| is_attribute(key)),
        "names such as CN=alice are reserved for the subjects of client certificates; choose another user name",
    )?;
    require(
        ![Principal::ADMIN, Principal::ANONYMOUS, "*"].contains(&name),
        "the user names admin, ANONYMOUS and * are reserved; the password of admin is in the file admin.password",
    )
}
