//! Publishes a run as `results/machines/<date>-<machine>.json` and builds the page that compares all machines.
//!
//! ```text
//! results/<run>/ ──publish──▶ machines/<date>-<machine>.json ──check──▶ results/index.html
//!   summary.csv, env.json,      the same, in one file           only complete, verified runs
//!   survival.csv
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::{Map, Value, json};
use walrus_drivers::Client;

use crate::report::{machines, provenance};
use crate::results::csv::SummaryRow;
use crate::results::flags::Flag;
use crate::results::survival::{Event, SurvivalRow};
use crate::results::{ReportError, Results, RowKey, labels};

/// The subdirectory of the results directory that holds the published runs.
const MACHINES: &str = "machines";
/// Version of the file format.
const FORMAT: u64 = 3;
/// The keys of `env.json` that a reader needs to judge a run.
const WANTED: [&str; 6] = ["started_utc", "command_line", "machine", "filesystem", "versions", "settings"];
/// Command-line options whose value is a local path or a private address.
const PATHS: [&str; 7] = ["--workload", "--out", "--bench-dir", "--settings", "--baseline", "--bootstrap", "--hosts"];

/// An error while publishing a run or validating a published one.
#[derive(Debug, thiserror::Error)]
pub enum PublishError {
    /// Reading the run or writing the page failed.
    #[error(transparent)]
    Report(#[from] ReportError),
    /// The run failed validation.
    #[error("{file}: {}", .problems.join("\n    "))]
    Invalid { file: PathBuf, problems: Vec<String> },
}

/// Saves a run as one file and rebuilds the page of all machines. Returns both paths.
pub fn publish(run: &Path, results_dir: &Path) -> Result<[PathBuf; 2], PublishError> {
    let run = Results::load(run)?;
    let env = without_paths(run.env.clone());
    validate(&run.dir, &env, &run.rows, &run.survival)?;
    let dir = results_dir.join(MACHINES);
    fs::create_dir_all(&dir).map_err(ReportError::io(&dir))?;
    let file = dir.join(format!("{}.json", name(&env)));
    fs::write(&file, text(&env, &run.rows, &run.survival)).map_err(ReportError::io(&file))?;
    Ok([file, draw(results_dir)?])
}

/// Validates all published runs and writes their page.
pub fn draw(results_dir: &Path) -> Result<PathBuf, PublishError> {
    let path = results_dir.join(super::PAGE_FILE);
    fs::write(&path, page(results_dir)?).map_err(ReportError::io(&path))?;
    Ok(path)
}

pub(super) fn page(results_dir: &Path) -> Result<String, PublishError> {
    let dir = results_dir.join(MACHINES);
    let entries = fs::read_dir(&dir).map_err(ReportError::io(&dir))?;
    let files = entries.flatten().map(|entry| entry.path());
    let mut files: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|end| end == "json")).collect();
    // File names start with the date, so this puts the newest first.
    files.sort_by(|a, b| b.cmp(a));
    let runs = files.iter().map(|file| read(file)).collect::<Result<Vec<Results>, _>>()?;
    Ok(machines::page(&runs))
}

/// Returns the file name of a run, such as `2026-12-18-amd-epyc-2-cores`.
fn name(env: &Value) -> String {
    let date = env["started_utc"].as_str().and_then(|time| time.split('T').next()).unwrap_or_default();
    let cpu = env["machine"]["cpu"].as_str().unwrap_or("unknown").to_lowercase();
    let words = cpu.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let cpu = words.collect::<Vec<_>>().join("-");
    format!("{date}-{cpu}-{}-cores", env["machine"]["cores"])
}

/// Removes local paths, which are private to the user.
fn without_paths(mut env: Value) -> Value {
    let Some(words) = env["command_line"].as_array().cloned() else { return env };
    let is_path = |place: usize| place > 0 && words[place - 1].as_str().is_some_and(|word| PATHS.contains(&word));
    let kept = words.iter().enumerate().map(|(place, word)| if is_path(place) { json!("…") } else { word.clone() });
    env["command_line"] = kept.collect();
    // Merge the warnings of all resumptions before dropping those entries.
    env["warnings"] = json!(provenance::warnings(&env));
    if env["continued"].is_array() {
        env["resumed"] = json!(true);
    }
    if let Some(env) = env.as_object_mut() {
        env.remove("continued");
        env.remove("repeat");
    }
    env
}

/// Serializes a run with one row per line, which keeps diffs readable.
fn text(env: &Value, rows: &[SummaryRow], crashes: &[SurvivalRow]) -> String {
    let rows: Vec<Map<String, Value>> = rows.iter().map(to_object).collect();
    let columns: Vec<&String> = rows.first().map_or_default(|row| row.keys().collect());
    let lines = rows.iter().map(|row| json!(columns.iter().map(|name| &row[*name]).collect::<Vec<_>>()).to_string());
    format!(
        "{{\n\"format\": {FORMAT},\n\"env\": {env:#},\n\"columns\": {},\n\"rows\": [\n{}\n],\n\"survival\": [\n{}\n]\n}}\n",
        json!(columns),
        lines.collect::<Vec<_>>().join(",\n"),
        crashes.iter().map(|crash| json!(crash).to_string()).collect::<Vec<_>>().join(",\n"),
    )
}

