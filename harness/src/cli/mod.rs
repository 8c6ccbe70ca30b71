//! Parses the command line and dispatches to the subcommands.

mod exit;
mod hosts;
mod repeat;
mod select;
pub mod show;

use std::collections::BTreeSet;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::builder::ArgPredicate;
use clap::{Args, Parser, Subcommand};
use walrus_drivers::raw::server::RawServerConfig;
use walrus_drivers::remote::RemoteCluster;
use walrus_drivers::walrus::Baseline;
use walrus_drivers::{System, Tools, registry};

use self::exit::{EXIT_INCOMPLETE, EXIT_INTERRUPTED, conclude};
use self::hosts::CheckedHosts;
use crate::error::{RunError, STOP};
use crate::host::Throttle;
use crate::host::bench_dir::BenchDir;
use crate::host::memory::FreedMemory;
use crate::host::proc::Device;
use crate::host::query;
use crate::plan::{Plan, RunOptions, profile, resume};
use crate::results::csv::SummaryRow;
use crate::run::preflight::Finding;
use crate::run::provenance::ResumeState;
use crate::run::session::{Session, SessionError};
use crate::run::{Env, estimate, preflight, progress, provenance, remote};

const RUN_EXIT_CODES: &str = "Exit codes: 0 all rows were measured and verified, with no regression against the \
    baseline; 1 rows are missing, or the baseline comparison is inconclusive; 2 usage error; 3 a row is slower than \
    the baseline; 130 interrupted.";

/// The command line was invalid.
const EXIT_USAGE: i32 = 2;

#[allow(clippy::doc_markdown, reason = "the text is the help page")]
/// Runs the same workload on Walrus, Kafka and RocksDB, verifies what they stored, and draws charts.
#[derive(Debug, Parser)]
#[command(name = "harness", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run benchmarks and write CSV files, charts and a report to a results directory.
    #[command(after_help = RUN_EXIT_CODES)]
    Run {
        #[command(flatten)]
        args: Box<RunArgs>,
        /// Check everything, and print the plan with its time and disk space instead of running it.
        #[arg(long)]
        dry_run: bool,
    },
    #[command(flatten)]
    Show(show::Show),
    /// List the known systems, each with its version or the reason it cannot run.
    Systems(Folders),
    /// Run the server of the networked `raw` ceiling (started by `run`).
    #[command(hide = true)]
    RawServer(RawServerArgs),
    /// Run a client in a worker process (started by `run`).
    #[command(hide = true)]
    Worker,
    /// Run a process that ends with its connection (started by `run --hosts`).
    #[command(hide = true)]
    Keep,
    /// Answer queries about this machine (started by `run --hosts`).
    #[command(hide = true)]
    Host,
}

#[derive(Debug, Args)]
struct RawServerArgs {
    /// Existing directory for the files.
    #[arg(long)]
    data_dir: PathBuf,
    /// Port on the loopback interface.
    #[arg(long)]
    port: u16,
    /// Fsync each write before acknowledging it.
    #[arg(long)]
    synced: bool,
    /// Maximum number of bytes per read.
    #[arg(long, default_value_t = 1 << 20)]
    read_bytes: usize,
}

#[derive(Debug, Args)]
struct Folders {
    /// Directory of system definitions and settings. Systems not found there use their built-in definition.
    #[arg(long, value_name = "DIR", default_value = "drivers/systems")]
    settings: PathBuf,
}

