//! Warms a server up by loading it until its performance is stable.
//!
//! ```text
//!  samples ──▶ windows ──▶ one metric per window ──▶ done when the last three agree
//!  every 500 ms            (records, or CPU per record)
//! ```

use std::time::{Duration, Instant};

use walrus_drivers::{Server, Setup, System};

use crate::error::RunError;
use crate::host::proc::ProcessUse;
use crate::worker::process::Worker;
use crate::worker::protocol::{Event, Job, Load, Spec};

/// Number of consecutive windows that must agree.
const WINDOWS: u64 = 3;
/// Maximum relative difference between those windows.
const TOLERANCE: f64 = 0.05;
/// How often a server is polled while waiting for it to become idle.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A server is idle below this fraction of a core per process.
const IDLE_CORES: f64 = 0.1;
/// Windows per round. The data is deleted after each round, because a minute of full load would fill a small disk.
const ROUND: f64 = 6.0;
/// Disk budget per second of a round. A faster server gets shorter rounds.
const ROUND_BYTES_PER_S: f64 = 1.5e9;
/// Timeout for each message from the worker.
const WORKER_TIMEOUT: Duration = Duration::from_mins(3);

/// The warm-up parameters.
#[derive(Debug, Clone, Copy)]
pub struct WarmUp {
    /// Length of a window in seconds. 0 disables the warm-up.
    pub window_s: f64,
    /// Maximum duration in seconds.
    pub s_max: f64,
}

/// The result of a warm-up.
#[derive(Debug, Clone, Copy, Default)]
pub struct Warmed {
    /// Seconds under load.
    pub seconds: f64,
    /// Whether the time limit was reached before the windows agreed.
    pub hit_time_limit: bool,
}

/// The metric that must stabilize.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Metric {
    /// Acknowledged records at full load.
    Records,
    /// Server CPU time per record at the load's rate.
    CpuPerRecord,
}

/// Cumulative totals since the load started.
#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    t_ms: u64,
    records: u64,
    server_cpu: Duration,
}

impl WarmUp {
    /// Returns the setup for the full-load phase, with which every warm-up starts.
    #[must_use]
    pub fn at_full_load(setup: &Setup) -> Setup {
        let mut setup = setup.clone();
        (setup.one_in_flight, setup.in_flight_bytes) = (false, setup.in_flight_bytes.max(4 << 20));
        setup
    }

    /// Extends the time limit for the `everyday` workload. At a low rate a JIT compiler would otherwise keep working
    /// for minutes and use more CPU than the records do.
    #[must_use]
    pub fn thorough(self) -> WarmUp {
        WarmUp { s_max: 5.0 * self.s_max, ..self }
    }

    /// Extends the time limit for the second phase, which runs at the measured rate.
    #[must_use]
    pub fn at_a_rate(self) -> WarmUp {
        WarmUp { s_max: 2.0 * self.s_max, ..self }
    }

    /// Waits until an unloaded server is idle, for at most the time limit of the second phase. A JIT compiler works off
    /// its backlog after the load ends, and that CPU time must not be charged to the next run.
    pub fn wait_idle(self, server: &dyn Server) {
        let (started, pids) = (Instant::now(), server.pids());
        let mut before = ProcessUse::read_all(&pids).cpu;
        while started.elapsed().as_secs_f64() < self.at_a_rate().s_max {
            std::thread::sleep(POLL_INTERVAL);
            let now = ProcessUse::read_all(&pids).cpu;
            if now.saturating_sub(before) < POLL_INTERVAL.mul_f64(IDLE_CORES * pids.len() as f64) {
                return;
            }
            before = now;
        }
    }

    /// Estimates the duration in seconds.
    pub fn likely_s(self) -> f64 {
        (2.0 * WINDOWS as f64 * self.window_s).min(self.s_max)
    }

    /// Returns the peak disk usage in bytes over all replicas.
    pub fn disk_bytes(self) -> f64 {
        (ROUND * self.window_s).min(self.s_max) * ROUND_BYTES_PER_S
    }

    /// Loads the server in rounds until the metric is stable or the time limit is reached.
    pub fn run(
        self,
        system: &dyn System,
        setup: &Setup,
        server: &dyn Server,
        load: &Load,
        metric: Metric,
    ) -> Result<Warmed, RunError> {
        let mut warmed = Warmed { seconds: 0.0, hit_time_limit: self.window_s > 0.0 };
        while warmed.hit_time_limit && warmed.seconds + WINDOWS as f64 * self.window_s <= self.s_max {
            let left = WarmUp { s_max: self.s_max - warmed.seconds, ..self };
            let round = left.round(system, setup, server, load, metric)?;
            warmed = Warmed { seconds: warmed.seconds + round.seconds, ..round };
        }
        Ok(warmed)
    }

