//! The monotonic clock that times leases, and the wall clock.

use std::sync::Arc;
use std::time::Duration;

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

/// On systems without `CLOCK_BOOTTIME`, `CLOCK_MONOTONIC` is relied on to include time spent in suspend.
#[cfg(target_os = "linux")]
const CLOCK: libc::clockid_t = libc::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const CLOCK: libc::clockid_t = libc::CLOCK_MONOTONIC;

impl Clock for BootClock {
    fn now(&self) -> Instant {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: `time` is a valid place for the result, and nothing else is touched. The call
        // cannot fail for a clock that exists on every supported system.
        unsafe { libc::clock_gettime(CLOCK, &raw mut time) };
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