#[allow(clippy::doc_markdown, reason = "the text is the help page")]
#[derive(Debug, Args)]
struct RunArgs {
    /// Profile that selects rows, durations and rounds: smoke, quick, reference (used for `results/reference`),
    /// design (what each idea of Walrus is worth), baseline (the default with --baseline), hosts (the default with
    /// --hosts), or a TOML file like those in harness/profiles.
    #[arg(long, default_value = "quick", default_value_ifs([
        ("baseline", ArgPredicate::IsPresent, "baseline"),
        ("hosts", ArgPredicate::IsPresent, "hosts"),
    ]))]
    profile: String,
    /// Run these workloads instead of the profile's: names of built-in ones, or paths of TOML files or of OpenMessaging
    /// Benchmark's workload and driver files (repeatable or comma-separated).
    #[arg(long, value_delimiter = ',')]
    workload: Vec<String>,
    /// Override a parameter of the workloads, as in record_bytes=4KiB. Several values are a sweep: partitions=1,4,16
    /// (repeatable).
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Path of another `walrus` binary to compare against. The two builds take turns in every row of the broker, and the
    /// summary says whether this build is slower. Only networked rows can be compared, because walrus-embedded is
    /// compiled into the harness. Without --systems, only `walrus` is run.
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Compare this system with itself, to see the error of the method on this machine. About one line in twenty
    /// should be called better or worse.
    #[arg(long, value_name = "SYSTEM", conflicts_with_all = ["systems", "baseline", "bootstrap"])]
    control: Option<String>,
    /// Number of rounds, in each of which every row runs once. A verdict needs six. Overrides the profile.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Results directory. An existing run is resumed if its binaries, settings and durations are unchanged. Default:
    /// results/<date>-<profile>.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Run only these systems (comma-separated).
    #[arg(long, value_delimiter = ',', env = "SYSTEMS")]
    systems: Vec<String>,
    /// Start the brokers on the hosts of this TOML file, over ssh.
    #[arg(long, value_name = "FILE", conflicts_with = "bootstrap")]
    hosts: Option<PathBuf>,
    /// Measure a running Kafka-compatible cluster instead of local systems. Repeat it to compare clusters. FILE is a
    /// client.properties with its TLS and SASL settings, and optionally its bootstrap.servers.
    #[arg(long, value_name = "[NAME=]HOST:PORT,...[@FILE]", conflicts_with_all = ["systems", "baseline"])]
    bootstrap: Vec<String>,
    /// Replication factor of the topics on those clusters. Default: 3, or the number of brokers if that is lower.
    #[arg(long, requires = "bootstrap")]
    replicas: Option<String>,
    /// Directory for the systems' data. The harness creates a temporary subdirectory in it.
    #[arg(long, env = "BENCH_DIR", default_value = "/var/tmp")]
    bench_dir: PathBuf,
    #[command(flatten)]
    folders: Folders,
    /// Do not ask for confirmation before a long run.
    #[arg(long, short)]
    yes: bool,
    /// Print every run with its flags. They are always in summary.csv.
    #[arg(long, short)]
    verbose: bool,
}

/// Runs the command line and returns the process exit code.
pub(crate) fn main() -> i32 {
    match Cli::parse().command {
        Command::Worker => walrus_worker::main(crate::run::crash_trial::run),
        Command::Keep => report(walrus_ssh::keeper::run().map(|()| 0).map_err(|error| error.to_string())),
        Command::Host => report(query::serve().map(|()| 0).map_err(|error| error.to_string())),
        Command::RawServer(args) => raw_server(&args),
        Command::Systems(folders) => systems(&folders),
        Command::Show(command) => report(show::run(&command).map(|()| 0).map_err(|error| error.to_string())),
        Command::Run { args, dry_run } => report(run(&args, dry_run)),
    }
}

fn report(result: Result<i32, String>) -> i32 {
    result.unwrap_or_else(|error| {
        eprintln!("harness: {error}");
        EXIT_USAGE
    })
}

/// Locates the binaries. The broker under test is the `walrus` in the same directory as the harness.
fn tools(baseline: Option<&Path>, folders: &Folders) -> Tools {
    // A bare file name would be resolved through PATH.
    let baseline_bin = baseline.map(|path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned()));
    let harness_bin = std::env::current_exe().ok();
    let walrus_bin = harness_bin.as_deref().and_then(Path::parent).map(|dir| dir.join("walrus"));
    Tools {
        walrus_bin: walrus_bin.filter(|path| path.exists()),
        baseline_bin,
        harness_bin,
        systems_dir: Some(folders.settings.clone()),
        ..Tools::default()
    }
}

