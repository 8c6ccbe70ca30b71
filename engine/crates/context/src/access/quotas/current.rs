//! The client whose connection the current task serves, and the time that the task has run.
//!
//! Both are task-local, so that any code that a handler calls can charge the client without being passed a reference to
//! it. Tasks that a handler spawns do not inherit them, so their work is not charged.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::Instant;

use crate::access::Session;

tokio::task_local! {
    /// `None` in open mode. Boxed, because Tokio moves the value twice per poll.
    static CLIENT: Option<Box<RefCell<Client>>>;
}

struct Client {
    session: Session,
    /// The client id of the latest request. It is empty in the text protocol.
    id: Vec<u8>,
    /// `None` without a quota on request time, so that other connections do not read the clock.
    running_since: Option<Instant>,
    /// The time before `running_since` that has not been charged yet.
    busy: Duration,
}

impl Client {
    /// Restarts the clock, and returns the time since its last start.
    fn lap(&mut self) -> Duration {
        let Some(since) = &mut self.running_since else { return Duration::ZERO };
        let now = Instant::now();
        now - std::mem::replace(since, now)
    }

    fn record_lap(&mut self) {
        let lap = self.lap();
        self.busy += lap;
    }
}

fn with<T>(action: impl FnOnce(&mut Client) -> T) -> Option<T> {
    CLIENT.try_with(|client| client.as_ref().map(|client| action(&mut client.borrow_mut()))).ok().flatten()
}

/// Runs a connection's future with its client as the current one, and measures the time spent polling it. That time
/// includes `block_in_place`, but not the time in which the future is pending.
pub fn metered<F: Future>(session: Session, mut connection: Pin<&mut F>) -> impl Future<Output = F::Output> {
    let is_secure = session.principal().is_some();
    let client = Client { session, id: Vec::new(), running_since: None, busy: Duration::ZERO };
    let timed = poll_fn(move |cx| {
        with(Client::lap);
        let polled = connection.as_mut().poll(cx);
        with(Client::record_lap);
        polled
    });
    CLIENT.scope(is_secure.then(|| Box::new(RefCell::new(client))), timed)
}

/// Returns the current client's session, or `None` in open mode and in background tasks. Its rules may be out of date.
pub(super) fn session() -> Option<Session> {
    with(|client| client.session.clone())
}

pub(super) fn client_id() -> String {
    with(|client| String::from_utf8_lossy(&client.id).into_owned()).unwrap_or_default()
}

/// Sets the current client id. Returns true if it differs from that of the previous request.
pub(super) fn set_client_id(id: &[u8]) -> bool {
    with(|client| (client.id != id).then(|| id.clone_into(&mut client.id))).flatten().is_some()
}

pub(super) fn set_timed(is_timed: bool) {
    with(|client| client.running_since = is_timed.then(|| client.running_since.unwrap_or_else(Instant::now)));
}

/// Returns the time that the task has run since the last call.
pub(super) fn take_busy_time() -> Duration {
    with(|client| client.lap() + std::mem::take(&mut client.busy)).unwrap_or_default()
}
