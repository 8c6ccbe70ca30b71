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

pub mod bandwidth;
pub mod disk_latency;
pub mod durability_check;
pub mod fence_check;
pub mod link_faults;
pub(crate) mod net;
pub mod pressure;
pub mod random;
pub mod steps;
pub mod trace;
pub mod uses;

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

/// Delays one caller in `one_in` by up to `longest_ms`, as if its message were held up while other connections work. The
/// simulated network cannot do that: it delays all messages between two nodes alike.
pub async fn delay_sometimes(one_in: u64, longest_ms: u64) {
    if random::next().is_multiple_of(one_in) {
        tokio::time::sleep(Duration::from_millis(random::next() % longest_ms)).await;
    }
}

/// The simulated wall clock.
pub mod clock {
    use std::cell::Cell;

    /// Unix time at the start of the simulation, in milliseconds.
    const EPOCH_MS: u64 = 1_600_000_000_000;

    thread_local! {
        static ERROR_MS: Cell<i64> = const { Cell::new(0) };
    }

    /// Sets by how much the wall clocks of all machines are ahead.
    pub fn set_error(error_ms: i64) {
        ERROR_MS.set(error_ms);
    }

    /// Returns the simulated Unix time in milliseconds.
    pub fn now_ms() -> u64 {
        (EPOCH_MS + super::elapsed().as_millis() as u64).saturating_add_signed(ERROR_MS.get())
    }
}
