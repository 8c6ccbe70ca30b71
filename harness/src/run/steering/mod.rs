//! Begins and ends the phases of a load for all its workers at once: a ramp, or a pause of the consumer groups.
//!
//! **Invariant:** a steered load gets exactly one `stop`, because its workers take all input for steering until then.

mod catch_up;
mod ramp;

use walrus_drivers::Setup;
use walrus_worker::protocol::{Drained, Load, Sample, Totals};

use self::catch_up::{CatchUp, Phase, Position};
pub(super) use self::ramp::WAIT_S_MAX;
use self::ramp::{Observation, Ramp, Step};

/// The command with which the measured part of a ramp begins.
pub(super) const MEASURE: &str = "measure";
const STOP: &str = "stop";

/// The phases of one load. The default has none.
#[derive(Debug, Default)]
pub(super) struct Steering {
    ramp: Option<Ramp>,
    catch_up: Option<CatchUp>,
    /// Whether the workers still wait for `stop`.
    is_active: bool,
}

impl Steering {
    pub(super) fn new(setup: &Setup, load: &Load) -> Steering {
        let lag_records = load.lag_bytes.map(|bytes| (bytes as f64 / load.record_bytes.mean()) as u64);
        Steering {
            ramp: load.has_ramp.then(|| Ramp::new(setup, load.warmup_s, load.seconds.unwrap_or(0.0))),
            catch_up: lag_records.map(|records| CatchUp::new(load.warmup_s, records)),
            is_active: load.is_steered(),
        }
    }

    /// Returns the command that follows a sample of all workers, if any. `dirty_bytes` are those of the brokers.
    pub(super) fn observe(&mut self, sample: Sample, dirty_bytes: u64) -> Option<&'static str> {
        if !self.is_active {
            return None;
        }
        let Sample { t_ms, records, bytes, partition_bytes, read_records } = sample;
        let seconds = t_ms as f64 / 1e3;

        let command = if let Some(ramp) = &mut self.ramp {
            let totals = Totals { seconds, records, bytes };
            match ramp.observe(Observation { totals, partition_bytes, dirty_bytes }) {
                Step::Continue => None,
                Step::Measure => Some(MEASURE),
                Step::Stop => Some(STOP),
            }
        } else {
            match self.catch_up.as_mut()?.observe(Position { seconds, acked: records, read: read_records }) {
                Phase::WarmUp => None,
                Phase::Paused => Some("pause"),
                Phase::Draining => Some("resume"),
                Phase::CaughtUp => Some(STOP),
            }
        };
        self.is_active = command != Some(STOP);
        command
    }

    /// Adds the phases to the result. Returns the last command, if the load has reached a limit of its own first.
    pub(super) fn finish(self, drained: &mut Drained) -> Option<&'static str> {
        if let Some(ramp) = self.ramp {
            drained.ramp = ramp.end.map(|end| end.totals);
            drained.cutoff = ramp.cutoff;
        }
        drained.drain_per_s = self.catch_up.as_ref().and_then(CatchUp::drain_per_s);
        self.is_active.then_some(STOP)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steered_load_gets_one_stop_however_it_ends_and_any_other_gets_none() {
        let commands = |has_ramp, seconds: u64| {
            let load = Load { has_ramp, warmup_s: 1.0, seconds: Some(2.0), ..Load::default() };
            let mut steering = Steering::new(&Setup::default(), &load);
            let samples = (1..=seconds).map(|second| Sample { t_ms: second * 1000, ..Sample::default() });
            let mut commands: Vec<&str> = samples.filter_map(|sample| steering.observe(sample, 0)).collect();
            commands.extend(steering.finish(&mut Drained::default()));
            commands
        };
        assert_eq!(commands(true, 5), [MEASURE, STOP]);
        assert_eq!(commands(true, 0), [STOP]);
        assert!(commands(false, 5).is_empty());
    }
}
