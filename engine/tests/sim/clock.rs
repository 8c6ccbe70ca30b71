//! A simulated clock with drift.

use walrus_common::platform::clock::{Clock, Instant};
use walrus_common::sim;

/// Follows the simulated time at a constant rate.
#[derive(Debug, Clone, Copy)]
pub struct SimClock {
    /// Seconds that the clock advances per simulated second.
    pub rate: f64,
}

impl Clock for SimClock {
    fn now(&self) -> Instant {
        // The machine has an uptime of 100 s when the simulation starts.
        Instant(((100.0 + sim::elapsed().as_secs_f64()) * self.rate * 1e9) as u64)
    }
}
