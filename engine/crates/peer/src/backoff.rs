//! Stretches the timeouts between nodes while this node or its peers are overloaded.
//!
//! A timeout cannot tell a slow node from a dead one. If it is too short, each false alarm starts an election or a
//! recovery, whose work makes the overload worse. All such timeouts of a node are therefore multiplied by one factor:
//!
//! | observation | effect |
//! |---|---|
//! | two long delays, or three elections, in close succession | the factor doubles, up to [`FACTOR_MAX`] |
//! | for [`CALM`], nothing that would be a long delay at half the factor, and no election | the factor halves |
//! | a majority of the voters reports slow disks or threads | the factor covers their delay for as long as it lasts |
//!
//! The first two rows go by symptoms, and only something that *completes* late counts as a delay. A crash or a network
//! partition produces none, no report, and only one or two elections, so it is detected with the configured timeouts.
//! Safety never depends on the factor.
//!
//! The timeouts that are not settings suit the default lease of one second. A longer lease setting extends them in
//! proportion, or the shortest of them would still decide how slow a node may be.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The largest factor that symptoms cause.
pub const FACTOR_MAX: u32 = 16;
/// The largest factor that a reported delay causes. With the default lease, it covers fsyncs of 16 s.
const COVERING_FACTOR_MAX: u32 = 64;
/// The delay that the built-in timeouts allow for at a factor of 1. The tightest of them, that for a stuck segment,
/// gives four fsyncs a second.
const COVERED_DELAY: Duration = Duration::from_millis(250);
/// Time without symptoms after which the factor halves.
const CALM: Duration = Duration::from_secs(10);
/// Symptoms that are further apart than this, times the factor, are unrelated.
const SUCCESSION: Duration = Duration::from_secs(3);
/// The weights of the symptoms, and the total at which the factor doubles.
const DELAY_WEIGHT: u32 = 3;
const ELECTION_WEIGHT: u32 = 2;
const WEIGHT_LIMIT: u32 = 6;

/// The factor by which a node multiplies its timeouts.
#[derive(Debug, Default)]
pub struct Backoff {
    /// The configured lease length.
    lease: Duration,
    /// The binary logarithm of the factor that the symptoms call for. Changed only while `symptoms` is locked.
    doublings: AtomicU32,
    /// The same for the delay that the majority reports.
    covering_doublings: AtomicU32,
    symptoms: Mutex<Symptoms>,
}

#[derive(Debug, Default)]
struct Symptoms {
    /// Total weight of the current succession of symptoms.
    weight: u32,
    /// When the last symptom ended, and the last one that added weight.
    last: Option<Instant>,
    counted: Option<Instant>,
    /// When the current factor was last needed.
    needed: Option<Instant>,
}

impl Backoff {
    /// Creates the backoff of a node with this lease setting.
    pub fn new(lease: Duration) -> Self {
        Backoff { lease, ..Backoff::default() }
    }

    /// Returns the current factor, which is 1 on a calm cluster.
    pub fn factor(&self) -> u32 {
        self.symptoms_factor().max(1 << self.covering_doublings.load(Ordering::Relaxed))
    }

    /// Like [`Backoff::factor`], but ignores [`Backoff::cover`].
    pub fn symptoms_factor(&self) -> u32 {
        1 << self.doublings.load(Ordering::Relaxed)
    }

    /// Keeps the factor high enough for a cluster in which each write takes `delay`, until the next call.
    pub fn cover(&self, delay: Duration) {
        let needed = delay.as_millis().div_ceil(self.for_lease(COVERED_DELAY).as_millis());
        let doublings = needed.min(COVERING_FACTOR_MAX.into()).next_power_of_two().ilog2();
        match (self.covering_doublings.swap(doublings, Ordering::Relaxed), doublings) {
            (0, 1..) => tracing::warn!("a majority of the voters has slow disks or threads; extending the timeouts"),
            (1.., 0) => tracing::info!("a majority of the voters is fast again"),
            _ => {}
        }
    }

    /// Like [`Backoff::scale`], but ignores [`Backoff::cover`].
    pub fn scale_by_symptoms(&self, timeout: Duration) -> Duration {
        self.for_lease(timeout) * self.symptoms_factor()
    }

    /// Extends a built-in `timeout` by the current factor and by the lease setting. For a timeout that is a setting
    /// itself, multiply by [`Backoff::factor`] instead.
    pub fn scale(&self, timeout: Duration) -> Duration {
        self.for_lease(timeout) * self.factor()
    }

    /// Extends a built-in `timeout` by the lease setting alone.
    pub fn for_lease(&self, timeout: Duration) -> Duration {
        timeout.max(timeout * self.lease.as_millis() as u32 / 1000)
    }

