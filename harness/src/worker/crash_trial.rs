//! In the worker: one system on one machine, crash after crash.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use walrus_drivers::{DriverError, Server, Setup, System};
use walrus_faults::{DiskCache, DiskSize, Machine, cut_power};

use crate::plan::survival::{RATE_PER_S, RECORD_BYTES};
use crate::results::survival::{Crash, Event, SurvivalRow, Trial};
use crate::run::worker_process::{RunError, Worker};
use crate::worker::load::ack_log;
use crate::worker::protocol::{Job, Load, Spec};
use crate::worker::verify::{Claim, Proof};
use crate::worker::{WorkerError, protocol, say};

/// Room for everything that a trial writes. It takes memory for what was written only.
const DISK: DiskSize = DiskSize::bytes(4 << 30);
/// Most kernels write data back that are dirty for so long; a few wait for minutes. So that it is the same
/// everywhere, it is done here. (It is no flush. File systems flush every few seconds, on their own account.)
const WRITE_BACK_AFTER: Duration = Duration::from_secs(30);
/// Whoever says nothing for so long is stuck.
const PATIENCE: Duration = Duration::from_mins(3);
/// The load goes on until the crash; it would end so long after it.
const SPARE_S: f64 = 60.0;

/// For who may not mount anything.
const NEEDS_ROOT: &str =
    "power cuts need root; type: sudo env \"PATH=$PATH\" \"HOME=$HOME\" make bench-all WORKLOAD=survival";

/// Runs a `crash` job. `setup.data_dir` is an empty directory: for the machine's disk, and for what must outlive it.
pub(crate) fn run(spec: &Spec, trial: &Trial, system: &dyn System) -> Result<(), WorkerError> {
    let dir = &spec.setup.data_dir;
    let disk = dir.join("disk");
    std::fs::create_dir_all(&disk)?;
    let machine = Machine::start(&disk, DISK).and_then(|mut machine| {
        machine.move_in()?;
        Ok(machine)
    });
    let mut subject = Subject { spec, system, machine, disk, ledger: dir.join("acks"), server: None };
    for (number, crash) in trial.crashes.iter().enumerate() {
        let mut row = SurvivalRow::blank(&spec.system, spec.deployment, trial.setting, *crash);
        if let Err(error) = subject.suffer(number, *crash, &mut row) {
            row.error = error.to_string();
            // The next crash finds a new one.
            subject.server = None;
        }
        say(&protocol::Event::Survived { row: Box::new(row) })?;
    }
    Ok(())
}

/// A system, and what it runs on.
struct Subject<'a> {
    spec: &'a Spec,
    system: &'a dyn System,
    /// Without one there are no power cuts.
    machine: Result<Machine, walrus_faults::Error>,
    /// Of the machine, or just a directory.
    disk: PathBuf,
    /// What was acknowledged.
    ledger: PathBuf,
    /// Lives on from crash to crash, as servers do. Embedded systems begin anew.
    server: Option<Box<dyn Server>>,
}

