//! Makes the lease requests of a large cluster share `ReadIndex` rounds, so that their rate does not grow with it.
//!
//! A request waits *before* it asks for a round. To the protocol, that is the same as a slower network.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Minimum time between the rounds that lease requests start.
const INTERVAL: Duration = Duration::from_millis(25);
/// Up to this many nodes cause few rounds anyway. A delayed grant expires later, which would slow their failovers.
const UNPACED_NODES_MAX: usize = 5;

/// When requests were last released, or will be next.
#[derive(Default)]
pub(super) struct Pacing(Mutex<Option<Instant>>);

impl Pacing {
    /// Waits for at most [`INTERVAL`], and completes together with all other callers that are waiting.
    pub(super) async fn wait(&self, nodes: usize) {
        if nodes > UNPACED_NODES_MAX {
            sleep_until(self.release_time(Instant::now())).await;
        }
    }

    fn release_time(&self, now: Instant) -> Instant {
        let mut release = self.0.lock();
        let next = release.map_or(now, |at| if at >= now { at } else { now.max(at + INTERVAL) });
        *release.insert(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_released_together_once_per_interval() {
        let pacing = Pacing::default();
        let start = Instant::now();
        let released = |ms| (pacing.release_time(start + Duration::from_millis(ms)) - start).as_millis();
        assert_eq!([0, 1, 24, 25, 26, 200, 201].map(released), [0, 25, 25, 25, 50, 200, 225]);
    }
}