    /// Records a delay that has just ended. It is long if it is above `tolerated` times the factor.
    pub fn record_delay(&self, delay: Duration, tolerated: Duration) {
        let mut symptoms = self.symptoms.lock();
        let tolerated = tolerated * self.factor();
        if delay > tolerated / 2 {
            symptoms.needed = Some(Instant::now());
        }
        if delay > tolerated {
            self.add(&mut symptoms, delay, DELAY_WEIGHT);
        }
    }

    /// Records that this node has voted for another one, or follows it, in a new Raft term.
    pub fn record_election(&self) {
        let mut symptoms = self.symptoms.lock();
        symptoms.needed = Some(Instant::now());
        self.add(&mut symptoms, Duration::ZERO, ELECTION_WEIGHT);
    }

    fn add(&self, symptoms: &mut Symptoms, length: Duration, weight: u32) {
        let since = |time: Option<Instant>| time.map_or(Duration::MAX, |time| time.elapsed());
        if since(symptoms.last.replace(Instant::now())).saturating_sub(length) > self.scale(SUCCESSION) {
            symptoms.weight = 0;
        }
        // One stall delays everything that is in flight, and must count only once.
        if since(symptoms.counted) < length {
            return;
        }
        symptoms.weight += weight;
        symptoms.counted = symptoms.last;
        if symptoms.weight >= WEIGHT_LIMIT {
            symptoms.weight = 0;
            if self.symptoms_factor() < FACTOR_MAX {
                self.doublings.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(factor = self.factor(), "the cluster responds slowly; extending the timeouts");
            }
        }
    }

    /// Halves the factor if it has not been needed for a while. Call this periodically.
    pub fn relax(&self) {
        let mut symptoms = self.symptoms.lock();
        if self.symptoms_factor() > 1 && symptoms.needed.is_none_or(|needed| needed.elapsed() >= self.for_lease(CALM)) {
            symptoms.weight = 0;
            symptoms.needed = Some(Instant::now());
            self.doublings.fetch_sub(1, Ordering::Relaxed);
            tracing::info!(factor = self.factor(), "the cluster responds faster again; shortening the timeouts");
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const TOLERATED: Duration = Duration::from_millis(150);

    async fn stall(backoff: &Backoff, ms: u64) {
        advance(Duration::from_millis(ms)).await;
        backoff.record_delay(Duration::from_millis(ms), TOLERATED);
        backoff.relax();
    }

    #[test]
    fn only_a_longer_lease_setting_changes_the_built_in_timeouts() {
        let scaled_ms = |lease_ms| Backoff::new(Duration::from_millis(lease_ms)).scale(TOLERATED).as_millis();
        assert_eq!([500, 1_000, 10_000].map(scaled_ms), [150, 150, 1_500]);
    }

    #[tokio::test(start_paused = true)]
    async fn one_stall_or_one_failover_changes_nothing() {
        let backoff = Backoff::default();
        for _ in 0..10 {
            stall(&backoff, 60_000).await;
            // The requests that were in flight during the stall.
            (1..5).for_each(|seconds| backoff.record_delay(Duration::from_secs(seconds), TOLERATED));
            advance(2 * SUCCESSION).await;
            // The first election ends in a split vote.
            (0..2).for_each(|_| backoff.record_election());
            advance(2 * SUCCESSION).await;
            assert_eq!(backoff.factor(), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_elections_raise_the_factor_up_to_its_limit() {
        let backoff = Backoff::default();
        let mut factors = Vec::new();
        for _ in 0..6 {
            for _ in 0..3 {
                advance(backoff.scale(Duration::from_secs(1))).await;
                backoff.record_election();
            }
            factors.push(backoff.factor());
        }
        assert_eq!(factors, [2, 4, 8, 16, 16, 16]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_factor_settles_where_it_covers_the_stalls_and_falls_when_they_end() {
        let backoff = Backoff::default();
        for stalls in 1..200 {
            stall(&backoff, 500).await;
            assert!(stalls < 4 || backoff.factor() == 4, "{} after {stalls} stalls", backoff.factor());
        }
        for factor in [2, 1, 1] {
            advance(CALM).await;
            stall(&backoff, 1).await;
            assert_eq!(backoff.factor(), factor);
        }
    }

    #[test]
    fn a_reported_delay_sets_the_factor_at_once_in_both_directions() {
        let factors = |lease_s| {
            let backoff = Backoff::new(Duration::from_secs(lease_s));
            [250, 251, 1500, 600_000, 3000, 0].map(|ms| {
                backoff.cover(Duration::from_millis(ms));
                backoff.relax();
                assert_eq!(backoff.scale_by_symptoms(Duration::from_secs(1)).as_secs(), lease_s);
                backoff.factor()
            })
        };
        assert_eq!(factors(1), [1, 2, 8, 64, 16, 1]);
        assert_eq!(factors(5), [1, 1, 2, 64, 4, 1]);
    }
}