fn systems(folders: &Folders) -> i32 {
    let tools = tools(None, folders);
    for system in registry::systems(&tools) {
        let state = match system.check(&tools) {
            Ok(()) => system.version(&tools),
            Err(error) => format!("cannot run: {error}"),
        };
        let deployment = format!("{:?}", system.deployment()).to_lowercase();
        println!("{:<16} {deployment:<10} {state}", system.name());
    }
    0
}

fn run(args: &RunArgs, is_dry_run: bool) -> Result<i32, String> {
    let clusters = args.clusters()?;
    let hosts = args.hosts.as_deref().map(CheckedHosts::of).transpose()?;
    let survey = hosts.as_ref().map(CheckedHosts::survey);
    let broker_java = hosts.as_ref().and_then(CheckedHosts::java_version);
    let tools = Tools { clusters: clusters.clone(), broker_java, ..tools(args.baseline.as_deref(), &args.folders) };
    watch_signals()?;
    if args.baseline.is_some() {
        Baseline.check(&tools).map_err(|error| error.to_string())?;
    }

    let throttle = survey.map_or_else(Throttle::read, Throttle::of_brokers);
    let mut plan = Plan::make(&args.options(), throttle)?;
    let mut skipped = if clusters.is_empty() { BTreeSet::new() } else { select::remote(&mut plan, &clusters) };
    match &hosts {
        Some(hosts) => skipped.append(&mut hosts.select(&mut plan)?),
        None => select::allow_networks(&plan)?,
    }
    let missing = preflight::missing(&plan, &tools);
    skipped.append(&mut select::local(&mut plan, &tools, &missing));
    let bench = BenchDir::make(&args.bench_dir)?;
    if hosts.is_none() {
        skipped.append(&mut select::with_hosts(&mut plan, &bench.0)?);
    }
    plan.notes.iter().for_each(|note| eprintln!("{}", note.trim_end()));
    skipped.iter().for_each(|skipped| eprintln!("{skipped}"));
    if plan.blocks.is_empty() && plan.survival.is_empty() {
        report_findings(missing.into_values().collect())?;
        return Err("nothing that was selected can run".into());
    }

    let out = args.out.clone().unwrap_or_else(|| default_out(&args.profile));
    let before = ResumeState::of(&out).map_err(|error| error.to_string())?;
    plan.burst_bytes = before.burst_bytes.unwrap_or(plan.burst_bytes);

    let env = Env { raw_settings: before.raw_settings, ..environment(tools, &bench.0) };
    let found = preflight::check(&plan, &env, survey);
    let warnings = report_findings(missing.into_values().chain(found).collect())?;

    announce(&plan, &args.workload, &clusters, &out);
    if before.rows > 0 {
        println!("resuming with {} existing rows; incomplete rounds are run again", before.rows);
    }
    if is_dry_run {
        // Ignore a broken pipe, as in `harness run --dry-run | head`.
        let _ = write!(std::io::stdout(), "{}", progress::outline(&plan));
        return Ok(0);
    }
    if !args.yes && !confirm(estimate::of_plan(&plan).seconds > 1800.0 || !clusters.is_empty())? {
        return Ok(EXIT_INTERRUPTED);
    }

    let mut described = provenance::describe(&env, &plan, profile::short_name(&args.profile), throttle);
    described["skipped"] = serde_json::json!(skipped);
    // A control must not be added to a run with other systems, which the report would then take for the same one.
    described["fingerprint"]["control"] = serde_json::json!(args.control);
    described["fingerprint"]["hosts"] = serde_json::json!(hosts.as_ref().map(CheckedHosts::checksum));
    described["hosts"] = serde_json::json!(hosts.as_ref().map(CheckedHosts::describe));
    resume::check(&out, &described["fingerprint"])?;
    described["repeat"] =
        repeat::save(args, &plan, &out).map_err(|error| format!("{}: {error}", out.display()))?.into();

    let testbed = hosts.map(|hosts| hosts.connect(&plan, &env.tools, &bench)).transpose()?;
    let result = measure(args, &plan, Env { testbed, ..env }, &out, described, warnings);

    drop(bench);
    clean_up(&clusters);
    conclude(result, &out)
}

