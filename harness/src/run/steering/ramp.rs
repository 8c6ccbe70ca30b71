//! Decides when the measured part of a long closed loop begins and ends.
//!
//! ```text
//!  go ── ramp ──▶ retention is full, and the     ── measured ──▶ the time is over, and every
//!                 dirty pages have stopped growing               partition has rolled over three times
//! ```
//!
//! Dirty pages stop growing when the kernel throttles the writer or the disk keeps up with it. Until then, part of the
//! throughput is only the page cache filling up.
//!
//! The machine's dirty pages say nothing about nodes with their own disks or links, so there both parts have a fixed
//! length. The wait for the last acknowledgements is then left out, because only the slowest node works during it.

use std::collections::VecDeque;

use walrus_drivers::Setup;
use walrus_worker::protocol::Totals;

/// The ramp lasts at most this long, and so does the wait for rollovers at the end.
pub const WAIT_S_MAX: f64 = 120.0;
/// Rollovers of every partition in the measured part.
const ROLLOVERS: u64 = 3;
/// Seconds over which the dirty pages are compared.
const WINDOW_S: f64 = 3.0;
/// Dirty pages count as level if they grew by less than one in this many of the bytes written.
const GROWTH_DIVISOR: u64 = 10;

/// One observation of the load and the brokers' page cache.
#[derive(Debug, Clone, Copy)]
pub(super) struct Observation {
    pub(super) totals: Totals,
    /// Stored bytes of the partition that has received the fewest, including those deleted since.
    pub(super) partition_bytes: u64,
    pub(super) dirty_bytes: u64,
}

/// What to do after an observation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Continue,
    Measure,
    Stop,
}

/// Tracks the phases of one load.
#[derive(Debug)]
pub(super) struct Ramp {
    /// The length of the ramp, if it is fixed.
    fixed_s: Option<f64>,
    measured_s: f64,
    retention_bytes: u64,
    segment_bytes: u64,
    window: VecDeque<Observation>,
    /// The observation with which the measured part began.
    pub(super) end: Option<Observation>,
    /// The end of a measured part of fixed length.
    pub(super) cutoff: Option<Totals>,
}

impl Ramp {
    /// Creates a ramp of `ramp_s` seconds, or with 0, one that ends by itself.
    pub(super) fn new(setup: &Setup, ramp_s: f64, measured_s: f64) -> Ramp {
        let fixed_s = (ramp_s > 0.0).then_some(ramp_s);
        let retention_bytes = setup.retention_bytes.unwrap_or(0);
        let segment_bytes = setup.segment_bytes.unwrap_or(0);
        Ramp { fixed_s, measured_s, retention_bytes, segment_bytes, window: VecDeque::new(), end: None, cutoff: None }
    }

    pub(super) fn observe(&mut self, now: Observation) -> Step {
        match self.fixed_s {
            None => self.observe_level(now),
            Some(ramp_s) if self.end.is_none() && now.totals.seconds >= ramp_s => {
                self.end = Some(now);
                Step::Measure
            }
            Some(ramp_s) if now.totals.seconds >= ramp_s + self.measured_s => {
                self.cutoff.get_or_insert(now.totals);
                Step::Stop
            }
            Some(_) => Step::Continue,
        }
    }

    fn observe_level(&mut self, now: Observation) -> Step {
        if let Some(end) = self.end {
            let extra_s = now.totals.seconds - end.totals.seconds - self.measured_s;
            let has_rolled = now.partition_bytes >= end.partition_bytes + ROLLOVERS * self.segment_bytes;
            return if extra_s >= 0.0 && has_rolled || extra_s >= WAIT_S_MAX { Step::Stop } else { Step::Continue };
        }
        self.window.push_back(now);
        // A run of a second or two only checks that everything works.
        let window_s = WINDOW_S.min(self.measured_s);
        let is_level =
            self.window.pop_front_if(|old| now.totals.seconds - old.totals.seconds >= window_s).is_some_and(|old| {
                now.dirty_bytes.saturating_sub(old.dirty_bytes) < (now.totals.bytes - old.totals.bytes) / GROWTH_DIVISOR
            });
        if is_level && now.partition_bytes >= self.retention_bytes || now.totals.seconds >= WAIT_S_MAX {
            self.end = Some(now);
            return Step::Measure;
        }
        Step::Continue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which a 30 s measurement begins and ends, given the written and dirty bytes over time.
    fn phases(bytes: impl Fn(u64) -> u64, dirty: impl Fn(u64) -> u64) -> Vec<u64> {
        let setup = Setup { retention_bytes: Some(500), segment_bytes: Some(100), ..Setup::default() };
        let mut ramp = Ramp::new(&setup, 0.0, 30.0);
        let steps = (1..).map(|second| {
            let totals = Totals { seconds: second as f64, records: 0, bytes: bytes(second) };
            (second, ramp.observe(Observation { totals, partition_bytes: totals.bytes, dirty_bytes: dirty(second) }))
        });
        steps.filter(|(_, step)| *step != Step::Continue).take(2).map(|(second, _)| second).collect()
    }

    #[test]
    fn a_fixed_ramp_ignores_the_dirty_pages_and_what_is_acknowledged_after_the_end() {
        let mut ramp = Ramp::new(&Setup::default(), 2.0, 3.0);
        for second in 1..10 {
            let totals = Totals { seconds: second as f64, records: second, bytes: second };
            ramp.observe(Observation { totals, partition_bytes: 0, dirty_bytes: second });
        }
        assert_eq!(ramp.end.map(|end| end.totals.records), Some(2));
        assert_eq!(ramp.cutoff.map(|cutoff| cutoff.records), Some(5));
    }

    #[test]
    fn the_measurement_waits_for_level_dirty_pages_full_retention_and_rollovers() {
        assert_eq!(phases(|s| s * 100, |s| s.min(10) * 100), [13, 43], "the kernel throttles after 10 s");
        assert_eq!(phases(|s| s * 100, |_| 0), [5, 35], "the disk keeps up from the start");
        assert_eq!(phases(|s| s * 5, |_| 0), [100, 160], "a slow disk needs longer for its rollovers");
        assert_eq!(phases(|s| s.min(6) * 100, |s| s.min(6) * 100), [120, 270], "a stalled broker is not level");
    }
}
