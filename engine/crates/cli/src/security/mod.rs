//! Secure mode: the client's own credentials, and the commands for certificates, users, ACLs and quotas.

pub(crate) mod acl;
pub(crate) mod cert;
pub(crate) mod credentials;
pub(crate) mod quota;
pub(crate) mod user;

use walrus_security::SecurityError;

use crate::failure::Failure;

/// Returns a user's name without the `User:` that Kafka's tools put before it.
pub(crate) fn bare_name(user: &str) -> &str {
    user.strip_prefix("User:").unwrap_or(user)
}

#[expect(clippy::needless_pass_by_value, reason = "it is an argument of `map_err`")]
fn usage(error: SecurityError) -> Failure {
    Failure::Usage(error.to_string())
}
