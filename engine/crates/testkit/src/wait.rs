//! Waits for a condition by polling.

use std::time::{Duration, Instant};

/// Timeout for every wait. Only a failing test reaches it.
pub const WAIT_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The result of polling once. `true` and `Some` end the wait.
pub trait Attempt {
    type Value;

    fn into_option(self) -> Option<Self::Value>;
}

impl Attempt for bool {
    type Value = ();

    fn into_option(self) -> Option<()> {
        self.then_some(())
    }
}

impl<T> Attempt for Option<T> {
    type Value = T;

    fn into_option(self) -> Option<T> {
        self
    }
}

/// Polls until `attempt` returns `true` or a value. Panics after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn eventually<A: Attempt>(what: &str, attempt: impl FnMut() -> A) -> A::Value {
    let Some(value) = poll_until_timeout(attempt) else { panic!("timed out waiting until {what}") };
    value
}

/// Like [`eventually`], but returns `None` instead of panicking.
pub fn poll_until_timeout<A: Attempt>(mut attempt: impl FnMut() -> A) -> Option<A::Value> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let value = attempt().into_option();
        if value.is_some() || Instant::now() >= deadline {
            return value;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
