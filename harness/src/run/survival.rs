//! Runs the crash tests from the harness process. Each system gets a worker with a private mount namespace.

use std::path::Path;
use std::time::Duration;

use walrus_drivers::Setup;

use crate::error::{RunError, check_stop};
use crate::plan::profile::natural_deployment;
use crate::plan::settings;
use crate::plan::survival::Round;
use crate::results::csv;
use crate::results::survival::{FILE, NAME, Setting, SurvivalRow, Trial};
use crate::run::Env;
use crate::run::session::SessionError;
use crate::run::worker::Worker;
use walrus_worker::protocol::{Event, Job, Spec};

/// Number of producers. Each has its own topic, so that every node of a cluster can lead one.
const PRODUCERS: u32 = 3;
/// A cluster has a replica on each node, up to this many.
const REPLICAS_MAX: u32 = 3;
/// Timeout for a restart, and for a start in addition to the time of writing.
const WORKER_TIMEOUT: Duration = Duration::from_mins(10);

/// Returns the part of the round that has no result in `out` yet, if any.
pub fn pending(round: &Round, out: &Path) -> Option<Round> {
    // An unreadable file is reported when the round runs.
    let mut rows: Vec<SurvivalRow> = csv::read(&out.join(FILE)).unwrap_or_default();
    rows.retain(|row| row.error.is_empty() || row.is_dead());
    let mut round = round.clone();
    round.systems.retain(|system| !rows.iter().any(|row| row.is_of(system, &round.trial)));
    (!round.systems.is_empty()).then_some(round)
}

/// Runs the pending part of a round and saves its rows in `out`. Calls `log` with one line per system.
pub fn run(env: &Env, round: &Round, out: &Path, log: impl Fn(&str)) -> Result<(), SessionError> {
    let Some(Round { systems, trial }) = pending(round, out) else { return Ok(()) };
    let path = out.join(FILE);
    let dir = env.bench_dir.join(NAME);
    let mut rows: Vec<SurvivalRow> = csv::read(&path)?;
    let workers: Vec<_> = systems.iter().map(|system| spawn(env, system, trial, &dir.join(system))).collect();
    // Restarts are timed, so they begin only when all systems have crashed, and run one at a time.
    let crashed = |worker: Result<Worker, RunError>| {
        let timeout = WORKER_TIMEOUT + Duration::from_secs_f64(trial.at_s());
        worker.and_then(|worker| worker.receive(timeout, "writing until the crash").map(|_| worker))
    };
    let workers: Vec<_> = workers.into_iter().map(crashed).collect();
    for (system, worker) in systems.iter().zip(workers) {
        let row = worker.and_then(restart).unwrap_or_else(|error| SurvivalRow {
            error: error.to_string(),
            ..SurvivalRow::of(system, natural_deployment(system), &trial)
        });
        // An interrupt may have stopped the system too, which must not count as its failure.
        check_stop()?;
        log(&progress_line(&row));
        rows.retain(|row| !row.is_of(system, &trial));
        rows.push(row);
        csv::rewrite(&path, &rows)?;
    }
    Ok(std::fs::remove_dir_all(&dir).map_err(RunError::from)?)
}

fn spawn(env: &Env, system: &str, trial: Trial, dir: &Path) -> Result<Worker, RunError> {
    let temporary = dir.join("tmp");
    std::fs::create_dir_all(&temporary)?;
    let setup = setup(env, system, trial, dir)?;
    let spec = Spec { system: system.into(), deployment: natural_deployment(system), setup, job: Job::Crash(trial) };
    // Redirect temporary files, so that those of a killed worker are removed with `dir`.
    let program = std::env::current_exe()?.display().to_string();
    let command = vec!["env".into(), format!("TMPDIR={}", temporary.display()), program, "worker".into()];
    Worker::spawn(&spec, Some(command))
}

fn restart(mut worker: Worker) -> Result<SurvivalRow, RunError> {
    worker.send("go")?;
    match worker.receive(WORKER_TIMEOUT, "restarting after the crash")? {
        Event::Survived { row } => worker.quit().map(|()| *row),
        _ => Err(RunError::WorkerDied),
    }
}

fn setup(env: &Env, system: &str, trial: Trial, dir: &Path) -> Result<Setup, RunError> {
    let durability = trial.setting.durability();
    // Send one record per request. The drivers' `synced` settings follow the vendors' advice.
    let settings = if trial.setting == Setting::Defaults { "vanilla" } else { "tuned" };
    let variant = ["put", settings].map(str::to_owned).to_vec();
    let words: Vec<String> = variant.iter().cloned().chain([NAME.to_owned()]).collect();
    let settings = settings::for_row(env.tools.systems_dir.as_deref(), system, &words, durability, false)?;
    Ok(Setup {
        data_dir: dir.join("data"),
        topics: (0..PRODUCERS).map(|topic| format!("{NAME}-{topic}")).collect(),
        durability,
        producers: PRODUCERS,
        variant,
        settings,
        tools: env.tools.clone(),
        nodes: trial.nodes,
        replicas: trial.nodes.min(REPLICAS_MAX),
        ..Setup::default()
    })
}

/// Formats the progress line for a crash.
fn progress_line(row: &SurvivalRow) -> String {
    let SurvivalRow { system, records_acked, lost, after_s, nodes, nodes_cut, .. } = row;
    let of = if *nodes > 1 { format!(" of {nodes_cut} of {nodes} nodes") } else { String::new() };
    let what = format!("{NAME} {system}, {}, {}{of} after {after_s:.1} s", row.setting.label(), row.event.label());
    let Some(lost_s) = row.lost_s().filter(|_| !row.is_dead()) else {
        return format!("{what}: {}: {}", if row.is_dead() { "failed to restart" } else { "FAILED" }, row.error);
    };
    let bound = if row.lost_everything() { "at least " } else { "" };
    let reported = if row.reported_loss.is_empty() { "not reported" } else { "reported" };
    let loss = match lost {
        0 => format!("none of {records_acked} acknowledged records lost"),
        _ => format!("{bound}{lost_s:.2} s of writes lost ({lost} of {records_acked} records), {reported}"),
    };
    format!("{what}: {loss}, restarted in {:.1} s", row.serves_after_s.unwrap_or_default())
}
