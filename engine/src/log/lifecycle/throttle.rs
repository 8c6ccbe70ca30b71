//! Limits the bandwidth of background work.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Unused bandwidth is saved up for this long.
const BURST: Duration = Duration::from_millis(100);

/// A rate that concurrent tasks share.
pub struct Throttle {
    bytes_per_second: u64,
    /// When the bytes so far are within the rate, plus [`BURST`].
    paid_until: Mutex<Instant>,
}

impl Throttle {
    pub fn new(bytes_per_second: u64) -> Self {
        assert!(bytes_per_second > 0, "the configuration was validated");
        Throttle { bytes_per_second, paid_until: Mutex::new(Instant::now()) }
    }

    /// Accounts for transferred bytes, and waits if they exceed the rate.
    pub async fn charge(&self, bytes: usize) {
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let now = Instant::now();
        let debt = {
            let mut paid_until = self.paid_until.lock();
            *paid_until = now.max(*paid_until) + cost;
            *paid_until - now
        };
        if let Some(wait) = debt.checked_sub(BURST) {
            tokio::time::sleep(wait).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_same_bytes_take_the_same_time_in_small_and_in_large_steps() {
        for (steps, bytes) in [(2, 1_000_000), (2_000, 1_000)] {
            let (throttle, began) = (Throttle::new(1_000_000), Instant::now());
            for _ in 0..steps {
                throttle.charge(bytes).await;
            }
            assert!((1_890..=2_000).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
        }
    }
}
