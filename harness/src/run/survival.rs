//! Runs the crash tests from the harness process. Each subject gets a worker with a private mount namespace.

use std::path::Path;
use std::time::Duration;

use walrus_drivers::Setup;

use crate::error::{RunError, check_stop};
use crate::plan::settings;
use crate::plan::survival::{PRODUCERS, Subject};
use crate::results::csv;
use crate::results::survival::{FILE, Setting, SurvivalRow};
use crate::run::Env;
use crate::run::session::SessionError;
use crate::worker::process::Worker;
use crate::worker::protocol::{Event, Job, Spec};

/// Timeout for one crash, including the writes before it.
const WORKER_TIMEOUT: Duration = Duration::from_mins(10);
/// Runs the crashes of one subject and saves the rows in `out`, unless they already exist. Calls `log` with one line
/// per crash.
pub fn run(env: &Env, subject: &Subject, out: &Path, log: impl Fn(&str)) -> Result<(), SessionError> {
    let path = out.join(FILE);
    let mut rows: Vec<SurvivalRow> = csv::read(&path)?;
    let is_ours = |row: &SurvivalRow| row.system == subject.system && row.setting == subject.trial.setting;
    let done = rows.iter().filter(|row| is_ours(row) && (row.error.is_empty() || row.is_dead())).count();
    if done == subject.trial.crashes.len() {
        return Ok(());
    }
    rows.retain(|row| !is_ours(row));
    let dir = env.bench_dir.join("survival");
    let result = crash(env, subject, &dir, |row| {
        log(&progress_line(&row));
        rows.push(row);
    });
    // Any leftovers are removed with the run's data directory.
    let _ = std::fs::remove_dir_all(&dir);
    if result.is_err() {
        // The interrupt may have stopped the system too.
        check_stop()?;
    }
    match result {
        Err(RunError::Interrupted) => return Err(RunError::Interrupted.into()),
        Err(error) => rows.extend(failed(subject, rows.iter().filter(|row| is_ours(row)).count(), &error)),
        Ok(()) => {}
    }
    Ok(csv::rewrite(&path, &rows)?)
}

fn crash(env: &Env, subject: &Subject, dir: &Path, mut take: impl FnMut(SurvivalRow)) -> Result<(), RunError> {
    check_stop()?;
    let temporary = dir.join("tmp");
    std::fs::create_dir_all(&temporary)?;
    let spec = Spec {
        system: subject.system.clone(),
        deployment: subject.deployment,
        setup: setup(env, subject, dir)?,
        job: Job::Crash(subject.trial.clone()),
    };
    // Redirect temporary files, so that those of a killed worker are removed with `dir`.
    let program = std::env::current_exe()?.display().to_string();
    let command = vec!["env".into(), format!("TMPDIR={}", temporary.display()), program, "worker".into()];
    let worker = Worker::spawn(&spec, Some(command))?;
    for _ in &subject.trial.crashes {
        match worker.receive(WORKER_TIMEOUT, "running a crash test")? {
            Event::Survived { row } => take(*row),
            _ => return Err(RunError::WorkerDied),
        }
    }
    worker.quit()
}

fn setup(env: &Env, subject: &Subject, dir: &Path) -> Result<Setup, RunError> {
    let durability = subject.trial.setting.durability();
    // Send one record per request. The drivers' `synced` settings follow the vendors' advice.
    let settings = if subject.trial.setting == Setting::Defaults { "vanilla" } else { "tuned" };
    let variant = ["put", settings].map(str::to_owned).to_vec();
    let words: Vec<String> = variant.iter().cloned().chain([crate::results::survival::NAME.to_owned()]).collect();
    let settings = settings::for_row(env.tools.systems_dir.as_deref(), &subject.system, &words, durability, false)
        .map_err(|error| RunError::System(error.to_string()))?;
    Ok(Setup {
        data_dir: dir.to_owned(),
        topics: Vec::new(),
        durability,
        producers: PRODUCERS,
        one_in_flight: false,
        in_flight_bytes: 4 << 20,
        variant,
        settings,
        tools: env.tools.clone(),
        endpoint: None,
        nodes: 1,
        partitions: 1,
        retention_bytes: None,
        segment_bytes: None,
    })
}

/// Returns error rows for the crashes that did not run.
fn failed(subject: &Subject, done: usize, error: &RunError) -> Vec<SurvivalRow> {
    let blank = |crash| SurvivalRow {
        error: error.to_string(),
        ..SurvivalRow::blank(&subject.system, subject.deployment, subject.trial.setting, crash)
    };
    subject.trial.crashes[done..].iter().map(|&crash| blank(crash)).collect()
}

/// Formats the progress line for a crash.
fn progress_line(row: &SurvivalRow) -> String {
    let SurvivalRow { system, records_acked, lost, after_s, .. } = row;
    let what = format!("survival {system}, {}, {} after {after_s:.1} s", row.setting.label(), row.event.label());
    match row.lost_pct() {
        Some(_) if row.is_dead() => format!("{what}: failed to restart: {}", row.error),
        None => format!("{what}: FAILED: {}", row.error),
        Some(pct) => {
            let again = row.serves_after_s.unwrap_or_default();
            format!(
                "{what}: {lost} of {records_acked} acknowledged records lost ({pct:.1} %), recovered in {again:.1} s"
            )
        }
    }
}
