//! Runs one crash test on one system, inside a worker process.

use std::time::{Duration, Instant};

use walrus_drivers::{Server, System};
use walrus_faults::{DiskCache, DiskSize, Machine, cut_power};

use crate::error::RunError;
use crate::results::survival::{Event, SurvivalRow, Trial};
use crate::run::worker::Worker;
use walrus_worker::load::ack_log;
use walrus_worker::protocol::{Job, Load, Spec};
use walrus_worker::record::RecordBytes;
use walrus_worker::verify::AckedSet;
use walrus_worker::{WorkerError, protocol, ready, send_event};

/// Total records per second. Low enough for most systems to sustain even with an fsync per acknowledgement.
const RATE_PER_S: f64 = 10_000.0;
const RECORD_BYTES: RecordBytes = RecordBytes { min: 500, max: 1024 };
/// Size of a simulated disk. Only written blocks use memory.
const DISK: DiskSize = DiskSize::bytes(8 << 30);
/// Interval at which the harness forces writeback. Most kernels write dirty pages back after 30 s, but some wait for
/// minutes, so forcing it makes results comparable. It does not flush the disk cache; file systems do that every few
/// seconds on their own.
const WRITE_BACK_EVERY: Duration = Duration::from_secs(30);
/// A client that sends nothing for this long is considered stuck.
const WORKER_TIMEOUT: Duration = Duration::from_mins(3);
/// Extra seconds of load beyond the planned crash time, so that the load is still running at the crash.
const SPARE_S: f64 = 60.0;

/// Runs a `crash` job: sends `ready` after the crash, and restarts the system on `go`. The ack log is written next to
/// `setup.data_dir`.
pub(crate) fn run(spec: &Spec, trial: &Trial, system: &dyn System) -> Result<(), WorkerError> {
    let row = SurvivalRow::of(&spec.system, spec.deployment, trial);
    let mut subject = Subject { spec: spec.clone(), trial, server: None, machines: Vec::new(), row };
    let crashed = subject.crash(system);
    if ready()? {
        if let Err(error) = crashed.and_then(|acked_sets| subject.recover(acked_sets)) {
            subject.row.error = error.to_string();
        }
        subject.row.lost_s = subject.row.lost_s();
        // The data is discarded, and a clean shutdown would only delay the next restart.
        subject.server.as_mut().map(|server| server.kill()).transpose()?;
        send_event(&protocol::Event::Survived { row: Box::new(subject.row) })?;
    }
    Ok(())
}

/// A system under test and its simulated machines.
struct Subject<'a> {
    spec: Spec,
    trial: &'a Trial,
    /// `None` for embedded systems.
    server: Option<Box<dyn Server>>,
    /// One per node for a power cut, and none for SIGKILL.
    machines: Vec<Machine>,
    row: SurvivalRow,
}

