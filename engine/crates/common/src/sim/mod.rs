//! Replacements for the operating system in the deterministic simulation. They are enabled by the `sim` feature and
//! driven by `engine/tests/sim`.
//!
//! ```text
//!         production code                         replacement
//!  server · log · store · metadata ──▶ net       turmoil's network, with delays and partitions
//!                                  ──▶ exec      tasks instead of threads
//!                                  ──▶ random    numbers derived from the seed
//!                                  ──▶ clock     turmoil's time
//!                                  ──▶ Platform  the test's clock and disk
//! ```
//! Everything runs on one thread and uses neither the system clock nor system randomness. A seed therefore always
//! produces the same run, which [`trace`] makes it possible to verify.

pub mod disk_latency;
pub mod fence_check;
pub(crate) mod net;
pub mod random;
pub mod steps;
pub mod trace;

use std::cell::Cell;
use std::time::Duration;

thread_local! {
    /// The simulated time for code that runs outside a node's runtime.
    static DRIVER_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Returns the simulated time since the start, which is the same on all nodes.
pub fn elapsed() -> Duration {
    // A crashed node is dropped outside its runtime, where turmoil would fall back to the real clock.
    let inside = tokio::runtime::Handle::try_current().is_ok();
    turmoil::sim_elapsed().filter(|_| inside).unwrap_or_else(|| DRIVER_TIME.get())
}

/// Sets the time that [`elapsed`] returns outside a node's runtime.
pub fn set_elapsed(time: Duration) {
    DRIVER_TIME.set(time);
}

/// The simulated wall clock.
pub mod clock {
    /// Unix time at the start of the simulation, in milliseconds.
    const EPOCH_MS: u64 = 1_600_000_000_000;

    /// Returns the simulated Unix time in milliseconds.
    pub fn now_ms() -> u64 {
        EPOCH_MS + super::elapsed().as_millis() as u64
    }
}
