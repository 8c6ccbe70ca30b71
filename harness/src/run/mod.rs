//! Executes one run of one row: start the system, load it, optionally kill it, verify, and clean up.
//!
//! ```text
//!  start server ─▶ spawn worker ─ready▶ read counters ─go▶ samples … drained ─▶ read counters
//!                                                              │ if the run is killed: SIGKILL the process
//!                                                              │ that holds the data, then restart it
//!  summary row ◀─ stop, remove data, wait for the device ◀─ a new worker verifies the acked records
//! ```

mod backlog;
mod ceilings;
mod compaction;
pub mod crash_trial;
pub mod estimate;
mod events;
pub mod hosts;
mod idle;
mod own_cluster;
mod placement;
pub mod preflight;
pub mod progress;
pub mod provenance;
pub mod remote;
mod row;
pub mod session;
mod setup;
mod steering;
pub mod survival;
mod traffic;
pub mod tune;
pub mod warm_servers;
pub mod warm_up;
mod watch;
mod worker;
mod workers;
mod zones;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use walrus_drivers::{Deployment, Durability, Guarantees, Server, Setup, System, Tools, registry};

use self::backlog::Backlog;
use self::hosts::Hosts;
use self::steering::Steering;
use self::warm_servers::WarmServers;
use self::watch::WORKER_TIMEOUT;
use self::zones::CaseZones;
use crate::error::{RunError, check_stop};
use crate::host::proc::Device;
use crate::host::query::{self, Query};
use crate::host::testbed::Testbed;
use crate::plan::Block;
use crate::plan::division::Division;
use crate::plan::profile::RowName;
use crate::results::case::{Case, Kind};
use crate::results::csv::{HostRow, LatencyRow, NodeRow, SummaryRow, ThroughputRow};
use crate::results::events::EventRow;
use crate::results::flags::{Flag, Flags};
use crate::{host, plan};
use walrus_worker::protocol::{Drained, Job, Load, Spec};
use walrus_worker::verify::Verification;

/// Readers per core that verify many partitions. Each spends most of its time waiting for the broker.
const SPARSE_READERS_PER_CORE: u32 = 8;

/// The environment shared by all runs.
#[derive(Debug, Clone, Default)]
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
    /// Whether the machine returns freed memory to a hypervisor.
    pub is_freed_memory_slow: bool,
    /// The machines of `--hosts`, once they have their programs.
    pub testbed: Option<Arc<Testbed>>,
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
    /// Number of the round, from 1.
    pub round: u32,
    /// Whether to SIGKILL the system after the last acknowledgement.
    pub kill: bool,
    /// The load to apply. In a read case, this writes the records that are read.
    pub load: Load,
    /// How the load is divided among the client hosts.
    pub division: Division,
    /// Payload bytes of the topic that is read beside the load, if the case has one.
    pub backlog_bytes: u64,
    /// The initial flags of the summary row.
    pub flags: Flags,
}

impl Task {
    /// Identifies a run, but has no load yet. `place` tells apart the runs of a row that has several in a round.
    fn new(block: &Block, row: &RowName, round: u32, place: &str) -> Task {
        let deployment = match row.deployment {
            Deployment::Embedded => "e",
            Deployment::Networked => "n",
        };
        let mut parts = vec![
            block.workload.clone(),
            block.case.id(),
            format!("{}-{deployment}", row.system),
            row.variant.clone(),
            if row.is_control { "control".to_owned() } else { String::new() },
            place.to_owned(),
            format!("r{round}"),
        ];
        parts.retain(|part| !part.is_empty());
        Task {
            run_id: parts.join("."),
            workload: block.workload.clone(),
            case: block.case.clone(),
            row: row.clone(),
            round,
            kill: false,
            load: Load::default(),
            division: Division::default(),
            backlog_bytes: 0,
            flags: Flags::default(),
        }
    }
}

/// The CSV rows produced by a run.
#[derive(Debug, Default)]
pub struct Outcome {
    pub summary: SummaryRow,
    pub throughput: Vec<ThroughputRow>,
    pub latencies: Vec<LatencyRow>,
    pub nodes: Vec<NodeRow>,
    pub hosts: Vec<HostRow>,
    pub events: Vec<EventRow>,
}