/// Prepares the brokers' machines, saves the description of the run, and runs the plan.
fn measure(
    args: &RunArgs,
    plan: &Plan,
    env: Env,
    out: &Path,
    mut described: serde_json::Value,
    mut warnings: Vec<String>,
) -> Result<Vec<SummaryRow>, SessionError> {
    let freed_memory = query::warm_memory(env.testbed.as_deref(), &env.bench_dir, plan.profile.warm_memory_bytes)?;
    if let Some(warning) = freed_memory.and_then(FreedMemory::warning) {
        eprintln!("warning: {warning}");
        warnings.push(warning);
    }
    described["warnings"] = serde_json::json!(warnings);
    described["machine"]["freed_memory"] = serde_json::json!(freed_memory);
    query::quiesce_all(env.testbed.as_deref())?;
    provenance::save(out, &described).map_err(RunError::from)?;

    let env = Env { is_freed_memory_slow: freed_memory.is_some_and(|memory| memory.is_slow), ..env };
    Session::open(env, plan, out)?.verbose(args.verbose).run()
}

/// Removes what the run has created on remote clusters.
fn clean_up(clusters: &[RemoteCluster]) {
    for cluster @ RemoteCluster { name, prefix, .. } in clusters {
        // The terminal may be gone after SIGHUP, which must not prevent the clean-up.
        let _ = writeln!(std::io::stderr(), "{name}: removing the topics and groups named {prefix}*");
        cluster.clean_up().unwrap_or_else(|error| eprintln!("warning: {name}: {error}; delete them by hand"));
    }
}

impl RunArgs {
    /// Contacts the clusters of `--bootstrap`.
    fn clusters(&self) -> Result<Vec<RemoteCluster>, String> {
        if self.bootstrap.is_empty() {
            return Ok(Vec::new());
        }
        let found = walrus_probe::parse_clusters(&self.bootstrap)?;
        for cluster in found.iter().filter(|cluster| !cluster.unused.is_empty()) {
            eprintln!("{}: these properties have no effect: {}", cluster.name, cluster.unused.join(", "));
        }
        walrus_drivers::remote::contact(&found, self.replicas.as_deref())
    }

    fn options(&self) -> RunOptions {
        let has_baseline = self.baseline.is_some();
        let systems = match &self.control {
            // The rows that are compared with Kafka are those of `walrus-kafka`.
            Some(system) if system == "walrus" => vec![system.clone(), "walrus-kafka".to_owned()],
            Some(system) => vec![system.clone()],
            None if has_baseline && self.systems.is_empty() => vec!["walrus".to_owned()],
            None => self.systems.clone(),
        };
        RunOptions {
            profile: self.profile.clone(),
            workloads: self.workload.clone(),
            overrides: self.set.clone(),
            systems,
            rounds: self.rounds,
            has_baseline,
            has_control: self.control.is_some(),
            systems_dir: Some(self.folders.settings.clone()),
        }
    }
}

