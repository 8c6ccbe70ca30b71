//! Load before the measured part of a run, until a server is as it will stay.
//!
//! ```text
//!  samples ──▶ windows ──▶ one figure a window ──▶ the last three agree? measure
//!  each 500 ms             (records, or CPU a record)
//! ```

use std::time::{Duration, Instant};

use walrus_drivers::{Server, Setup, System};

use crate::host::proc::ProcessUse;
use crate::run::worker_process::{RunError, Worker};
use crate::worker::protocol::{Event, Job, Load, Spec};

/// Windows that must agree.
const WINDOWS: u64 = 3;
/// The share within which they must.
const AGREE: f64 = 0.05;
/// How often a server is looked at that should come to rest.
const LOOK: Duration = Duration::from_millis(500);
/// Of a core, for each process of a server: one that takes less is at rest.
const AT_REST: f64 = 0.1;
/// Windows after which what was written is removed, and the load begins anew: a minute of it would fill a small disk.
const ROUND: f64 = 6.0;
/// Disk that a round may fill in each of its seconds; a server that is faster has shorter rounds.
const ROUND_BYTES_PER_S: f64 = 1.5e9;
/// How long a worker may take to open or to remove topics.
const PATIENCE: Duration = Duration::from_mins(3);

/// How long servers are warmed.
#[derive(Debug, Clone, Copy)]
pub struct WarmUp {
    /// Length of a window in seconds; 0: no warm-up.
    pub window_s: f64,
    /// Longest warm-up in seconds.
    pub s_max: f64,
}

/// How a server was warmed.
#[derive(Debug, Clone, Copy, Default)]
pub struct Warmed {
    /// Seconds under load.
    pub seconds: f64,
    /// The longest time was over before the windows agreed.
    pub is_cut: bool,
}

/// What must stay the same from window to window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Figure {
    /// Acknowledged records; the load has no limit.
    Records,
    /// CPU time of the server for each record, at the rate of the load.
    CpuPerRecord,
}

/// Sums since the load began.
#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    t_ms: u64,
    records: u64,
    server_cpu: Duration,
}

impl WarmUp {
    /// The settings for full load, which comes first whatever is measured.
    #[must_use]
    pub fn at_full_load(setup: &Setup) -> Setup {
        let mut setup = setup.clone();
        (setup.one_in_flight, setup.in_flight_bytes) = (false, setup.in_flight_bytes.max(4 << 20));
        setup
    }

    /// For everyday load. At a low rate a compiler that learns while it runs would go on for minutes, and take more time
    /// than all records.
    #[must_use]
    pub fn thorough(self) -> WarmUp {
        WarmUp { s_max: 5.0 * self.s_max, ..self }
    }

    /// The part of it that follows at the rate itself.
    #[must_use]
    pub fn at_a_rate(self) -> WarmUp {
        WarmUp { s_max: 2.0 * self.s_max, ..self }
    }

    /// Waits until a server without load is at rest, but no longer than it would be warmed at a rate. A compiler that learns
    /// while the server runs still works off what it has put aside under full load: that is no cost of the records that come
    /// next, nor of the system that is measured next.
    pub fn rest(self, server: &dyn Server) {
        let (started, pids) = (Instant::now(), server.pids());
        let mut before = ProcessUse::read_all(&pids).cpu;
        while started.elapsed().as_secs_f64() < self.at_a_rate().s_max {
            std::thread::sleep(LOOK);
            let now = ProcessUse::read_all(&pids).cpu;
            if now.saturating_sub(before) < LOOK.mul_f64(AT_REST * pids.len() as f64) {
                return;
            }
            before = now;
        }
    }

    /// Seconds that it takes, about.
    pub fn likely_s(self) -> f64 {
        (2.0 * WINDOWS as f64 * self.window_s).min(self.s_max)
    }

    /// Most bytes that are on the disk at one time, all copies together.
    pub fn disk_bytes(self) -> f64 {
        (ROUND * self.window_s).min(self.s_max) * ROUND_BYTES_PER_S
    }

    /// Loads the server until the figure has settled, or the longest time has passed, in rounds.
    pub fn run(
        self,
        system: &dyn System,
        setup: &Setup,
        server: &dyn Server,
        load: &Load,
        figure: Figure,
    ) -> Result<Warmed, RunError> {
        let mut warmed = Warmed { seconds: 0.0, is_cut: self.window_s > 0.0 };
        while warmed.is_cut && warmed.seconds + WINDOWS as f64 * self.window_s <= self.s_max {
            let left = WarmUp { s_max: self.s_max - warmed.seconds, ..self };
            let round = left.round(system, setup, server, load, figure)?;
            warmed = Warmed { seconds: warmed.seconds + round.seconds, ..round };
        }
        Ok(warmed)
    }

