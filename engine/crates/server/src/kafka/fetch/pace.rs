//! Measures how fast a connection reads a backlog, to tell whether a referral is worth its cost.
//!
//! A consumer has one fetch in flight per node. If it also follows quiet partitions, that fetch is a long poll, and a
//! referred partition waits behind it. A referral can therefore cost the consumer's whole `fetch.max.wait.ms`. It is
//! made only for records that take at least as long to relay, so it at most doubles their time. No fixed size would do:
//! 16 MB take a second on a full link, and 20 ms on an idle one.

use std::time::Duration;

use tokio::time::Instant;

/// Until the speed is known, a partition that may be referred gets only this much per fetch. After a large fetch, the
/// rest of its segment might no longer be worth a referral, and all of it would be relayed.
pub(super) const SAMPLE_BYTES: usize = 512 << 10;
/// Once this much time has been measured, the earlier requests count half.
const HALF_LIFE: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(super) struct Pace {
    bytes: u64,
    /// The time from the start of those requests to the start of the next ones. That includes the way to the client.
    time: Duration,
    /// The start and the size of the last request, if it has left a backlog.
    last: Option<(Instant, u64)>,
}

impl Pace {
    pub(super) fn begin_request(&mut self, now: Instant) {
        let Some((started, bytes)) = self.last.take() else { return };
        if self.time >= HALF_LIFE {
            self.bytes /= 2;
            self.time /= 2;
        }
        self.bytes += bytes;
        self.time += now - started;
    }

    /// Records a response of `bytes` after which the consumer has more to read, so that it has no reason to pause.
    pub(super) fn record_backlog(&mut self, started: Instant, bytes: usize) {
        self.last = Some((started, bytes as u64));
    }

    pub(super) fn is_measured(&self) -> bool {
        self.bytes > 0
    }

    /// Returns true if reading `bytes` takes at least `time`. Before the first measurement, it is assumed to take none.
    pub(super) fn outlasts(&self, bytes: u64, time: Duration) -> bool {
        let expected_micros = (u128::from(bytes) * self.time.as_micros()).checked_div(u128::from(self.bytes));
        expected_micros.unwrap_or(0) >= time.as_micros()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const WAIT: Duration = Duration::from_millis(500);

    /// Reads `count` responses of 1 MB, each in `each_ms`.
    fn read(pace: &mut Pace, count: usize, each_ms: u64) {
        for _ in 0..count {
            let started = Instant::now();
            pace.record_backlog(started, MB as usize);
            pace.begin_request(started + Duration::from_millis(each_ms));
        }
    }

    #[test]
    fn the_size_that_is_worth_a_long_poll_follows_the_speed() {
        let mut pace = Pace::default();
        assert!(!pace.outlasts(1000 * MB, WAIT), "nothing is measured yet");
        assert!(pace.outlasts(MB, Duration::ZERO), "this consumer has no long polls");

        read(&mut pace, 10, 50);
        assert_eq!([9, 10].map(|size| pace.outlasts(size * MB, WAIT)), [false, true]);

        read(&mut pace, 20_000, 1);
        assert_eq!([490, 510].map(|size| pace.outlasts(size * MB, WAIT)), [false, true]);

        read(&mut pace, 400, 50);
        assert!(pace.outlasts(12 * MB, WAIT), "the fast reads are forgotten");
    }

    #[test]
    fn the_time_after_a_response_without_a_backlog_does_not_count() {
        let mut pace = Pace::default();
        read(&mut pace, 1, 1);
        pace.begin_request(Instant::now() + Duration::from_mins(1));
        assert!(!pace.outlasts(100 * MB, WAIT));
    }
}
