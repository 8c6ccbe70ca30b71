//! Runs a series of crash tests on one system, inside a worker process.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use walrus_drivers::{DriverError, Server, Setup, System};
use walrus_faults::{DiskCache, DiskSize, Machine, cut_power};

use crate::error::RunError;
use crate::results::survival::{Crash, Event, SurvivalRow, Trial};
use crate::worker::load::ack_log;
use crate::worker::process::Worker;
use crate::worker::protocol::{Job, Load, Spec};
use crate::worker::record::RecordBytes;
use crate::worker::verify::{AckedSet, Verification};
use crate::worker::{WorkerError, protocol, send_event};

/// Total records per second. Low enough for most systems to sustain even with an fsync per acknowledgement.
const RATE_PER_S: f64 = 10_000.0;
const RECORD_BYTES: RecordBytes = RecordBytes { min: 500, max: 1024 };
/// Size of the simulated disk. Only written blocks use memory.
const DISK: DiskSize = DiskSize::bytes(4 << 30);
/// Age at which the harness forces writeback. Most kernels write dirty pages back after 30 s, but some wait for
/// minutes, so forcing it makes results comparable. It does not flush the disk cache; file systems do that every few
/// seconds on their own.
const WRITE_BACK_AFTER: Duration = Duration::from_secs(30);
/// A client that sends nothing for this long is considered stuck.
const WORKER_TIMEOUT: Duration = Duration::from_mins(3);
/// Extra seconds of load beyond the planned crash time, so that the load is still running at the crash.
const SPARE_S: f64 = 60.0;

/// The error for a user who may not mount file systems.
const NEEDS_ROOT: &str =
    "power cuts need root; run: sudo env \"PATH=$PATH\" \"HOME=$HOME\" make bench-all WORKLOAD=survival";

/// Runs a `crash` job. `setup.data_dir` must be empty; it will hold the simulated disk and the ack log.
pub(crate) fn run(spec: &Spec, trial: &Trial, system: &dyn System) -> Result<(), WorkerError> {
    let dir = &spec.setup.data_dir;
    let disk = dir.join("disk");
    std::fs::create_dir_all(&disk)?;
    let machine = Machine::start(&disk, DISK).and_then(|mut machine| {
        machine.enter()?;
        Ok(machine)
    });
    let mut subject = Subject { spec, system, machine, disk, ack_log: dir.join("acks"), server: None };
    for (number, crash) in trial.crashes.iter().enumerate() {
        let mut row = SurvivalRow::blank(&spec.system, spec.deployment, trial.setting, *crash);
        if let Err(error) = subject.run_crash(number, *crash, &mut row) {
            row.error = error.to_string();
            // Start a new server for the next crash.
            subject.server = None;
        }
        send_event(&protocol::Event::Survived { row: Box::new(row) })?;
    }
    Ok(())
}

/// A system under test and its simulated machine.
struct Subject<'a> {
    spec: &'a Spec,
    system: &'a dyn System,
    /// If this is an error, power cuts are unavailable.
    machine: Result<Machine, walrus_faults::Error>,
    /// The mount point of the simulated disk, or a plain directory without one.
    disk: PathBuf,
    /// Path of the ack log.
    ack_log: PathBuf,
    /// Reused across crashes. `None` for embedded systems, which get a new data directory each time.
    server: Option<Box<dyn Server>>,
}