/// Prints the minutes and gigabytes that the run will take.
fn announce(plan: &Plan, workloads: &[String], clusters: &[RemoteCluster], out: &Path) {
    let estimate::Estimate { mut seconds, written_bytes, held_bytes } = estimate::of_plan(plan);
    let mut disk = format!("{:.1} GB written, {:.1} GB of disk", written_bytes / 1e9, held_bytes / 1e9);
    if let Some(RemoteCluster { replicas, .. }) = clusters.first() {
        let rows = plan.blocks.iter().map(|block| block.rows.len()).sum::<usize>() as f64;
        let warm_ups = rows * (plan.profile.warmup_s_max / remote::WARM_UP_S).min(1.0);
        seconds += warm_ups * remote::WARM_UP_S;
        let bytes = (written_bytes + warm_ups * remote::WARM_UP_BYTES as f64) / clusters.len() as f64;
        disk = format!("{:.1} GB written per replica, or more if the brokers are fast", bytes / 1e9);
        for RemoteCluster { name, protocol, brokers, prefix, .. } in clusters {
            println!("{name}: {protocol}, brokers: {brokers}, replicas: {replicas}, topics and groups: {prefix}*");
        }
        println!("the brokers need disk space for all of it unless they apply retention within seconds");
    }
    let about = match (workloads, clusters) {
        ([], []) => plan.profile.about.clone(),
        ([], _) => "remote clusters".to_owned(),
        _ => workloads.join(", "),
    };
    println!("{about}: about {:.0} min, {disk}; results in {}", (seconds / 60.0).ceil(), out.display());
}

/// Asks for confirmation if the run is long or loads other machines, and stdin is a terminal.
fn confirm(is_costly: bool) -> Result<bool, String> {
    if !is_costly || !std::io::stdin().is_terminal() {
        return Ok(true);
    }
    print!("Start? [Y/n] ");
    let mut answer = String::new();
    std::io::stdout().flush().map_err(|e| e.to_string())?;
    std::io::stdin().read_line(&mut answer).map_err(|e| e.to_string())?;
    Ok(!answer.trim().to_lowercase().starts_with('n'))
}

fn environment(tools: Tools, bench_dir: &Path) -> Env {
    Env {
        device: Device::of(bench_dir),
        bench_dir: bench_dir.to_owned(),
        tools,
        cores: std::thread::available_parallelism().map_or(1, |n| n.get() as u32),
        ..Env::default()
    }
}

/// Prints and returns the preflight warnings. Fails if any finding is fatal.
fn report_findings(findings: Vec<Finding>) -> Result<Vec<String>, String> {
    for finding in findings.iter().filter(|finding| !finding.is_fatal) {
        eprintln!("warning: {}", finding.text);
    }
    let fatal: Vec<&str> =
        findings.iter().filter(|finding| finding.is_fatal).map(|finding| finding.text.as_str()).collect();
    if !fatal.is_empty() {
        return Err(fatal.join("\n"));
    }
    Ok(findings.into_iter().map(|finding| finding.text).collect())
}

fn raw_server(args: &RawServerArgs) -> i32 {
    let config = RawServerConfig {
        data_dir: args.data_dir.clone(),
        port: args.port,
        synced: args.synced,
        read_bytes: args.read_bytes,
    };
    match walrus_drivers::raw::server::run(&config) {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("raw-server: {error}");
            EXIT_INCOMPLETE
        }
    }
}

fn watch_signals() -> Result<(), String> {
    use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
    // Without a terminal, SIGHUP is left alone, so that `nohup` keeps working.
    let catches_hangup = std::io::stderr().is_terminal();
    // A second signal exits immediately. The kernel then kills the child processes.
    for signal in [SIGINT, SIGTERM].into_iter().chain(catches_hangup.then_some(SIGHUP)) {
        let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
        signal_hook::flag::register_conditional_shutdown(signal, EXIT_INTERRUPTED, stop.clone())
            .and_then(|_| signal_hook::flag::register(signal, stop))
            .map_err(|error| format!("failed to install the signal handler: {error}"))?;
        // SAFETY: the action only stores to an atomic.
        unsafe {
            signal_hook::low_level::register(signal, || {
                STOP.store(true, std::sync::atomic::Ordering::Relaxed);
            })
        }
        .map_err(|error| format!("failed to install the signal handler: {error}"))?;
    }
    Ok(())
}

fn default_out(profile: &str) -> PathBuf {
    let now = provenance::utc_now().replace(':', "");
    PathBuf::from("results").join(format!("{now}-{}", profile::short_name(profile)))
}
