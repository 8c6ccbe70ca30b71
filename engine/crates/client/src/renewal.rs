//! Logs in again before a session ends, without a thread and without a round trip.
//!
//! The login is written just before a request, and its reply is skipped. If it fails, the broker executes nothing
//! further and closes the connection. Its error is then not skipped, and so becomes the reply to that request.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use walrus_security::Secret;

use crate::login::Credentials;
use crate::protocol::reply::parse_session;

/// Delay before a token source that has failed is asked again. The session continues meanwhile.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The schedule of one connection's logins, which both halves of a pipeline share.
#[derive(Debug)]
pub(crate) struct Renewal {
    credentials: Credentials,
    state: Mutex<State>,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Waiting { since: Instant, delay: Duration },
    Sent { at: Instant },
}

impl State {
    /// Leaves half of the session for the requests that are queued before the next login.
    fn logged_in(sent_at: Instant, lifetime: Duration) -> Self {
        State::Waiting { since: sent_at, delay: lifetime / 2 }
    }
}

impl Renewal {
    pub(crate) fn new(credentials: Credentials, sent_at: Instant, lifetime: Duration) -> Self {
        Renewal { credentials, state: Mutex::new(State::logged_in(sent_at, lifetime)) }
    }

    /// Returns the frame that the caller must write before its next request, if a login is due.
    pub(crate) fn due_login(&self) -> Option<Secret> {
        let state = *self.state.lock();
        if !matches!(state, State::Waiting { since, delay } if since.elapsed() >= delay) {
            return None;
        }
        let frame = self.credentials.frame().ok();
        let now = Instant::now();
        *self.state.lock() =
            if frame.is_some() { State::Sent { at: now } } else { State::Waiting { since: now, delay: RETRY_PAUSE } };
        frame
    }

    /// Returns true if `reply` confirms the login, and must be skipped. The record of a `GET` can look the same, but
    /// only a pipeline has requests in flight when it sends a login, and those are writes.
    #[inline]
    pub(crate) fn accept(&self, reply: &[u8]) -> bool {
        let Some(lifetime) = parse_session(reply) else { return false };
        let mut state = self.state.lock();
        let State::Sent { at } = *state else { return false };
        *state = State::logged_in(at, lifetime);
        true
    }
}
