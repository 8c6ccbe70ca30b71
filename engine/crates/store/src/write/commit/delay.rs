//! Measures the *standing delay* of synced writes: the lowest age that the oldest waiting batch has had lately.
//!
//! A burst does not raise it, because the queue empties afterwards. A disk that is slower than its writers does.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::types::Pressure;

/// The lowest age is that of the current period and the one before it.
const PERIOD: Duration = Duration::from_millis(250);
/// The standing delay that counts as full pressure. It is several fsyncs even on a slow disk.
const DELAY_MAX: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct StandingDelay(Mutex<Periods>);

#[derive(Debug, Default)]
struct Periods {
    began: Option<Instant>,
    lowest: Duration,
    previous_lowest: Duration,
}

impl StandingDelay {
    /// Records the time of the oldest batch that is not durable, whenever that may have changed.
    pub(super) fn record(&self, oldest: Option<Instant>, now: Instant) {
        let age = oldest.map_or(Duration::ZERO, |oldest| now - oldest);
        let mut periods = self.0.lock();
        if periods.began.is_none_or(|began| now >= began + PERIOD) {
            *periods = Periods { began: Some(now), lowest: age, previous_lowest: periods.lowest };
        }
        periods.lowest = periods.lowest.min(age);
    }

    pub(crate) fn pressure(&self) -> Pressure {
        let periods = self.0.lock();
        Pressure::of(periods.lowest.min(periods.previous_lowest).as_millis() as u64, DELAY_MAX.as_millis() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records these ages, one every 100 ms, and returns the pressure after each.
    fn pressures<const N: usize>(ages_ms: [Option<u64>; N]) -> [u8; N] {
        let delay = StandingDelay::default();
        let mut now = Instant::now() + Duration::from_secs(1);
        ages_ms.map(|age_ms| {
            now += Duration::from_millis(100);
            delay.record(age_ms.map(|ms| now - Duration::from_millis(ms)), now);
            delay.pressure().percent()
        })
    }

    #[test]
    fn only_a_queue_that_never_empties_causes_pressure() {
        assert_eq!(pressures([Some(0), Some(100), Some(200), Some(300), None, Some(500), Some(500)]), [0; 7]);
        let standing = [Some(0), Some(90), Some(95), Some(95), Some(150), Some(150), Some(150), None];
        assert_eq!(pressures(standing), [0, 0, 0, 0, 0, 0, 95, 0]);
    }
}
