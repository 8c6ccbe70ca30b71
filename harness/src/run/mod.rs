//! Executes one run of one row: start the system, load it, optionally kill it, verify, and clean up.
//!
//! ```text
//!  start server ─▶ spawn worker ─ready▶ read counters ─go▶ samples … drained ─▶ read counters
//!                                                              │ if the run is killed: SIGKILL the process
//!                                                              │ that holds the data, then restart it
//!  summary row ◀─ stop, remove data, wait for the device ◀─ a new worker verifies the acked records
//! ```

pub mod estimate;
pub mod noise;
pub mod preflight;
pub mod progress;
pub mod provenance;
mod row;
pub mod session;
mod setup;
pub mod survival;
pub mod tune;
pub mod warm_servers;
pub mod warm_up;
mod watch;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use walrus_drivers::{Durability, Server, Setup, System, Tools, registry};

use self::warm_servers::{Running, WarmServers};
use self::warm_up::{WarmUp, Warmed};
use self::watch::{Fault, WORKER_TIMEOUT, wait_ready};
use crate::error::{RunError, check_stop};
use crate::host::meter::Meter;
use crate::host::proc::Device;
use crate::plan::profile::RowName;
use crate::plan::workload::{Case, Kind};
use crate::results::csv::{LatencyRow, SummaryRow, ThroughputRow};
use crate::worker::process::Worker;
use crate::worker::protocol::{Drained, Event, Job, Load, Spec};
use crate::worker::verify::{AckedSet, Verification};
use crate::{host, plan};

/// A cold read fails if more than this percentage of its files is still in the page cache.
const CACHED_PCT_MAX: f64 = 5.0;

/// The environment shared by all runs.
#[derive(Debug, Clone)]
pub struct Env {
    /// Where systems put their data.
    pub bench_dir: PathBuf,
    /// Programs that drivers start.
    pub tools: Tools,
    /// The block device that backs `bench_dir`.
    pub device: Option<Device>,
    /// The best `raw` settings, keyed by durability and by whether only one record is in flight.
    pub raw_settings: HashMap<(Durability, bool), toml::Table>,
    /// Number of CPUs.
    pub cores: u32,
}

/// The description of one run.
#[derive(Debug, Clone)]
pub struct Task {
    /// Unique in the results directory.
    pub run_id: String,
    /// Name of the workload.
    pub workload: String,
    pub case: Case,
    pub row: RowName,
    /// Number of the repeat, from 1.
    pub repeat: u32,
    /// Whether to SIGKILL the system after the last acknowledgement.
    pub kill: bool,
    /// The load to apply. In a read case, this writes the records that are read.
    pub load: Load,
    /// The initial flags of the summary row.
    pub flags: Vec<String>,
}

/// The CSV rows produced by a run.
#[derive(Debug)]
pub struct Outcome {
    pub summary: SummaryRow,
    pub throughput: Vec<ThroughputRow>,
    pub latencies: Vec<LatencyRow>,
}

/// Runs a task. A failure of the system is recorded in the outcome; only an interrupt returns `Err`.
pub fn run(env: &Env, servers: &mut WarmServers, task: &Task) -> Result<Outcome, RunError> {
    let mut outcome = Outcome { summary: row::blank_row(task), throughput: Vec::new(), latencies: Vec::new() };
    let data_dir = env.bench_dir.join("run");
    let result = clean(&data_dir).and_then(|()| attempt(env, servers, task, &mut outcome));
    let cleaned = clean(&data_dir).and_then(|()| host::quiesce());
    if result.is_err() {
        // A machine shutdown also stops the system under test, which must not count as its failure.
        check_stop()?;
    }
    for result in [result, cleaned] {
        match result {
            Err(RunError::Interrupted) => return Err(RunError::Interrupted),
            Err(error) if outcome.summary.error.is_empty() => {
                outcome.summary.error = error.to_string();
                // Flag the row as `disproved` only if the system under test itself failed after SIGKILL, before its
                // records were verified. Other errors, such as a crashed harness worker, say nothing about its
                // durability.
                let is_its_own = matches!(error, RunError::System(_));
                if is_its_own && outcome.summary.has_flag("killed") && !outcome.summary.verified {
                    outcome.summary.add_flag("disproved");
                }
                outcome.summary.verified = false;
            }
            _ => {}
        }
    }
    Ok(outcome)
}

fn clean(dir: &Path) -> Result<(), RunError> {
    if dir.exists() {
        std::fs::remove_dir_all(dir)?;
    }
    std::fs::create_dir_all(dir)?;
    Ok(())
}

