//! Decides when consumer groups pause, when they resume, and when they have caught up. The producers go on throughout.
//!
//! ```text
//!  go ── warm-up ──▶ paused until the lag ──▶ draining until the slowest group has read ──▶ end of the load
//!                    has its size             what was acknowledged at the previous look
//! ```

/// One look at the load. All counts are records.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Position {
    pub(super) seconds: f64,
    pub(super) acked: u64,
    /// What the slowest group has read.
    pub(super) read: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    WarmUp,
    Paused,
    Draining,
    CaughtUp,
}

/// Tracks the phases of one load.
#[derive(Debug)]
pub(super) struct CatchUp {
    warmup_s: f64,
    lag_records: u64,
    phase: Phase,
    resumed: Option<Position>,
    last: Position,
}

impl CatchUp {
    pub(super) fn new(warmup_s: f64, lag_records: u64) -> CatchUp {
        CatchUp { warmup_s, lag_records, phase: Phase::WarmUp, resumed: None, last: Position::default() }
    }

    /// Returns the phase that follows `now`.
    pub(super) fn observe(&mut self, now: Position) -> Phase {
        match self.phase {
            Phase::WarmUp if now.seconds >= self.warmup_s => self.phase = Phase::Paused,
            Phase::Paused if now.acked >= now.read + self.lag_records => {
                self.phase = Phase::Draining;
                self.resumed = Some(now);
            }
            Phase::Draining if now.read >= self.last.acked => self.phase = Phase::CaughtUp,
            Phase::CaughtUp => return self.phase,
            _ => {}
        }
        self.last = now;
        self.phase
    }

    /// Returns the records per second that the slowest group has read while draining, if it has begun to.
    pub(super) fn drain_per_s(&self) -> Option<f64> {
        let resumed = self.resumed.filter(|resumed| resumed.seconds < self.last.seconds)?;
        Some((self.last.read - resumed.read) as f64 / (self.last.seconds - resumed.seconds))
    }
}

#[cfg(test)]
mod tests {
    use super::Phase::{CaughtUp, Draining, Paused, WarmUp};
    use super::*;

    #[test]
    fn groups_resume_at_the_size_of_the_lag_and_are_timed_until_they_have_caught_up() {
        let mut catch_up = CatchUp::new(2.0, 30);
        let reads = [10, 20, 20, 20, 20, 40, 60, 80];
        let observe = |(second, read): (u64, u64)| {
            let phase = catch_up.observe(Position { seconds: second as f64, acked: 10 * second, read });
            (phase, catch_up.drain_per_s())
        };
        let (phases, rates): (Vec<_>, Vec<_>) = (1..).zip(reads).map(observe).unzip();
        assert_eq!(phases, [WarmUp, Paused, Paused, Paused, Draining, Draining, CaughtUp, CaughtUp]);
        assert_eq!(rates[4..], [None, Some(20.0), Some(20.0), Some(20.0)]);
    }
}