    /// One round, with topics of its own, which are removed.
    fn round(
        self,
        system: &dyn System,
        setup: &Setup,
        server: &dyn Server,
        load: &Load,
        figure: Figure,
    ) -> Result<Warmed, RunError> {
        let mut setup = setup.clone();
        setup.topics = (0..setup.topics.len().min(10)).map(|topic| format!("warm-{topic}")).collect();
        let load = Load {
            seconds: Some(self.s_max),
            payload_bytes: Some((self.disk_bytes() / f64::from(setup.replicas())) as u64),
            rate_per_s: load.rate_per_s.filter(|_| figure == Figure::CpuPerRecord),
            tail: false,
            kill_at_s: None,
            ledger: None,
            ..load.clone()
        };
        let mut worker = Worker::spawn(&spec(system, &setup, Job::Load(load)), system.worker_command(&setup)?)?;
        while !matches!(worker.hear(PATIENCE, "it opened the system")?, Event::Ready) {}
        let (started, pids) = (Instant::now(), server.pids());
        let cpu_before = ProcessUse::read_all(&pids).cpu;
        worker.say("go")?;
        let (mut samples, mut is_cut) = (vec![Sample::default()], true);
        while let Event::Sample { t_ms, records, .. } = worker.hear(PATIENCE, "it warmed the server")? {
            let server_cpu = ProcessUse::read_all(&pids).cpu.saturating_sub(cpu_before);
            samples.push(Sample { t_ms, records, server_cpu });
            if figure.has_settled(&samples, Duration::from_secs_f64(self.window_s)) {
                is_cut = false;
                break;
            }
        }
        let warmed = Warmed { seconds: started.elapsed().as_secs_f64(), is_cut };
        drop(worker);
        remove_topics(system, &setup)?;
        Ok(warmed)
    }
}

impl Figure {
    /// Do the last windows of these samples agree?
    fn has_settled(self, samples: &[Sample], window: Duration) -> bool {
        let window_ms = window.as_millis() as u64;
        let Some(end) = samples.last() else { return false };
        let Some(start_ms) = end.t_ms.checked_sub(WINDOWS * window_ms) else { return false };
        let at = |ms: u64| samples[samples.partition_point(|sample| sample.t_ms < ms).min(samples.len() - 1)];
        let values = (0..WINDOWS).map(|window| {
            let (from, to) = (at(start_ms + window * window_ms), at(start_ms + (window + 1) * window_ms));
            let records = to.records.saturating_sub(from.records) as f64;
            match self {
                Figure::Records => records,
                Figure::CpuPerRecord => to.server_cpu.saturating_sub(from.server_cpu).as_secs_f64() / records.max(1.0),
            }
        });
        let (low, high) = values.fold((f64::MAX, 0.0_f64), |(low, high), value| (low.min(value), high.max(value)));
        low > 0.0 && high <= low * (1.0 + AGREE)
    }
}

/// Removes the topics of the setup from the running server.
pub fn remove_topics(system: &dyn System, setup: &Setup) -> Result<(), RunError> {
    let worker = Worker::spawn(&spec(system, setup, Job::Remove), None)?;
    worker.hear(PATIENCE, "it removed topics")?;
    worker.quit()
}

fn spec(system: &dyn System, setup: &Setup, job: Job) -> Spec {
    Spec { system: system.name().to_owned(), deployment: system.deployment(), setup: setup.clone(), job }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Half a second for each pair of records and milliseconds of CPU time.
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
    fn settled_means_three_windows_that_agree() {
        let window = Duration::from_millis(500);
        let has_settled = |figure: Figure, steps: &[(u64, u64)]| figure.has_settled(&samples(steps), window);
        let records = |rates: &[u64]| rates.iter().map(|rate| (*rate, 1)).collect::<Vec<_>>();
        assert!(has_settled(Figure::Records, &records(&[10, 50, 100, 100, 102])));
        assert!(!has_settled(Figure::Records, &records(&[10, 50, 100, 110, 121])));
        assert!(!has_settled(Figure::Records, &records(&[100, 100])));
        assert!(!has_settled(Figure::Records, &records(&[0, 0, 0, 0])));
        assert!(has_settled(Figure::CpuPerRecord, &[(100, 90), (100, 50), (200, 100), (100, 51)]));
        assert!(!has_settled(Figure::CpuPerRecord, &[(100, 90), (100, 50), (100, 100), (100, 50)]));
    }
}
