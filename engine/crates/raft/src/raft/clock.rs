//! The time that openraft sees. It passes more slowly during a [backoff](walrus_peer::backoff), and stops while
//! this process is paused.
//!
//! openraft fixes its timeouts at start-up. A leader whose quorum takes longer than the leader stickiness to answer
//! refuses every proposal, and a follower that was paused for longer campaigns when it wakes up. Slowing the clock
//! extends all of these timeouts alike. Safety does not depend on this clock: leases have their own.

use std::cell::RefCell;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;
use parking_lot::Mutex;
use tokio::runtime::{self, Handle};
use tokio::time::Instant;
use walrus_peer::backoff::Backoff;

/// The most that the clock advances between two readings. A longer gap is treated as a pause of the process, so the
/// owner must read the clock more often than this.
pub(super) const STEP_MAX: Duration = Duration::from_millis(200);

thread_local! {
    /// The clock of each Tokio runtime on this thread. openraft passes no context when it reads the time, so the clock
    /// is looked up by the current runtime. One clock per thread would not do, because all simulated nodes share a
    /// thread.
    static CLOCKS: RefCell<Vec<(runtime::Id, Weak<RaftClock>)>> = RefCell::default();
}

/// The clock of one Raft node.
pub(crate) struct RaftClock {
    backoff: Arc<Backoff>,
    last: Mutex<Reading>,
}

struct Reading {
    taken_at: Instant,
    time: RaftInstant,
}

impl RaftClock {
    /// Creates the clock that openraft uses on the current runtime, for as long as the result is kept.
    pub(crate) fn install(backoff: Arc<Backoff>) -> Arc<Self> {
        let now = Instant::now();
        let clock =
            Arc::new(RaftClock { backoff, last: Mutex::new(Reading { taken_at: now, time: RaftInstant(now) }) });
        let runtime = Handle::current().id();
        CLOCKS.with_borrow_mut(|clocks| {
            clocks.retain(|(id, clock)| *id != runtime && clock.strong_count() > 0);
            clocks.push((runtime, Arc::downgrade(&clock)));
        });
        clock
    }

    fn current() -> Option<Arc<Self>> {
        let runtime = Handle::try_current().ok()?.id();
        CLOCKS.with_borrow(|clocks| clocks.iter().find(|(id, _)| *id == runtime)?.1.upgrade())
    }

    /// Advances the clock and returns the time. Call this only on the Raft thread. Readings from another thread would
    /// keep the clock running while the Raft thread is paused.
    pub(super) fn now(&self) -> RaftInstant {
        let mut last = self.last.lock();
        let now = Instant::now();
        let step = now.saturating_duration_since(last.taken_at).min(STEP_MAX) / self.backoff.factor();
        // Advance by at least 1 ns, so that no two readings are equal. A `ReadIndex` round could otherwise mistake a
        // heartbeat that was sent just before it began for one of its own.
        *last = Reading { taken_at: now, time: last.time + step.max(Duration::from_nanos(1)) };
        last.time
    }

    /// Returns the time from `earlier` to the last reading. Any thread may call this.
    pub(crate) fn since(&self, earlier: RaftInstant) -> Duration {
        self.last.lock().time - earlier
    }
}

/// A time on the [`RaftClock`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftInstant(Instant);

impl RaftInstant {
    /// Returns the real time that is left until this instant, if the backoff stays as it is.
    fn remaining(self) -> Duration {
        match RaftClock::current() {
            Some(clock) => (self - clock.now()).saturating_mul(clock.backoff.factor()),
            None => self.0.saturating_duration_since(Instant::now()),
        }
    }
}

impl openraft::Instant for RaftInstant {
    fn now() -> Self {
        RaftClock::current().map_or_else(|| RaftInstant(Instant::now()), |clock| clock.now())
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(RaftInstant)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(RaftInstant)
    }
}

impl Add<Duration> for RaftInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        RaftInstant(self.0 + duration)
    }
}

impl AddAssign<Duration> for RaftInstant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl Sub<Duration> for RaftInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        RaftInstant(self.0 - duration)
    }
}

impl SubAssign<Duration> for RaftInstant {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

impl Sub for RaftInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }
}

/// openraft's adapter for Tokio, with the [`RaftClock`]. Waits for a duration, such as the delay between retries, stay
/// in real time.
#[derive(Debug)]
pub struct RaftRuntime(TokioRuntime);

impl AsyncRuntime for RaftRuntime {
    type Instant = RaftInstant;
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: openraft::OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + openraft::OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: openraft::OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn sleep_until(deadline: RaftInstant) -> Self::Sleep {
        tokio::time::sleep(deadline.remaining())
    }

    fn timeout_at<R, F>(deadline: RaftInstant, future: F) -> Self::Timeout<R, F>
    where
        F: Future<Output = R> + openraft::OptionalSend,
    {
        tokio::time::timeout(deadline.remaining(), future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        tokio::time::sleep(duration)
    }

    fn timeout<R, F>(duration: Duration, future: F) -> Self::Timeout<R, F>
    where
        F: Future<Output = R> + openraft::OptionalSend,
    {
        tokio::time::timeout(duration, future)
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + openraft::OptionalSend + 'static,
        T::Output: openraft::OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        RaftRuntime(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use openraft::Instant as _;
    use tokio::time::advance;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns the Raft time that passes during `real` time without a reading.
    async fn passes_during(real: Duration) -> Duration {
        let before = RaftInstant::now();
        advance(real).await;
        RaftInstant::now() - before
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_counts_as_one_step() {
        let clock = RaftClock::install(Arc::default());
        assert_eq!(passes_during(100 * MS).await, 100 * MS);
        let before = clock.now();
        assert_eq!(passes_during(60_000 * MS).await, STEP_MAX);
        assert_eq!(clock.since(before).as_millis(), STEP_MAX.as_millis());
        assert!(RaftInstant::now() < RaftInstant::now(), "no two readings are equal");
    }

    #[tokio::test(start_paused = true)]
    async fn a_backoff_slows_the_clock_and_its_timers() {
        let backoff = Arc::<Backoff>::default();
        let _clock = RaftClock::install(Arc::clone(&backoff));
        (0..3).for_each(|_| backoff.record_election());
        assert_eq!(backoff.factor(), 2);
        assert_eq!(passes_during(100 * MS).await, 50 * MS);

        let began = Instant::now();
        RaftRuntime::sleep_until(RaftInstant::now() + 50 * MS).await;
        assert_eq!(began.elapsed(), 100 * MS);
        let timed_out = RaftRuntime::timeout_at(RaftInstant::now() + 50 * MS, std::future::pending::<()>()).await;
        assert!(timed_out.is_err());
        assert_eq!(began.elapsed(), 200 * MS);
    }
}