fn attempt(env: &Env, servers: &mut WarmServers, task: &Task, outcome: &mut Outcome) -> Result<(), RunError> {
    let system = registry::find(&env.tools, &task.row.system, task.row.deployment)
        .ok_or_else(|| RunError::System(unknown(&task.row.system)))?;
    let setup = setup::setup(env, task)?;
    // A failover run has already killed a node, and verification reads from the remaining two.
    let kill = task.kill && task.case.kind != Kind::Failover;
    let mut run = Run { env, task, system: system.as_ref(), setup, kill, warm_up: servers.warm_up };
    if run.setup.endpoint.is_some() {
        // An external server may hold other data, so use new topics.
        run.setup.topics = servers.fresh_topics(task.case.topics);
        return run.measure_external(outcome);
    }
    system.check(&env.tools)?;
    if !system.needs_warmup() {
        let mut server = system.start(&run.setup)?;
        run.setup.endpoint = server.as_ref().map(|server| server.endpoint().to_owned());
        run.measure(&mut server, outcome)?;
        return server.map_or(Ok(()), |mut server| Ok(server.stop()?));
    }
    run.setup.topics = servers.fresh_topics(task.case.topics);
    let warm_up = if task.case.kind == Kind::Steady { servers.warm_up.thorough() } else { servers.warm_up };
    let Some(running) = servers.take(run.system, &mut run.setup, &task.load, warm_up)? else {
        return run.measure_external(outcome);
    };
    let Running { key, server, data_dir, warmed } = running;
    record_warm_up(warmed, &mut outcome.summary);
    let mut server = Some(server);
    run.measure(&mut server, outcome)?;
    match server {
        Some(server) => {
            let running = Running { key, server, data_dir, warmed };
            let is_cold = task.kill || task.case.kind == Kind::Failover;
            servers.release(running, &run.setup, run.system, is_cold)
        }
        None => Ok(()),
    }
}

fn record_warm_up(warmed: Warmed, row: &mut SummaryRow) {
    row.warmup_s += warmed.seconds;
    if warmed.hit_time_limit && !row.has_flag("warm-up-cut") {
        row.add_flag("warm-up-cut");
    }
}

/// Returns the error message for an unknown system.
pub fn unknown(system: &str) -> String {
    format!(
        "unknown system `{system}`; `harness systems` lists the known ones, and drivers/systems/README.md explains \
         how to add one"
    )
}

/// A run in progress.
struct Run<'a> {
    env: &'a Env,
    task: &'a Task,
    system: &'a dyn System,
    setup: Setup,
    kill: bool,
    warm_up: WarmUp,
}

type MaybeServer = Option<Box<dyn Server>>;