/// Runs a task. A failure of the system or a host is recorded in the outcome; only an interrupt returns `Err`.
pub fn run(env: &Env, servers: &mut WarmServers, task: &Task) -> Result<Outcome, RunError> {
    let mut outcome = Outcome { summary: row::blank_row(task), ..Outcome::default() };
    let data_dir = env.bench_dir.join("run");
    let result = clean(&data_dir).and_then(|()| attempt(env, servers, task, &mut outcome));
    // This also asks every host, so a loss is known before the row is judged, even if it has not timed out yet.
    let cleaned =
        clean(&data_dir).and_then(|()| env.testbed.as_ref().map_or(Ok(()), |testbed| testbed.clean(&data_dir)));
    let cleaned = cleaned.and_then(|()| query::quiesce_all(env.testbed.as_deref()));
    if let Some(loss) = walrus_ssh::first_loss() {
        // Whatever was found, such as missing records, may be the work of that loss.
        let summary = SummaryRow { error: loss.to_string(), client: outcome.summary.client, ..row::blank_row(task) };
        return Ok(Outcome { summary, ..Outcome::default() });
    }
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
                if is_its_own && outcome.summary.flags.has(Flag::Killed) && !outcome.summary.verified {
                    outcome.summary.flags.add(Flag::Disproved);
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
    outcome.summary.client = system.client(&task.row.words());
    outcome.summary.ceiling = system.ceiling();

    // The hosts are declared before any server, so that they are dropped after it.
    let mut setup = setup::setup(env, task)?;
    let hosts = match env.testbed {
        Some(_) => Hosts::none(&task.case),
        None => Hosts::create(&task.case, &setup.data_dir, &mut servers.links)?,
    };
    hosts.check_round_trips(&mut outcome.summary)?;
    setup.hosts.extend(hosts.describe());
    if setup.hosts.is_empty() && task.case.has_own_cluster() && task.case.all_nodes() == 1 {
        // A node with a host is started as a cluster.
        setup.hosts.push(walrus_drivers::Host::default());
    }

    let guarantees = system.guarantees(&setup)?;
    let kill = task.kill && task.case.ends_with_kill();
    let mut run = Run { env, task, system: system.as_ref(), hosts: &hosts, setup, guarantees, kill };
    if let Some(cluster) = env.tools.clusters.iter().find(|cluster| cluster.name == task.row.system) {
        run.setup.topics = servers.fresh_topics(run.setup.topics.len() as u32);
        return run.measure_remote(cluster, servers.warm_up.s_max, outcome);
    }

    system.check(&env.tools)?;
    let result = start_and_measure(&mut run, servers, outcome);
    if result.as_ref().is_err_and(|error| hosts.ran_out_of_memory(error)) && !outcome.summary.is_disproved() {
        outcome.summary.flags.add(Flag::OutOfMemory);
    }
    result
}

fn start_and_measure(run: &mut Run<'_>, servers: &mut WarmServers, outcome: &mut Outcome) -> Result<(), RunError> {
    let Run { system, task, .. } = *run;
    host::cores::pin_servers();
    if !system.needs_warmup() {
        let mut server = system.start(&run.setup)?;
        run.setup.endpoint = server.as_ref().map(|server| server.endpoint().to_owned());
        let measured = run.measure(&mut server, outcome);
        // A clean stop would fsync records that are about to be deleted, which takes longer than the round itself.
        return measured.and(server.map_or(Ok(()), |mut server| Ok(server.kill()?)));
    }

    run.setup.topics = servers.fresh_topics(run.setup.topics.len() as u32);
    // A JVM compiles the code that runs often, and across a delay it would see few requests.
    run.hosts.zones().map_or(Ok(()), CaseZones::remove_delay)?;
    let mut running = servers.take(run.system, &mut run.setup, task)?;
    run.hosts.zones().map_or(Ok(()), CaseZones::lift_limits)?;
    outcome.summary.warmup_s = running.warmed_s;
    run.measure(&mut running.server, outcome)?;
    servers.release(running, run.system, &run.setup, task)
}

/// Returns the error message for an unknown system.
pub fn unknown(system: &str) -> String {
    format!(
        "unknown system `{system}`; `harness systems` lists the known ones, and docs/benchmarks.md explains \
         how to add one"
    )
}

/// A run in progress.
struct Run<'a> {
    env: &'a Env,
    task: &'a Task,
    system: &'a dyn System,
    hosts: &'a Hosts<'a>,
    setup: Setup,
    guarantees: Guarantees,
    kill: bool,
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

    fn measure(&mut self, server: &mut MaybeServer, outcome: &mut Outcome) -> Result<(), RunError> {
        let measured = self.load_and_verify(server, outcome);
        if let Some(server) = server.as_mut().filter(|_| self.task.case.memory_bytes.is_some()) {
            // The server's last messages explain more than a client's error.
            server.as_cluster()?.nodes().check_running()?;
        }
        measured
    }

    fn load_and_verify(&mut self, server: &mut MaybeServer, outcome: &mut Outcome) -> Result<(), RunError> {
        if self.task.case.kind == Kind::Compaction {
            return self.measure_compaction(server, outcome);
        }
        let reads = self.task.case.kind.is_read();
        let loaded = match server {
            Some(server) if self.task.case.has_own_cluster() => {
                if self.task.case.dedicated_controller {
                    events::spare_controller(self.system, server.as_cluster()?, &mut self.setup)?;
                }
                self.load_own_cluster(server.as_mut(), outcome)?
            }
            _ => self.load(server, outcome, reads)?,
        };

        if self.system.ceiling().is_some() {
            return if reads {
                Err(RunError::System("this system stores nothing that can be read".into()))
            } else {
                Ok(())
            };
        }

        // The timed read comes first, as for a real consumer. Walrus may skip the checksums of what it has just sent.
        // If records are missing, the verification reports that better than the read's error.
        let read = if reads { self.read(server, &loaded, outcome) } else { Ok(()) };
        let (verification, settled) = self.verify(&loaded)?;
        row::record_verification(&mut outcome.summary, self.guarantees, &verification, &loaded.followed);
        let settle_s = settled?;
        let case = &self.task.case;
        // The answer to a question has many short rows, whose idle traffic would take as long to measure as they do.
        let samples_idle_traffic = self.task.round == 1 && case.events.is_none() && case.question.is_none();
        if let Some(server) = server.as_mut().filter(|_| case.kind == Kind::Idle) {
            self.measure_idle(server.as_mut(), &mut outcome.summary)?;
        } else if let Some(zones) = self.hosts.zones().filter(|_| samples_idle_traffic) {
            outcome.summary.zone_idle_bytes_per_s = Some(zones.idle_bytes_per_s()?);
        }
        if reads {
            return read;
        }
        // The time is not measured, because other systems leave the same work to kernel writeback.
        outcome.summary.settle_s += settle_s;
        Ok(())
    }

    /// Runs the write load. If `unmeasured`, as in a read case, its results are discarded.
    fn load(&self, server: &mut MaybeServer, outcome: &mut Outcome, unmeasured: bool) -> Result<Drained, RunError> {
        let case = &self.task.case;
        let load = &self.task.load;
        let mut backlog =
            (case.kind == Kind::Backlog).then(|| Backlog::write(self, &mut outcome.summary)).transpose()?;
        let mut workers = self.spawn(|_, load| Job::Load(load))?;
        workers.wait_ready()?;

        // Write back the warm-up's data now, so that its I/O does not fall into the measurement.
        query::quiesce(&self.setup)?;
        // Warm the page cache last, because the host soon reclaims free pages.
        self.warm_page_cache(plan::page_cache_bytes(case, load))?;

        let crossed = self.hosts.throttle()?;
        let mut meter = self.go(&mut workers, server.as_deref())?;
        let mut scrap = Outcome { summary: outcome.summary.clone(), ..Outcome::default() };
        let mut held_bytes = 0;
        let mut on_sample = |t_ms: u64| {
            let t_s = t_ms as f64 / 1e3;
            if let Some(bytes_max) = case.disk_bytes_max() {
                held_bytes = held_bytes.max(query::ask_storage::<u64>(&self.setup, Query::DirBytes)?.iter().sum());
                self.check_disk_use(held_bytes, bytes_max)?;
            }
            backlog.as_mut().map_or(Ok(()), |backlog| backlog.start_if_due(t_s))
        };
        let steering = Steering::new(&self.setup, load);
        let curve = &mut outcome.throughput;
        let drained = watch::watch(&mut workers, steering, &mut meter, curve, &self.task.run_id, &mut on_sample)?;

        let mut reading = meter.read()?;
        self.hosts.account(crossed, drained.bytes, &mut outcome.summary)?;
        self.hosts.lift_limits()?;
        outcome.summary.peak_disk_mb = (held_bytes > 0).then(|| held_bytes as f64 / 1e6);
        if let Some(backlog) = backlog {
            backlog.finish(&mut outcome.summary)?;
        }

        let mut settle_s = 0.0;
        if self.kill {
            if let Some(server) = server {
                server.kill()?;
            }
            // An embedded worker holds the data. A networked one may not exit cleanly without its server.
            workers.kill()?;
            outcome.summary.flags.add(Flag::Killed);
            if let Some(server) = server {
                server.restart()?;
            }
        } else {
            settle_s = workers.settle()?;
            reading = meter.read()?;
            workers.quit()?;
        }

        let target = if unmeasured { &mut scrap } else { &mut *outcome };
        self.account(&drained, settle_s, &reading, target);
        if unmeasured {
            outcome.throughput.clear();
        }
        Ok(drained)
    }

    fn warm_page_cache(&self, bytes: u64) -> Result<(), RunError> {
        // No host stores more than one replica of a record.
        let bytes = if self.env.testbed.is_some() { bytes / u64::from(self.setup.replicas) } else { bytes };
        let is_slow = self.env.is_freed_memory_slow;
        let beside = |dir: PathBuf| Query::WarmPageCache { dir: dir.with_file_name(""), bytes, is_slow };
        query::ask_storage::<()>(&self.setup, beside).map(drop)
    }

    /// Fails if retention lets the data grow far beyond the planned `bytes_max`.
    fn check_disk_use(&self, held_bytes: u64, bytes_max: u64) -> Result<(), RunError> {
        // A broker whose deletions lag may use more than was planned, as long as the disk has room.
        let is_disk_full = || -> Result<bool, RunError> {
            let free: Vec<Option<u64>> = query::ask_storage(&self.setup, Query::FreeBytes)?;
            Ok(free.iter().any(|free| *free < Some(2 << 30)))
        };
        if held_bytes > 2 * bytes_max || held_bytes > bytes_max && is_disk_full()? {
            return Err(RunError::System(format!("retention let the data grow to {} MB", held_bytes / 1_000_000)));
        }
        Ok(())
    }

    /// Reads everything back in new workers. Returns the verification result and, after a kill, the seconds that the
    /// system needed to finish its background work.
    fn verify(&self, loaded: &Drained) -> Result<(Verification, Result<f64, RunError>), RunError> {
        let threads = self.env.cores * if self.task.case.has_many_partitions() { SPARSE_READERS_PER_CORE } else { 1 };
        let kept_min = self.task.case.kept_min();
        let job =
            |share: usize, _| Job::Verify { acked_sets: loaded.parts[share].acked_sets.clone(), threads, kept_min };
        let mut workers = self.spawn(job)?;
        let verification = workers.verified(WORKER_TIMEOUT + Duration::from_mins(10))?;
        let settled = if self.kill { workers.settle() } else { Ok(0.0) };
        Ok((verification, settled.and_then(|seconds| workers.quit().map(|()| seconds))))
    }

    fn read(&self, server: &mut MaybeServer, loaded: &Drained, outcome: &mut Outcome) -> Result<(), RunError> {
        let threads = (self.task.case.all_partitions().min(10) as u32).div_ceil(self.task.division.hosts());
        let mut workers = self.spawn(|share, _| Job::Read { records: loaded.parts[share].records, threads })?;
        workers.wait_ready()?;
        // Evict only now, because opening an embedded store may read its files.
        if self.task.case.kind == Kind::ReadCold {
            self.evict(&mut outcome.summary)?;
            // Eviction frees only what a system had kept in the cache. One that kept less would otherwise read into
            // memory that has been free for longer, which a hypervisor makes slower.
            self.warm_page_cache(self.task.load.payload_bytes.unwrap_or(0))?;
        } else {
            // A broker that is still writing the records back would share its CPU time between that and the reads.
            query::quiesce(&self.setup)?;
        }
        let mut meter = self.go(&mut workers, server.as_deref())?;
        let curve = &mut outcome.throughput;
        let drained =
            watch::watch(&mut workers, Steering::default(), &mut meter, curve, &self.task.run_id, &mut |_| Ok(()))?;
        let reading = meter.read()?;
        workers.quit()?;
        self.account(&drained, 0.0, &reading, outcome);
        all_read(&drained)
    }

    /// Evicts the system's files from the page cache.
    fn evict(&self, row: &mut SummaryRow) -> Result<(), RunError> {
        query::quiesce(&self.setup)?;
        let left_pct = query::ask_storage(&self.setup, Query::Evict)?.into_iter().fold(0.0, f64::max);
        row.cached_pct = Some(left_pct);
        if left_pct > host::page_cache::CACHED_PCT_MAX {
            return Err(RunError::System(format!("{left_pct:.0} % of the files stayed in the page cache")));
        }
        Ok(())
    }
}

/// Fails if a read job did not find all records.
fn all_read(drained: &Drained) -> Result<(), RunError> {
    match drained.rejected {
        0 => Ok(()),
        missing => Err(RunError::System(format!("read {} of {} records", drained.records, drained.records + missing))),
    }
}
