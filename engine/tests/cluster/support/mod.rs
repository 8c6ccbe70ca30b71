//! Infrastructure shared by the scenarios: processes, load, histories and the checker.

pub mod checker;
pub mod cluster;
pub mod history;
pub mod idempotent_producer;
pub mod kafka_client;
pub mod load;
pub mod long_run;
pub mod network;
pub mod process;
pub mod rng;
pub mod under_load;

use std::time::{Duration, Instant};

/// Timeout for every wait. Only a failing test reaches it.
pub const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// Polls until `attempt` returns a value. Panics after [`WAIT_TIMEOUT`].
pub fn eventually<T>(what: &str, attempt: impl FnMut() -> Option<T>) -> T {
    poll_until_timeout(attempt).unwrap_or_else(|| panic!("timed out waiting until {what}"))
}

/// Polls until `attempt` returns a value. Returns `None` after [`WAIT_TIMEOUT`].
pub fn poll_until_timeout<T>(mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(found) = attempt() {
            return Some(found);
        }
        if Instant::now() >= deadline {
            return None;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}
