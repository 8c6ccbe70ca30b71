//! The audit log: logins, denials and changes, as `tracing` events with the target `audit`.
//!
//! Text that comes from a client is logged with `Debug`, which escapes it, so that it cannot forge a line.

use std::fmt::Display;
use std::net::IpAddr;

use walrus_security::Principal;

use super::{Operation, Resource, Session};
use crate::error::{BrokerError, ErrorKind};

/// Maximum number of characters of a client's text in an event.
const TEXT_CHARS_MAX: usize = 255;

/// Records a successful login. `mechanism` is that of SASL, or says how else the client was identified.
pub fn login(principal: &Principal, host: IpAddr, mechanism: &str) {
    tracing::info!(target: "audit", user = ?principal.name(), %host, mechanism, "logged in");
}

/// Records a failed login or TLS handshake. `user` is the name that the client claimed, if it got that far. `reason`
/// tells the operator what to do, and must not contain a secret.
pub fn login_failed(user: Option<&str>, host: IpAddr, reason: impl Display) {
    let (user, reason) = (user.map(clip), reason.to_string());
    tracing::warn!(target: "audit", user, %host, ?reason, "failed to log in");
}

/// Records a denial, with the command that would allow the operation.
pub fn denied(session: &Session, operation: Operation, resource: Resource<'_>) {
    let (Some(principal), Some(host)) = (session.principal(), session.host()) else { return };
    let target = match resource {
        Resource::Topic(name) => format!("--topic {}", shell_word(name)),
        Resource::Group(name) => format!("--group {}", shell_word(name)),
        Resource::Cluster => "--cluster".to_owned(),
        Resource::TransactionalId(name) => format!("--transactional-id {}", shell_word(name)),
    };
    let (user, kind) = (shell_word(principal.name()), resource.resource_type());
    tracing::warn!(
        target: "audit", user = ?principal.name(), %host, %operation, %kind, name = ?clip(resource.name()),
        "denied a request; to allow it, run `walrus-cli acl add --user {user} --operation {operation} {target}`"
    );
}

/// Records a change that has taken effect. `action` is a phrase such as "deleted a topic", and `subject` names what
/// has changed. In open mode there is no user to hold to account, so nothing is recorded.
pub fn changed(session: &Session, action: &'static str, subject: impl Display) {
    let (Some(principal), Some(host)) = (session.principal(), session.host()) else { return };
    tracing::info!(target: "audit", user = ?principal.name(), %host, subject = ?subject.to_string(), "{action}");
}

/// Calls [`changed`] if a request has succeeded, or has timed out and may still take effect.
pub fn outcome<T>(session: &Session, action: &'static str, subject: impl Display, result: &Result<T, BrokerError>) {
    match result {
        Ok(_) => changed(session, action, subject),
        Err(rejection) if rejection.kind == ErrorKind::Timeout => {
            changed(session, action, format_args!("{subject} (the request timed out, so its outcome is unknown)"));
        }
        Err(_) => {}
    }
}

fn clip(text: &str) -> &str {
    text.char_indices().nth(TEXT_CHARS_MAX).map_or(text, |(end, _)| &text[..end])
}

/// Returns a name as an argument of a command that the operator may paste into a shell. The client chose the name, so
/// a placeholder replaces one that the shell or `walrus-cli` would interpret, such as the wildcard `*`.
fn shell_word(name: &str) -> &str {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@:=,+/".contains(&byte);
    let is_safe = (1..=TEXT_CHARS_MAX).contains(&name.len()) && !name.starts_with(['-', '=']);
    if is_safe && name.bytes().all(is_plain) { name } else { "NAME" }
}