impl Subject<'_> {
    /// Starts the system, writes until the crash, and returns the records that were acknowledged by then.
    fn crash(&mut self, system: &dyn System) -> Result<Vec<AckedSet>, RunError> {
        self.start(system)?;
        let ack_log = self.spec.setup.data_dir.with_file_name("acks");
        let mut client = self.client(Job::Load(Load {
            record_bytes: RECORD_BYTES,
            seconds: Some(self.trial.at_s() + SPARE_S),
            rate_per_s: Some(RATE_PER_S),
            ack_log: Some(ack_log.clone()),
            ..Load::default()
        }))?;
        client.receive(WORKER_TIMEOUT, "opening the system")?;
        // Flush the installation and the topics first, as on a long-running server, so that only records are at risk.
        let prepare = if self.row.event == Event::LyingDisk { Machine::lie_about_flushes } else { Machine::flush };
        self.machines.iter().try_for_each(prepare)?;

        client.send("go")?;
        let writing = Instant::now();
        let crash_at = writing + Duration::from_secs_f64(self.trial.at_s());
        for write_back_at in (1..).map(|count| writing + WRITE_BACK_EVERY * count).take_while(|at| *at < crash_at) {
            listen(&client, write_back_at)?;
            self.machines.iter().try_for_each(Machine::write_back)?;
        }
        listen(&client, crash_at)?;

        // Records acknowledged after this point are not checked, and may or may not survive.
        let acked = ack_log::read(&ack_log, self.spec.setup.producers)?;
        self.row.after_s = writing.elapsed().as_secs_f64();
        self.row.records_acked = acked.iter().sum();
        self.inject(client)?;
        if self.row.records_acked == 0 {
            return Err(RunError::System("no record was acknowledged before the crash".into()));
        }
        // The schedule bounds the number of records that each producer has sent.
        let sent = (writing.elapsed().as_secs_f64() * RATE_PER_S / acked.len() as f64).ceil() as u64 + 1;
        Ok((0..).zip(acked).map(|(producer, end)| AckedSet { producer, sent, acked: vec![(0, end)] }).collect())
    }

    fn start(&mut self, system: &dyn System) -> Result<(), RunError> {
        let setup = &mut self.spec.setup;
        for node in 1..=setup.nodes {
            let dir = setup.node_dir(node);
            std::fs::create_dir_all(&dir)?;
            if self.trial.is_power_cut() {
                self.machines.push(Machine::start(&dir, DISK)?);
            }
        }
        self.server = system.start(setup)?;
        setup.endpoint = self.server.as_ref().map(|server| server.endpoint().to_owned());
        Ok(())
    }

    /// Executes the crash. Afterwards the client and the affected nodes are dead, and power is restored.
    fn inject(&mut self, mut client: Worker) -> Result<(), RunError> {
        let mut cut: Vec<&mut Machine> = self.machines.iter_mut().collect();
        match &mut self.server {
            Some(server) if self.trial.nodes_cut < self.trial.nodes => {
                // The driver chooses the node, so its machine is known only after the kill.
                let mut pids = server.pids().into_iter();
                server.kill_leader_of(&self.spec.setup.topics)?;
                let alive = server.pids();
                cut.retain(|_| pids.next().is_some_and(|pid| !alive.contains(&pid)));
                cut_power(cut.iter().map(|machine| &**machine), DiskCache::Lost)?;
            }
            server => {
                cut_power(cut.iter().map(|machine| &**machine), DiskCache::Lost)?;
                server.as_mut().map(|server| server.kill()).transpose()?;
            }
        }
        client.kill()?;
        cut.iter_mut().try_for_each(|machine| machine.restore())?;
        // Processes that start from now on see a new boot id.
        Ok(cut.first_mut().map_or(Ok(()), |machine| machine.enter())?)
    }

    /// Restarts the system and counts the records that it lost.
    fn recover(&mut self, acked_sets: Vec<AckedSet>) -> Result<(), RunError> {
        self.row.starts = Some(false);
        let restarted = Instant::now();
        self.server.as_mut().map(|server| server.restart()).transpose()?;
        let reader = self.client(Job::Inspect { acked_sets })?;
        reader.receive(WORKER_TIMEOUT, "waiting for the system to recover")?;
        let row = &mut self.row;
        row.starts = Some(true);
        row.serves_after_s = Some(restarted.elapsed().as_secs_f64());

        let protocol::Event::Inspected { verification: found, reported_loss } =
            reader.receive(WORKER_TIMEOUT, "reading the surviving records")?
        else {
            return Err(RunError::WorkerDied);
        };
        row.lost = found.missing;
        row.holes = found.holes;
        row.altered = found.altered;
        row.invented = found.never_sent;
        row.reported_loss = reported_loss.unwrap_or_default();

        if row.event == Event::LyingDisk && row.lost == 0 {
            let text = "the control experiment lost no records although its disk ignored flushes, so the power cuts \
                of this run are inconclusive";
            return Err(RunError::System(text.to_owned()));
        }
        Ok(())
    }

    fn client(&self, job: Job) -> Result<Worker, RunError> {
        Worker::spawn(&Spec { job, ..self.spec.clone() }, None)
    }
}

/// Discards samples until `until`. Fails if the client fails.
fn listen(client: &Worker, until: Instant) -> Result<(), RunError> {
    loop {
        match client.receive(until.saturating_duration_since(Instant::now()), "running the load") {
            Ok(_) => {}
            Err(RunError::Timeout(..)) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}