fn to_object(row: &SummaryRow) -> Map<String, Value> {
    let parts = [json!(row), json!(row.case)];
    parts.iter().filter_map(Value::as_object).flat_map(Map::clone).collect()
}

fn from_object(object: &Map<String, Value>) -> serde_json::Result<SummaryRow> {
    Ok(SummaryRow { case: Deserialize::deserialize(object)?, ..Deserialize::deserialize(object)? })
}

fn read(file: &Path) -> Result<Results, PublishError> {
    let not_json = |source| ReportError::Json { path: file.to_owned(), source };
    let text = fs::read_to_string(file).map_err(ReportError::io(file))?;
    let value: Value = serde_json::from_str(&text).map_err(not_json)?;
    if value["format"] != FORMAT {
        let problems = vec![format!("the file has format {}, but this harness reads format {FORMAT}", value["format"])];
        return Err(PublishError::Invalid { file: file.to_owned(), problems });
    }
    let columns: Vec<String> = serde_json::from_value(value["columns"].clone()).map_err(not_json)?;
    let rows: Vec<Vec<Value>> = serde_json::from_value(value["rows"].clone()).map_err(not_json)?;
    let rows = rows.into_iter().map(|row| columns.iter().cloned().zip(row).collect::<Map<String, Value>>());
    let rows = rows.map(|row| from_object(&row));
    let rows = rows.collect::<Result<Vec<SummaryRow>, _>>().map_err(not_json)?;
    let survival: Vec<SurvivalRow> = serde_json::from_value(value["survival"].clone()).map_err(not_json)?;
    validate(file, &value["env"], &rows, &survival)?;
    Ok(Results { survival, dir: file.to_owned(), rows, env: value["env"].clone(), ..Results::default() })
}

/// Checks that the run is complete and verified.
fn validate(file: &Path, env: &Value, rows: &[SummaryRow], crashes: &[SurvivalRow]) -> Result<(), PublishError> {
    let missing = WANTED.iter().filter(|name| env[**name].is_null());
    let mut problems: Vec<String> = missing.map(|name| format!("env.json has no `{name}`")).collect();
    if rows.is_empty() {
        problems.push("the run has no rows".to_owned());
    }
    problems.extend(rows.iter().filter_map(|row| Some(format!("{}: {}", row.run_id, problem(row)?))));
    problems.extend(never_killed(rows));
    if lacks_control(crashes) {
        problems.push("a power cut lost no records, and no control experiment lost any either".to_owned());
    }
    if problems.is_empty() { Ok(()) } else { Err(PublishError::Invalid { file: file.to_owned(), problems }) }
}

fn problem(row: &SummaryRow) -> Option<&'static str> {
    let acked = row.records_per_s * row.duration_s;
    if !row.error.is_empty() {
        None
    } else if !row.is_valid() {
        Some("the row is not verified and has no error")
    } else if (acked - row.records_acked as f64).abs() > 0.02 * acked.max(1.0) {
        Some("the record count, duration and rate are inconsistent")
    } else {
        None
    }
}

/// Returns true if a power cut lost nothing and no control experiment lost records either.
fn lacks_control(crashes: &[SurvivalRow]) -> bool {
    let losses =
        |event: Event| crashes.iter().filter(move |crash| crash.event == event).filter_map(SurvivalRow::lost_pct);
    losses(Event::PowerCut).any(|pct| pct == 0.0) && !losses(Event::LyingDisk).any(|pct| pct > 0.0)
}

