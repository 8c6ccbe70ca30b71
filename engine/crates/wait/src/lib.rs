//! Waits for a condition by polling. This is the only deadline of the tests, and `make lint` rejects others.
//!
//! It is a crate of its own so that the tests of the store and of the benchmark need not build `walrus-testkit`.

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
pub fn poll_until_timeout<A: Attempt>(attempt: impl FnMut() -> A) -> Option<A::Value> {
    poll_for(WAIT_TIMEOUT, attempt)
}

/// Like [`poll_until_timeout`], for work that can take longer than [`WAIT_TIMEOUT`] on a busy machine.
pub fn poll_for<A: Attempt>(timeout: Duration, mut attempt: impl FnMut() -> A) -> Option<A::Value> {
    assert!(timeout >= WAIT_TIMEOUT, "a busy machine could reach a timeout of {timeout:?}");
    let deadline = Instant::now() + timeout;
    loop {
        let value = attempt().into_option();
        if value.is_some() || Instant::now() >= deadline {
            return value;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