impl Subject<'_> {
    fn suffer(&mut self, number: usize, crash: Crash, row: &mut SurvivalRow) -> Result<(), RunError> {
        match &self.machine {
            Err(walrus_faults::Error::NotAllowed) if crash.event != Event::Kill => {
                return Err(RunError::System(NEEDS_ROOT.to_owned()));
            }
            Err(error) if crash.event != Event::Kill => return Err(RunError::System(format!("no power cut: {error}"))),
            _ => {}
        }
        let setup = self.start(number)?;
        let mut client = self.client(&setup, Job::Load(self.load(crash)))?;
        expect(&client, "it opened the system", |event| matches!(event, protocol::Event::Ready).then_some(()))?;
        if let Ok(machine) = &self.machine {
            // A server has been installed and set up long before: only records are at stake.
            let ready = if crash.event == Event::LyingDisk { machine.lie_about_flushes() } else { machine.flush() };
            ready.map_err(failed)?;
        }
        client.say("go")?;
        let writing = Instant::now();
        self.wait_until(&client, writing, Duration::from_secs_f64(crash.after_s))?;

        // What is acknowledged later does not count: it may or may not be there.
        let acked = ack_log::read(&self.ledger, setup.producers)?;
        row.after_s = writing.elapsed().as_secs_f64();
        row.records_acked = acked.iter().sum();
        self.strike(crash.event, client)?;
        row.starts = Some(false);

        let restarted = Instant::now();
        if let Some(server) = &mut self.server {
            server.restart()?;
        }
        let claims = claims(&acked, restarted - writing);
        let reader = self.client(&setup, Job::Inspect { claims })?;
        expect(&reader, "it was to serve again", |event| matches!(event, protocol::Event::Serving).then_some(()))?;
        row.starts = Some(true);
        row.serves_after_s = Some(restarted.elapsed().as_secs_f64());
        let (proof, reported_loss) = expect(&reader, "it read what is left", |event| match event {
            protocol::Event::Inspected { proof, reported_loss } => Some((proof, reported_loss)),
            _ => None,
        })?;
        fill(row, &proof, reported_loss);
        reader.quit()?;
        check_control(row)
    }

    /// New topics, and a server if there is none; the setup for its clients.
    fn start(&mut self, number: usize) -> Result<Setup, RunError> {
        if self.ledger.exists() {
            std::fs::remove_file(&self.ledger)?;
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
            payload_bytes: None,
            rate_per_s: Some(RATE_PER_S),
            warmup_s: 0.0,
            tail: false,
            kill_at_s: None,
            ledger: Some(self.ledger.clone()),
        }
    }

    fn client(&self, setup: &Setup, job: Job) -> Result<Worker, RunError> {
        Worker::spawn(&Spec { setup: setup.clone(), job, ..self.spec.clone() }, None)
    }

    /// Writing goes on until so long after it began.
    fn wait_until(&self, client: &Worker, writing: Instant, moment: Duration) -> Result<(), RunError> {
        if let (true, Ok(machine)) = (moment > WRITE_BACK_AFTER, &self.machine) {
            listen(client, writing + WRITE_BACK_AFTER)?;
            machine.write_back().map_err(failed)?;
        }
        listen(client, writing + moment)
    }

    /// The event. Afterwards all processes are gone, and the machine has its power back.
    fn strike(&mut self, event: Event, mut client: Worker) -> Result<(), RunError> {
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

/// Takes samples until then; fails if the client does.
fn listen(client: &Worker, until: Instant) -> Result<(), RunError> {
    loop {
        let left = until.saturating_duration_since(Instant::now());
        match client.hear(left, "it was under load") {
            Ok(_) => {}
            Err(RunError::Silent(..)) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

/// The next event that is wanted.
fn expect<T>(
    worker: &Worker,
    doing: &'static str,
    wanted: impl Fn(protocol::Event) -> Option<T>,
) -> Result<T, RunError> {
    wanted(worker.hear(PATIENCE, doing)?).ok_or(RunError::WorkerDied)
}

/// From the list of acknowledgements to claims. How much was sent is known from the schedule.
fn claims(acked: &[u64], writing: Duration) -> Vec<Claim> {
    let due = (writing.as_secs_f64() * RATE_PER_S / acked.len().max(1) as f64).ceil() as u64 + 1;
    (0..).zip(acked).map(|(producer, &end)| Claim { producer, sent: due, acked: vec![(0, end)] }).collect()
}

fn fill(row: &mut SurvivalRow, proof: &Proof, reported_loss: Option<String>) {
    row.lost = proof.missing;
    row.holes = proof.holes;
    row.altered = proof.altered;
    row.invented = proof.never_sent;
    row.reported_loss = reported_loss.unwrap_or_default();
}

/// Where a kernel flushes all the same, power cuts find nothing in any system.
fn check_control(row: &SurvivalRow) -> Result<(), RunError> {
    if row.event == Event::LyingDisk && row.lost == 0 {
        let text = "the control lost nothing, though its disk had lied about flushes: no power cut of this run proves anything";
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
