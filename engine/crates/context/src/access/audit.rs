//! The audit log: logins, denials and changes, as `tracing` events with the target `audit`.
//!
//! Text that comes from a client is logged with `Debug`, which escapes it, so that the client cannot forge a line.
//! Clients can fail far faster than a log can be written, so only a limited number of failures is logged. The limits
//! and the counters are global, because all nodes in a process share one log.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::platform::local_users::Refusal;
use walrus_logging::OncePerMinute;
use walrus_security::Principal;

use super::line_limit::LineLimit;
use super::{Operation, Resource, Session};
use crate::error::{BrokerError, ErrorKind};

/// Maximum number of characters of a client's text in an event.
const TEXT_CHARS_MAX: usize = 255;
/// The same for a description that contains such text. The longest valid ACL fits.
const DESCRIPTION_CHARS_MAX: usize = 2200;
/// The period of a [`LineLimit`]. Failed logins and denials have separate limits, so that unauthenticated clients
/// cannot use up the lines and hide the denials of a user.
const WINDOW: Duration = Duration::from_secs(1);

static LOGINS: AtomicU64 = AtomicU64::new(0);
static FAILED_LOGINS: Failures = Failures::new("failed logins");
static DENIALS: Failures = Failures::new("denials");

/// The events since the process started, including those that were not logged.
pub struct Totals {
    pub logins: u64,
    pub failed_logins: u64,
    pub denials: u64,
}

pub fn totals() -> Totals {
    Totals {
        logins: LOGINS.load(Ordering::Relaxed),
        failed_logins: FAILED_LOGINS.state.lock().total,
        denials: DENIALS.state.lock().total,
    }
}

/// Counts and limits the events of one kind of failure.
struct Failures {
    what: &'static str,
    state: Mutex<FailureState>,
}

struct FailureState {
    total: u64,
    window_end: Option<Instant>,
    /// Events logged in the current window.
    logged: LineLimit,
    /// Events left out since the last report.
    omitted: u64,
}

impl Failures {
    const fn new(what: &'static str) -> Self {
        Failures {
            what,
            state: Mutex::new(FailureState { total: 0, window_end: None, logged: LineLimit::new(), omitted: 0 }),
        }
    }

    /// Counts a failure. Returns false if it exceeds the limit and must not be logged. The number of omitted failures
    /// is then logged after one `WINDOW`.
    fn count(&'static self, user: Option<&str>, host: IpAddr) -> bool {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.total += 1;
        if state.window_end.is_none_or(|end| end <= now) {
            state.window_end = Some(now + WINDOW);
            state.logged = LineLimit::new();
        }
        if state.logged.admit(user, host) {
            return true;
        }

        state.omitted += 1;
        if state.omitted == 1 {
            drop(state);
            // The report is made on drop, so that it is not lost if the runtime ends first.
            let report = Report(self);
            if let Ok(runtime) = tokio::runtime::Handle::try_current() {
                runtime.spawn(async move {
                    tokio::time::sleep(WINDOW).await;
                    drop(report);
                });
            }
        }
        false
    }
}

/// Logs the number of omitted events when it is dropped.
struct Report(&'static Failures);

impl Drop for Report {
    fn drop(&mut self) {
        let omitted = std::mem::take(&mut self.0.state.lock().omitted);
        let what = self.0.what;
        tracing::warn!(target: "audit", omitted, "left {what} out of the log, because there were too many");
    }
}

/// Records a successful login. `mechanism` is that of SASL, or says how else the client was identified.
pub fn login(principal: &Principal, host: IpAddr, mechanism: &str) {
    LOGINS.fetch_add(1, Ordering::Relaxed);
    tracing::info!(target: "audit", user = ?clip(principal.name()), %host, mechanism, "logged in");
}

/// Records a failed login or TLS handshake. `user` is the name that the client claimed, if it got that far. `reason`
/// tells the operator what to do, and must not contain a secret.
pub fn login_failed(user: Option<&str>, host: IpAddr, reason: impl Display) {
    // Apply the limit by address only. The name is unverified, so a client could evade a limit by name.
    if !FAILED_LOGINS.count(None, host) {
        return;
    }
    let user = user.map(clip);
    let reason = describe(reason);
    tracing::warn!(target: "audit", user, %host, ?reason, "failed to log in");
}

/// Records that a node without logins has refused a user of its machine. A refused client keeps reconnecting, so each
/// user gets one line per minute.
pub fn refused(host: IpAddr, refusal: &Refusal) {
    static LINES: OncePerMinute = OncePerMinute::new(20);
    FAILED_LOGINS.state.lock().total += 1;
    if LINES.admit(refusal) {
        tracing::warn!(target: "audit", %host, reason = ?refusal.to_string(), "refused a connection");
    }
}

/// Records a denial, with the command that would allow the operation.
pub(crate) fn denied(session: &Session, operation: Operation, resource: Resource<'_>) {
    let Some(principal) = session.principal() else { return };
    let Some(host) = session.host() else { return };
    if !DENIALS.count(Some(principal.name()), host) {
        return;
    }
    let target = match resource {
        Resource::Topic(name) => format!("--topic {}", shell_word(name)),
        Resource::Group(name) => format!("--group {}", shell_word(name)),
        Resource::Cluster => "--cluster".to_owned(),
        Resource::TransactionalId(name) => format!("--transactional-id {}", shell_word(name)),
    };
    let user = shell_word(principal.name());
    let kind = resource.resource_type();
    tracing::warn!(
        target: "audit", user = ?clip(principal.name()), %host, %operation, %kind, name = ?clip(resource.name()),
        "denied a request; to allow it, run `walrus-cli acl add --user {user} --operation {operation} {target}`"
    );
}

/// Records a change that has taken effect. `action` is a phrase such as "deleted a topic", and `subject` names what
/// has changed. In open mode there is no user to hold to account, so nothing is recorded.
pub fn changed(session: &Session, action: &'static str, subject: impl Display) {
    let Some(principal) = session.principal() else { return };
    let Some(host) = session.host() else { return };
    tracing::info!(target: "audit", user = ?clip(principal.name()), %host, subject = ?describe(subject), "{action}");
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

fn describe(description: impl Display) -> String {
    description.to_string().chars().take(DESCRIPTION_CHARS_MAX).collect()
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
