//! The workers of one job, one on each client host, behind the calls of a single one.

use std::time::{Duration, Instant};

use walrus_drivers::{Process, Server};
use walrus_faults::slow_fsync;
use walrus_worker::protocol::{Drained, Event, Job, Load, Sample, Spec};
use walrus_worker::verify::Verification;

use super::watch::{WORKER_TIMEOUT, wait_ready};
use super::worker::Worker;
use super::{Env, Run};
use crate::error::RunError;
use crate::host;
use crate::host::meter::Meter;
use crate::host::testbed::Testbed;

/// The workers, in the order of their shares.
#[derive(Debug)]
pub(super) struct Workers {
    workers: Vec<Worker>,
    /// The results of those that have drained.
    drained: Vec<Option<Drained>>,
}

/// What all workers together have done.
pub(super) enum Progress {
    Sample(Sample),
    Drained(Box<Drained>),
}

impl Run<'_> {
    /// Starts a worker for each share of the load, the first on this machine. `job` gets a share's index and load.
    pub(super) fn spawn(&self, job: impl Fn(usize, Load) -> Job) -> Result<Workers, RunError> {
        let further_clients = self.env.testbed.as_deref().map_or(&[][..], Testbed::further_clients);
        let mut workers = Vec::new();
        for (index, (mut setup, load)) in
            self.task.division.shares(&self.setup, &self.task.load).into_iter().enumerate()
        {
            let host = index.checked_sub(1).map(|further| &further_clients[further]);
            if let Some(host) = host {
                setup.client_rack = host.entry().zone().map(Into::into);
            }

            let job = job(index, load);
            let command = if matches!(job, Job::Load(_)) { self.system.worker_command(&setup, host)? } else { None };
            let worker = Worker::spawn_on(host, &Spec { setup, ..self.spec(job) }, command)?;
            workers.push(worker.watching(self.hosts.memory()));
        }
        Ok(Workers { drained: vec![None; workers.len()], workers })
    }

    /// Snapshots the counters and starts workers that are ready.
    pub(super) fn go(&self, workers: &mut Workers, server: Option<&dyn Server>) -> Result<Meter, RunError> {
        let server_pids = server.map(Server::pids);
        let is_slowed = |pids: &Vec<u32>| pids.iter().all(|pid| slow_fsync::applies_to(*pid));
        if self.task.case.slow_fsync && !server_pids.as_ref().is_some_and(is_slowed) {
            return Err(RunError::System("failed to confirm that the system's fsyncs are delayed".into()));
        }
        let processes = workers.processes();
        if server.is_some() {
            // The first worker runs on this machine.
            host::cores::pin_client(processes[0].pid)?;
        }
        let Env { device, testbed, .. } = self.env;
        let meter = Meter::start(processes, server.map(Server::processes), device.clone(), testbed.clone())?;
        workers.send("go")?;
        Ok(meter)
    }
}

impl Workers {
    fn processes(&self) -> Vec<Process> {
        self.workers.iter().map(Worker::process).collect()
    }

    /// Waits until every worker has opened the system.
    pub(super) fn wait_ready(&self) -> Result<(), RunError> {
        self.workers.iter().try_for_each(wait_ready)
    }

    /// Sends one line to every worker.
    pub(super) fn send(&mut self, line: &str) -> Result<(), RunError> {
        self.workers.iter_mut().try_for_each(|worker| worker.send(line))
    }

    /// Waits for the next sample of every worker that has not drained. They began together and have the same interval,
    /// so their samples belong together without a common clock.
    pub(super) fn progress(&mut self) -> Result<Progress, RunError> {
        let mut samples = Vec::new();
        for (worker, drained) in self.workers.iter().zip(&mut self.drained).filter(|(_, drained)| drained.is_none()) {
            match worker.receive(WORKER_TIMEOUT, "running the load")? {
                Event::Sample(sample) => samples.push(sample),
                Event::Drained(result) => *drained = Some(*result),
                _ => return Err(RunError::WorkerDied),
            }
        }
        if samples.is_empty() {
            let parts = self.drained.iter_mut().filter_map(Option::take).collect();
            return Ok(Progress::Drained(Box::new(Drained::merge(parts))));
        }
        Ok(Progress::Sample(merge_samples(&samples, self.drained.iter().flatten())))
    }

    /// Waits for the end of a `verify` job, and returns the findings of all workers.
    pub(super) fn verified(&self, timeout: Duration) -> Result<Verification, RunError> {
        let mut sum = Verification::default();
        for worker in &self.workers {
            let Event::Verified { verification, .. } = worker.receive(timeout, "verifying the records")? else {
                return Err(RunError::WorkerDied);
            };
            sum.add(&verification);
        }
        Ok(sum)
    }

    /// Lets the system finish flushing and compacting, and returns the seconds that took.
    pub(super) fn settle(&mut self) -> Result<f64, RunError> {
        self.send("settle")?;
        let asked = Instant::now();
        let mut longest_s: f64 = 0.0;
        for worker in &self.workers {
            longest_s = longest_s.max(match worker.receive(WORKER_TIMEOUT * 2, "flushing and compacting")? {
                Event::Settled { seconds } => seconds,
                _ => asked.elapsed().as_secs_f64(),
            });
        }
        Ok(longest_s)
    }

    pub(super) fn kill(&mut self) -> Result<(), RunError> {
        self.workers.iter_mut().try_for_each(Worker::kill)
    }

    pub(super) fn quit(self) -> Result<(), RunError> {
        self.workers.into_iter().try_for_each(Worker::quit)
    }
}

/// Adds up at least one sample and the results of the workers that have ended.
fn merge_samples<'a>(samples: &[Sample], ended: impl Iterator<Item = &'a Drained>) -> Sample {
    let sum = |count: fn(&Sample) -> u64| samples.iter().map(count).sum::<u64>();
    let mut merged = Sample {
        // A late sample counts more records, which the mean allows for.
        t_ms: sum(|sample| sample.t_ms) / samples.len() as u64,
        records: sum(|sample| sample.records),
        bytes: sum(|sample| sample.bytes),
        partition_bytes: samples.iter().map(|sample| sample.partition_bytes).min().unwrap_or(0),
        read_records: sum(|sample| sample.read_records),
    };
    for drained in ended {
        merged.records += drained.records;
        merged.bytes += drained.bytes;
        merged.read_records += drained.records;
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeline_keeps_the_records_of_a_worker_that_has_ended() {
        let samples = [
            Sample { t_ms: 500, records: 1, bytes: 10, partition_bytes: 7, read_records: 1 },
            Sample { t_ms: 520, records: 2, bytes: 20, partition_bytes: 5, read_records: 0 },
        ];
        let ended = Drained { records: 4, bytes: 40, ..Drained::default() };
        let expected = Sample { t_ms: 510, records: 7, bytes: 70, partition_bytes: 5, read_records: 5 };
        assert_eq!(merge_samples(&samples, [&ended].into_iter()), expected);
        assert_eq!(merge_samples(&samples[..1], [].into_iter()), samples[0]);
    }
}
