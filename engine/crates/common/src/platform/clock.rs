//! The monotonic clock that times leases, and the wall clock.

use std::sync::Arc;
use std::time::Duration;

use rustix::time::clock_gettime;

/// A reading of one machine's monotonic clock, in nanoseconds from an arbitrary origin. Instants from different
/// machines cannot be compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Instant(pub u64);

impl Instant {
    /// Adds `duration`, saturating on overflow.
    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        Instant(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Returns the time from `earlier` to this instant, or zero if `earlier` is later.
    pub fn since(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// A source of monotonic time. Tests substitute their own.
pub trait Clock: Send + Sync + 'static {
    /// Returns the current time. It never decreases and keeps advancing while the machine is suspended.
    fn now(&self) -> Instant;
}

/// The machine's monotonic clock, which includes time spent in suspend.
#[derive(Debug, Clone, Copy, Default)]
pub struct BootClock;

impl BootClock {
    /// Returns the clock as a shared trait object.
    pub fn shared() -> Arc<dyn Clock> {
        Arc::new(BootClock)
    }
}

impl Clock for BootClock {
    fn now(&self) -> Instant {
        let time = clock_gettime(super::os::CLOCK);
        Instant(time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
    }
}

/// Returns this machine's wall-clock time, in milliseconds since the Unix epoch.
#[cfg(not(feature = "sim"))]
pub fn now_ms() -> u64 {
    use std::time::{SystemTime, UNIX_EPOCH};
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

#[cfg(feature = "sim")]
pub use crate::sim::clock::now_ms;
