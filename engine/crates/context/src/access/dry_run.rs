//! Logs what the ACLs would deny `ANONYMOUS` if this node were not running with `--migrate-security`.
//!
//! Until the operator has added ACLs, they would deny every request. Each permission is therefore logged once per
//! minute, so that a busy producer does not hide the rare requests of another application.

use walrus_logging::OncePerMinute;

use super::{Operation, Resource, Session};

/// Maximum number of lines per minute.
const LINES_MAX: usize = 1000;
/// Maximum number of characters of a resource's name in a line.
const NAME_CHARS_MAX: usize = 255;

static LOGGED: OncePerMinute = OncePerMinute::new(LINES_MAX);

#[cold]
pub(super) fn log_denial(session: &Session, operation: Operation, resource: Resource<'_>) {
    let Some(host) = session.host() else { return };
    let kind = resource.resource_type();
    if LOGGED.admit((operation.code(), kind.code(), resource.name())) {
        let name: String = resource.name().chars().take(NAME_CHARS_MAX).collect();
        tracing::warn!(
            target: "audit", %host, %operation, %kind, ?name,
            "would deny a request without --migrate-security; allow it with `walrus-cli acl add --user ANONYMOUS`"
        );
    }
}