/// Returns a problem for each system and node count of which no run was verified after SIGKILL. One run is
/// enough, because a warm broker stays up between rows. A case that models a cluster is exempt: its events are its
/// faults.
fn never_killed(rows: &[SummaryRow]) -> Vec<String> {
    let mut killed = BTreeMap::new();
    let counted = rows.iter().filter(|row| {
        (row.is_valid() || row.is_disproved()) && row.ceiling.is_none() && !row.flags.has(Flag::External)
    });
    for row in counted.filter(|row| row.case.ends_with_kill()) {
        // The rows of all Kafka clients can share a broker.
        let broker = (labels::system_name(&row.system), row.deployment, row.client == Client::Own);
        let entry = killed.entry((broker, row.case.nodes)).or_insert((row, false));
        // Rows that violated their guarantees are already excluded and have an error.
        entry.1 |= row.flags.has(Flag::Killed) || row.is_disproved();
    }
    let never = killed.into_values().filter(|(_, killed)| !killed);
    let problem =
        |key| format!("{}, {}: no round was verified after SIGKILL", labels::case_name(&key), labels::row_name(&key));
    never.map(|(row, _)| problem(RowKey::of(row))).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_drivers::Deployment;

    use super::*;
    use crate::results::fixture::{Fixture, plain_row, tail_row};
    use crate::results::flags::Flags;
    use crate::results::survival;
    use crate::results::survival::{Crash, Setting};

    fn env() -> Value {
        json!({
            "started_utc": "2026-12-18T10:00:00Z",
            "command_line": ["harness", "run", "--out", "/home/alice/results"],
            "machine": { "cpu": "AMD EPYC(TM)", "cores": 2 },
            "filesystem": {}, "versions": {}, "settings": {},
        })
    }

    /// Writes a valid run to a temporary directory, applying `change` to each row.
    fn run(change: impl Fn(&mut SummaryRow)) -> tempfile::TempDir {
        let mut fixture = Fixture::default();
        for (system, variant) in [("walrus", "put-tuned"), ("kafka", "tuned")] {
            fixture.add(&plain_row("writes-burst", system, variant, 1e6), |row| {
                row.records_acked = (row.records_per_s * row.duration_s) as u64;
                row.flags = (row.round == 3).then_some(Flag::Killed).into_iter().collect();
                change(row);
            });
        }
        saved(&fixture)
    }

    fn saved(fixture: &Fixture) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fixture.write(dir.path());
        fs::write(dir.path().join("env.json"), env().to_string()).unwrap();
        dir
    }

    #[test]
    fn a_published_run_is_read_back_as_it_was() {
        let run = run(|_| {});
        let results = tempfile::tempdir().unwrap();
        let [file, page] = publish(run.path(), results.path()).unwrap();
        assert!(file.ends_with("machines/2026-12-18-amd-epyc-tm-2-cores.json"), "{}", file.display());
        assert_eq!(read(&file).unwrap().rows, Results::load(run.path()).unwrap().rows);
        assert!(!fs::read_to_string(&file).unwrap().contains("alice"), "paths are left out");
        let page = fs::read_to_string(page).unwrap();
        assert!(page.contains("AMD EPYC") && page.contains("Kafka"));
    }

    #[test]
    fn of_the_rates_of_one_row_only_the_highest_must_be_killed() {
        let with_highest = |flag: Option<Flag>| {
            let mut fixture = Fixture::default();
            for (rate, flag) in [(1000.0, None), (200_000.0, flag)] {
                fixture.add(&tail_row("latency", "kafka", "tuned", rate, 1.0), |row| {
                    row.records_acked = (row.records_per_s * row.duration_s) as u64;
                    row.flags = flag.into_iter().collect();
                });
            }
            publish(saved(&fixture).path(), tempfile::tempdir().unwrap().path())
        };
        assert!(with_highest(Some(Flag::Killed)).is_ok());
        let rejected = with_highest(None).unwrap_err().to_string();
        assert!(rejected.contains("1,000 records/s, kafka/tuned: no round"), "{rejected}");
    }

    #[test]
    fn the_java_client_needs_no_kill_of_its_own() {
        let run = run(|row| {
            if row.system == "walrus" {
                row.system = "kafka-java".into();
                row.client = Client::Java;
                row.flags = Flags::default();
            }
        });
        publish(run.path(), tempfile::tempdir().unwrap().path()).unwrap();
    }

    #[test]
    fn unverified_or_inconsistent_rows_are_rejected() {
        let rejected = |change: fn(&mut SummaryRow)| {
            let results = tempfile::tempdir().unwrap();
            publish(run(change).path(), results.path()).unwrap_err().to_string()
        };
        assert!(rejected(|row| row.verified = false).contains("not verified"));
        assert!(rejected(|row| row.flags = Flags::default()).contains("after SIGKILL"));
        assert!(rejected(|row| row.records_per_s *= 2.0).contains("inconsistent"));
        let honest = run(|row| {
            if row.round == 3 && row.system == "kafka" {
                row.error = "records are missing".into();
                row.flags.add(Flag::Disproved);
            }
        });
        assert!(
            publish(honest.path(), tempfile::tempdir().unwrap().path()).is_ok(),
            "a run that reports data loss can be published"
        );
    }

    #[test]
    fn crashes_are_published_with_their_control_and_not_without() {
        let crash = |event, lost| SurvivalRow {
            records_acked: 100,
            serves_after_s: Some(1.0),
            lost,
            ..SurvivalRow::blank("kafka", Deployment::Networked, Setting::Defaults, Crash { event, after_s: 3.0 })
        };
        let run = run(|_| {});
        let results = tempfile::tempdir().unwrap();
        let with = |crashes: &[SurvivalRow]| {
            crate::results::csv::rewrite(&run.path().join(survival::FILE), crashes).unwrap();
            publish(run.path(), results.path())
        };
        let crashes = [crash(Event::PowerCut, 0), crash(Event::LyingDisk, 100)];
        assert!(with(&crashes[..1]).unwrap_err().to_string().contains("no control experiment"));
        let [file, page] = with(&crashes).unwrap();
        assert_eq!(read(&file).unwrap().survival, crashes);
        assert!(fs::read_to_string(page).unwrap().contains("Restart after a crash"));
    }
}