    /// Runs one round on temporary topics.
    fn round(
        self,
        system: &dyn System,
        setup: &Setup,
        server: &dyn Server,
        load: &Load,
        metric: Metric,
    ) -> Result<Warmed, RunError> {
        let mut setup = setup.clone();
        setup.topics = (0..setup.topics.len().min(10)).map(|topic| format!("warm-{topic}")).collect();
        let load = Load {
            seconds: Some(self.s_max),
            payload_bytes: Some((self.disk_bytes() / f64::from(setup.replicas())) as u64),
            rate_per_s: load.rate_per_s.filter(|_| metric == Metric::CpuPerRecord),
            tail: false,
            kill_at_s: None,
            ack_log: None,
            ..load.clone()
        };
        let mut worker = Worker::spawn(&spec(system, &setup, Job::Load(load)), system.worker_command(&setup)?)?;
        while !matches!(worker.receive(WORKER_TIMEOUT, "opening the system")?, Event::Ready) {}
        let (started, pids) = (Instant::now(), server.pids());
        let cpu_before = ProcessUse::read_all(&pids).cpu;
        worker.send("go")?;
        let (mut samples, mut hit_time_limit) = (vec![Sample::default()], true);
        while let Event::Sample { t_ms, records, .. } = worker.receive(WORKER_TIMEOUT, "warming up the server")? {
            let server_cpu = ProcessUse::read_all(&pids).cpu.saturating_sub(cpu_before);
            samples.push(Sample { t_ms, records, server_cpu });
            if metric.is_stable(&samples, Duration::from_secs_f64(self.window_s)) {
                hit_time_limit = false;
                break;
            }
        }
        let warmed = Warmed { seconds: started.elapsed().as_secs_f64(), hit_time_limit };
        drop(worker);
        remove_topics(system, &setup)?;
        Ok(warmed)
    }
}

impl Metric {
    /// Returns true if the last [`WINDOWS`] windows agree.
    fn is_stable(self, samples: &[Sample], window: Duration) -> bool {
        let window_ms = window.as_millis() as u64;
        let Some(end) = samples.last() else { return false };
        let Some(start_ms) = end.t_ms.checked_sub(WINDOWS * window_ms) else { return false };
        let at = |ms: u64| samples[samples.partition_point(|sample| sample.t_ms < ms).min(samples.len() - 1)];
        let values = (0..WINDOWS).map(|window| {
            let (from, to) = (at(start_ms + window * window_ms), at(start_ms + (window + 1) * window_ms));
            let records = to.records.saturating_sub(from.records) as f64;
            match self {
                Metric::Records => records,
                Metric::CpuPerRecord => to.server_cpu.saturating_sub(from.server_cpu).as_secs_f64() / records.max(1.0),
            }
        });
        let (low, high) = values.fold((f64::MAX, 0.0_f64), |(low, high), value| (low.min(value), high.max(value)));
        low > 0.0 && high <= low * (1.0 + TOLERANCE)
    }
}

/// Removes the topics of the setup from the running server.
pub fn remove_topics(system: &dyn System, setup: &Setup) -> Result<(), RunError> {
    let worker = Worker::spawn(&spec(system, setup, Job::Remove), None)?;
    worker.receive(WORKER_TIMEOUT, "removing topics")?;
    worker.quit()
}

fn spec(system: &dyn System, setup: &Setup, job: Job) -> Spec {
    Spec { system: system.name().to_owned(), deployment: system.deployment(), setup: setup.clone(), job }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds samples 500 ms apart from `(records, CPU milliseconds)` increments.
    fn samples(steps: &[(u64, u64)]) -> Vec<Sample> {
        let mut sum = Sample::default();
        let later = steps.iter().map(|(records, cpu_ms)| {
            sum.t_ms += 500;
            sum.records += records;
            sum.server_cpu += Duration::from_millis(*cpu_ms);
            sum
        });
        std::iter::once(Sample::default()).chain(later.collect::<Vec<_>>()).collect()
    }

    #[test]
    fn stable_means_three_windows_that_agree() {
        let window = Duration::from_millis(500);
        let is_stable = |metric: Metric, steps: &[(u64, u64)]| metric.is_stable(&samples(steps), window);
        let records = |rates: &[u64]| rates.iter().map(|rate| (*rate, 1)).collect::<Vec<_>>();
        assert!(is_stable(Metric::Records, &records(&[10, 50, 100, 100, 102])));
        assert!(!is_stable(Metric::Records, &records(&[10, 50, 100, 110, 121])));
        assert!(!is_stable(Metric::Records, &records(&[100, 100])));
        assert!(!is_stable(Metric::Records, &records(&[0, 0, 0, 0])));
        assert!(is_stable(Metric::CpuPerRecord, &[(100, 90), (100, 50), (200, 100), (100, 51)]));
        assert!(!is_stable(Metric::CpuPerRecord, &[(100, 90), (100, 50), (100, 100), (100, 50)]));
    }
}