impl Subject<'_> {
    fn run_crash(&mut self, number: usize, crash: Crash, row: &mut SurvivalRow) -> Result<(), RunError> {
        match &self.machine {
            Err(walrus_faults::Error::NotAllowed) if crash.event != Event::Kill => {
                return Err(RunError::System(NEEDS_ROOT.to_owned()));
            }
            Err(error) if crash.event != Event::Kill => {
                return Err(RunError::System(format!("failed to set up power cuts: {error}")));
            }
            _ => {}
        }
        let setup = self.start(number)?;
        let mut client = self.client(&setup, Job::Load(self.load(crash)))?;
        expect(&client, "opening the system", |event| matches!(event, protocol::Event::Ready).then_some(()))?;
        if let Ok(machine) = &self.machine {
            // Flush the installation and the topics first, as on a long-running server, so that only records are at
            // risk.
            let ready = if crash.event == Event::LyingDisk { machine.lie_about_flushes() } else { machine.flush() };
            ready.map_err(failed)?;
        }
        client.send("go")?;
        let writing = Instant::now();
        self.wait_until(&client, writing, Duration::from_secs_f64(crash.after_s))?;

        // Records acknowledged after this point are not checked, and may or may not survive.
        let acked = ack_log::read(&self.ack_log, setup.producers)?;
        row.after_s = writing.elapsed().as_secs_f64();
        row.records_acked = acked.iter().sum();
        self.inject(crash.event, client)?;
        row.starts = Some(false);

        let restarted = Instant::now();
        if let Some(server) = &mut self.server {
            server.restart()?;
        }
        let acked_sets = acked_sets(&acked, restarted - writing);
        let reader = self.client(&setup, Job::Inspect { acked_sets })?;
        expect(&reader, "waiting for the system to recover", |event| {
            matches!(event, protocol::Event::Serving).then_some(())
        })?;
        row.starts = Some(true);
        row.serves_after_s = Some(restarted.elapsed().as_secs_f64());
        let (verification, reported_loss) = expect(&reader, "reading the surviving records", |event| match event {
            protocol::Event::Inspected { verification, reported_loss } => Some((verification, reported_loss)),
            _ => None,
        })?;
        fill(row, &verification, reported_loss);
        reader.quit()?;
        check_control(row)
    }

    /// Chooses new topics, starts a server if none is running, and returns the setup for its clients.
    fn start(&mut self, number: usize) -> Result<Setup, RunError> {
        if self.ack_log.exists() {
            std::fs::remove_file(&self.ack_log)?;
        }
        let topics = (0..self.spec.setup.producers).map(|topic| format!("survival-{number}-{topic}")).collect();
        let mut setup = Setup { topics, ..self.spec.setup.clone() };
        if self.server.is_none() {
            setup.data_dir = self.disk.join(format!("data{number}"));
            std::fs::create_dir_all(&setup.data_dir)?;
            self.server = self.system.start(&setup)?;
        }
        setup.endpoint = self.server.as_ref().map(|server| server.endpoint().to_owned());
        Ok(setup)
    }

    fn load(&self, crash: Crash) -> Load {
        Load {
            record_bytes: RECORD_BYTES,
            seconds: Some(crash.after_s + SPARE_S),
            rate_per_s: Some(RATE_PER_S),
            ack_log: Some(self.ack_log.clone()),
            ..Load::default()
        }
    }

    fn client(&self, setup: &Setup, job: Job) -> Result<Worker, RunError> {
        Worker::spawn(&Spec { setup: setup.clone(), job, ..self.spec.clone() }, None)
    }

    /// Lets the load run until `moment` after its start, forcing writeback on the way if it is due.
    fn wait_until(&self, client: &Worker, writing: Instant, moment: Duration) -> Result<(), RunError> {
        if let (true, Ok(machine)) = (moment > WRITE_BACK_AFTER, &self.machine) {
            listen(client, writing + WRITE_BACK_AFTER)?;
            machine.write_back().map_err(failed)?;
        }
        listen(client, writing + moment)
    }

    /// Executes the crash. Afterwards all processes are dead and power is restored.
    fn inject(&mut self, event: Event, mut client: Worker) -> Result<(), RunError> {
        let machine = self.machine.as_mut().ok().filter(|_| event != Event::Kill);
        if let Some(machine) = &machine {
            cut_power([&**machine], DiskCache::Lost).map_err(failed)?;
        }
        if let Some(server) = &mut self.server {
            server.kill()?;
        }
        client.kill()?;
        machine.map_or(Ok(()), |machine| machine.restore().map_err(failed))
    }
}

/// Discards samples until `until`. Fails if the client fails.
fn listen(client: &Worker, until: Instant) -> Result<(), RunError> {
    loop {
        let left = until.saturating_duration_since(Instant::now());
        match client.receive(left, "running the load") {
            Ok(_) => {}
            Err(RunError::Timeout(..)) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

/// Receives the next event, and fails unless `wanted` accepts it.
fn expect<T>(
    worker: &Worker,
    doing: &'static str,
    wanted: impl Fn(protocol::Event) -> Option<T>,
) -> Result<T, RunError> {
    wanted(worker.receive(WORKER_TIMEOUT, doing)?).ok_or(RunError::WorkerDied)
}

/// Converts the ack log's prefixes to acked sets. The number of records sent is bounded using the schedule.
fn acked_sets(acked: &[u64], writing: Duration) -> Vec<AckedSet> {
    let due = (writing.as_secs_f64() * RATE_PER_S / acked.len().max(1) as f64).ceil() as u64 + 1;
    (0..).zip(acked).map(|(producer, &end)| AckedSet { producer, sent: due, acked: vec![(0, end)] }).collect()
}

fn fill(row: &mut SurvivalRow, verification: &Verification, reported_loss: Option<String>) {
    row.lost = verification.missing;
    row.holes = verification.holes;
    row.altered = verification.altered;
    row.invented = verification.never_sent;
    row.reported_loss = reported_loss.unwrap_or_default();
}

/// Fails if the control experiment lost nothing. The setup then cannot detect data loss in any system.
fn check_control(row: &SurvivalRow) -> Result<(), RunError> {
    if row.event == Event::LyingDisk && row.lost == 0 {
        let text = "the control experiment lost no records although its disk ignored flushes, so the power cuts of \
            this run are inconclusive";
        return Err(RunError::System(text.to_owned()));
    }
    Ok(())
}

#[expect(clippy::needless_pass_by_value, reason = "fits `map_err`")]
fn failed(error: walrus_faults::Error) -> RunError {
    DriverError::System(error.to_string()).into()
}

#[cfg(test)]
mod tests {
    use walrus_drivers::Deployment;

    use super::*;
    use crate::results::survival::Setting;

    #[test]
    fn a_control_that_loses_nothing_is_an_error() {
        let mut row = SurvivalRow::blank(
            "walrus",
            Deployment::Networked,
            Setting::Durable,
            Crash { event: Event::LyingDisk, after_s: 2.8 },
        );
        assert!(check_control(&row).is_err());
        row.lost = 1;
        assert!(check_control(&row).is_ok());
        (row.event, row.lost) = (Event::PowerCut, 0);
        assert!(check_control(&row).is_ok());
    }
}