impl Run<'_> {
    fn spec(&self, job: Job) -> Spec {
        Spec {
            system: self.task.row.system.clone(),
            deployment: self.task.row.deployment,
            setup: self.setup.clone(),
            job,
        }
    }

    /// Measures an externally managed server. It is never killed, and the run's topics are removed afterwards.
    fn measure_external(mut self, outcome: &mut Outcome) -> Result<(), RunError> {
        self.kill = false;
        outcome.summary.add_flag("external");
        let measured = self.measure(&mut None, outcome);
        warm_up::remove_topics(self.system, &self.setup)?;
        measured
    }

    /// Returns true if the server also needs a warm-up with the measured load. Single-record requests take different
    /// code paths than large batches, and a JVM only compiles the paths it runs.
    fn needs_load_warm_up(&self) -> bool {
        let differs = self.setup.one_in_flight || self.task.load.rate_per_s.is_some();
        self.task.case.kind == Kind::Steady || differs && self.system.needs_warmup()
    }

    fn measure(&self, server: &mut MaybeServer, outcome: &mut Outcome) -> Result<(), RunError> {
        if let Some(server) = server.as_deref().filter(|_| self.needs_load_warm_up()) {
            let is_steady = self.task.case.kind == Kind::Steady;
            let warm_up = if is_steady { self.warm_up.at_a_rate() } else { self.warm_up };
            let has_rate = self.task.load.rate_per_s.is_some();
            let metric = if has_rate { warm_up::Metric::CpuPerRecord } else { warm_up::Metric::Records };
            let warmed = warm_up.run(self.system, &self.setup, server, &self.task.load, metric)?;
            record_warm_up(warmed, &mut outcome.summary);
        }
        let reads = matches!(self.task.case.kind, Kind::ReadCold | Kind::ReadWarm);
        let loaded = self.load(server, outcome, reads)?;
        if is_unverifiable(&self.task.row) {
            return if reads {
                Err(RunError::System("this system stores nothing that can be read".into()))
            } else {
                Ok(())
            };
        }
        let (verification, settled) = self.verify(loaded.acked_sets)?;
        row::record_verification(&mut outcome.summary, &verification);
        let settle_s = settled?;
        if !reads {
            row::record_settle_time(&mut outcome.summary, settle_s);
        }
        if reads {
            if self.kill && self.system.needs_warmup() {
                // The warm process was killed, and verification alone does not warm its successor.
                record_warm_up(Warmed { hit_time_limit: true, ..Warmed::default() }, &mut outcome.summary);
            }
            self.read(server, loaded.records, outcome)?;
        }
        Ok(())
    }

    /// Runs the write load. If `unmeasured`, as in a read case, its results are discarded.
    fn load(&self, server: &mut MaybeServer, outcome: &mut Outcome, unmeasured: bool) -> Result<Drained, RunError> {
        let command = self.system.worker_command(&self.setup)?;
        let spec = self.spec(Job::Load(self.task.load.clone()));
        let mut worker = Worker::spawn(&spec, command)?;
        wait_ready(&worker)?;
        // Write back the warm-up's data now, so that its I/O does not fall into the measurement.
        host::quiesce()?;
        // Warm the page cache last, because the host soon reclaims free pages.
        let (case, load) = (&self.task.case, &self.task.load);
        // A burst ends before the host has reclaimed much.
        let seconds = load.seconds.filter(|_| case.kind == Kind::Sustained).unwrap_or(0.0);
        let page_cache_bytes = plan::page_cache_bytes(case, load);
        let full_cache = host::warm_page_cache(&self.env.bench_dir, page_cache_bytes, seconds)?;
        let mut meter = self.go(&mut worker, server.as_deref())?;
        let mut scrap = Outcome { summary: outcome.summary.clone(), throughput: Vec::new(), latencies: Vec::new() };
        let fault = (self.task.case.kind == Kind::Failover).then_some(server.as_mut()).flatten();
        let fault = fault.zip(self.task.load.kill_at_s).map(|(server, at_s)| Fault {
            server: server.as_mut(),
            topic: &self.setup.topics[0],
            at_ms: (at_s * 1e3) as u64,
        });
        let drained = watch::watch(&worker, &mut meter, &mut outcome.throughput, &self.task.run_id, fault)?;
        drop(full_cache);
        let mut reading = meter.read();
        let mut settle_s = 0.0;
        if self.kill {
            if let Some(server) = server {
                server.kill()?;
            }
            // An embedded worker holds the data. A networked one may not exit cleanly without its server.
            worker.kill()?;
            outcome.summary.add_flag("killed");
        } else {
            settle_s = watch::settle(&mut worker)?;
            reading = meter.read();
            worker.quit()?;
        }
        if let (true, Some(server)) = (self.kill, server) {
            server.restart()?;
        }
        let target = if unmeasured { &mut scrap } else { &mut *outcome };
        self.account(&drained, settle_s, &reading, target);
        if unmeasured {
            outcome.throughput.clear();
        }
        Ok(drained)
    }

    /// Snapshots the counters and starts a worker that is ready.
    fn go(&self, worker: &mut Worker, server: Option<&dyn Server>) -> Result<Meter, RunError> {
        let server_pids = server.map(Server::pids);
        let meter = Meter::start(worker.pid(), server_pids, self.env.device.clone());
        worker.send("go")?;
        Ok(meter)
    }

    /// Reads everything back in a new worker. Returns the verification result and, after a kill, the seconds that the
    /// system needed to finish its background work.
    fn verify(&self, acked_sets: Vec<AckedSet>) -> Result<(Verification, Result<f64, RunError>), RunError> {
        let spec = self.spec(Job::Verify { acked_sets, threads: self.env.cores });
        let mut worker = Worker::spawn(&spec, None)?;
        let timeout = WORKER_TIMEOUT + Duration::from_mins(10);
        let Event::Verified { verification, .. } = worker.receive(timeout, "verifying the records")? else {
            return Err(RunError::WorkerDied);
        };
        let settled = if self.kill { watch::settle(&mut worker) } else { Ok(0.0) };
        Ok((verification, settled.and_then(|seconds| worker.quit().map(|()| seconds))))
    }

    fn read(&self, server: &mut MaybeServer, records: u64, outcome: &mut Outcome) -> Result<(), RunError> {
        let threads = self.task.case.topics.min(10);
        let mut worker = Worker::spawn(&self.spec(Job::Read { records, threads }), None)?;
        wait_ready(&worker)?;
        // Evict only now, because opening an embedded store may read its files.
        if self.task.case.kind == Kind::ReadCold {
            let left_pct = host::drop_cache(&self.setup.data_dir)?;
            outcome.summary.add_flag(&format!("cached_pct={left_pct:.1}"));
            if left_pct > CACHED_PCT_MAX {
                return Err(RunError::System(format!("{left_pct:.0} % of the files stayed in the page cache")));
            }
        }
        let mut meter = self.go(&mut worker, server.as_deref())?;
        let drained = watch::watch(&worker, &mut meter, &mut outcome.throughput, &self.task.run_id, None)?;
        let reading = meter.read();
        worker.quit()?;
        self.account(&drained, 0.0, &reading, outcome);
        if drained.records < records {
            let text = format!("read {} of {records} records", drained.records);
            return Err(RunError::System(text));
        }
        Ok(())
    }
}

/// Returns true for the ceilings, which store nothing that can be read back.
fn is_unverifiable(row: &RowName) -> bool {
    matches!(row.system.as_str(), "null" | "raw")
}
