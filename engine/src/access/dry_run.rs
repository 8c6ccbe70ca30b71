//! Logs what the ACLs would deny `ANONYMOUS` if this node were not half open.
//!
//! Until the operator has added ACLs, that is every request. Each permission is therefore logged once per period, so
//! that a busy producer does not hide the rare requests of another application.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Operation, Resource, Session};

const PERIOD: Duration = Duration::from_mins(1);
/// Maximum number of lines per [`PERIOD`].
const LINES_MAX: usize = 1000;
/// Maximum number of characters of a resource's name in a line.
const NAME_CHARS_MAX: usize = 255;

static LOGGED: Mutex<Logged> = Mutex::new(Logged { since: None, hashes: BTreeSet::new() });

/// The permissions that were logged in the current period.
struct Logged {
    since: Option<Instant>,
    hashes: BTreeSet<u64>,
}

fn is_new(hash: u64) -> bool {
    let mut logged = LOGGED.lock();
    if logged.since.is_none_or(|since| since.elapsed() >= PERIOD) {
        *logged = Logged { since: Some(Instant::now()), hashes: BTreeSet::new() };
    }
    logged.hashes.len() < LINES_MAX && logged.hashes.insert(hash)
}

#[cold]
pub(super) fn log_denial(session: &Session, operation: Operation, resource: Resource<'_>) {
    let Some(host) = session.host() else { return };
    let kind = resource.resource_type();
    let hash =
        BuildHasherDefault::<DefaultHasher>::default().hash_one((operation.code(), kind.code(), resource.name()));
    if is_new(hash) {
        let name: String = resource.name().chars().take(NAME_CHARS_MAX).collect();
        tracing::warn!(
            target: "audit", %host, %operation, %kind, ?name,
            "would deny a request without --migrate-security; allow it with `walrus-cli acl add --user ANONYMOUS`"
        );
    }
}
