//! Runs that anyone may add: `results/machines/<date>-<machine>.json`, one file each, and the page that sets all
//! machines side by side.
//!
//! ```text
//! results/<run>/ ──publish──▶ machines/<date>-<machine>.json ──check──▶ results/index.html
//!   summary.csv, env.json,      the same, in one file           proofs and marks must be there
//!   survival.csv
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};

use crate::report::{machines, provenance};
use crate::results::csv::SummaryRow;
use crate::results::survival::{Event, SurvivalRow};
use crate::results::{ReportError, Results};
use crate::run::noise;

/// Where published runs lie, below the directory of all results.
const MACHINES: &str = "machines";
/// Version of the files.
const FORMAT: u64 = 1;
/// What `env.json` must tell before a stranger can judge a run.
const WANTED: [&str; 6] = ["started_utc", "command_line", "machine", "filesystem", "versions", "settings"];
/// Options whose value is a path on somebody's machine.
const PATHS: [&str; 4] = ["--out", "--bench-dir", "--settings", "--baseline"];

/// Why a run cannot be published, or a published one does not count.
#[derive(Debug, thiserror::Error)]
pub enum PublishError {
    /// It cannot be read, or not be drawn.
    #[error(transparent)]
    Report(#[from] ReportError),
    /// It is not whole.
    #[error("{file}: {}", .problems.join("\n    "))]
    NotWhole {
        /// The run.
        file: PathBuf,
        /// What is missing, or does not fit.
        problems: Vec<String>,
    },
}

/// Saves a run as one file, and draws the page of all machines again. Returns both files.
pub fn publish(run: &Path, results_dir: &Path) -> Result<[PathBuf; 2], PublishError> {
    let run = Results::load(run)?;
    let env = without_paths(run.env.clone());
    whole(&run.dir, &env, &run.rows, &run.survival)?;
    let dir = results_dir.join(MACHINES);
    fs::create_dir_all(&dir).map_err(ReportError::io(&dir))?;
    let file = dir.join(format!("{}.json", name(&env)));
    fs::write(&file, text(&env, &run.rows, &run.survival)).map_err(ReportError::io(&file))?;
    Ok([file, draw(results_dir)?])
}

/// Checks all published runs, and draws their page.
pub fn draw(results_dir: &Path) -> Result<PathBuf, PublishError> {
    let dir = results_dir.join(MACHINES);
    let entries = fs::read_dir(&dir).map_err(ReportError::io(&dir))?;
    let files = entries.flatten().map(|entry| entry.path());
    let mut files: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|end| end == "json")).collect();
    // Names begin with the date: the newest comes first.
    files.sort_by(|a, b| b.cmp(a));
    let runs = files.iter().map(|file| read(file)).collect::<Result<Vec<Results>, _>>()?;
    let page = results_dir.join("index.html");
    fs::write(&page, machines::page(&runs)).map_err(ReportError::io(&page))?;
    Ok(page)
}

/// `2026-12-18-amd-epyc-2-cores`.
fn name(env: &Value) -> String {
    let date = env["started_utc"].as_str().and_then(|time| time.split('T').next()).unwrap_or_default();
    let cpu = env["machine"]["cpu"].as_str().unwrap_or("unknown").to_lowercase();
    let words = cpu.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let cpu = words.collect::<Vec<_>>().join("-");
    format!("{date}-{cpu}-{}-cores", env["machine"]["cores"])
}

/// Where somebody keeps their files is nobody's business.
fn without_paths(mut env: Value) -> Value {
    let Some(words) = env["command_line"].as_array().cloned() else { return env };
    let is_path = |place: usize| place > 0 && words[place - 1].as_str().is_some_and(|word| PATHS.contains(&word));
    let kept = words.iter().enumerate().map(|(place, word)| if is_path(place) { json!("…") } else { word.clone() });
    env["command_line"] = kept.collect();
    // Those of all parts.
    env["warnings"] = json!(provenance::warnings(&env));
    if let Some(env) = env.as_object_mut() {
        env.remove("continued");
    }
    env
}

/// One line a row, so that two versions can be compared line by line.
fn text(env: &Value, rows: &[SummaryRow], crashes: &[SurvivalRow]) -> String {
    let rows: Vec<Map<String, Value>> = rows.iter().filter_map(|row| json!(row).as_object().cloned()).collect();
    let columns: Vec<&String> = rows.first().map(|row| row.keys().collect()).unwrap_or_default();
    let lines = rows.iter().map(|row| json!(columns.iter().map(|name| &row[*name]).collect::<Vec<_>>()).to_string());
    format!(
        "{{\n\"format\": {FORMAT},\n\"env\": {env:#},\n\"columns\": {},\n\"rows\": [\n{}\n],\n\"survival\": [\n{}\n]\n}}\n",
        json!(columns),
        lines.collect::<Vec<_>>().join(",\n"),
        crashes.iter().map(|crash| json!(crash).to_string()).collect::<Vec<_>>().join(",\n"),
    )
}

fn read(file: &Path) -> Result<Results, PublishError> {
    let not_json = |source| ReportError::Json { path: file.to_owned(), source };
    let text = fs::read_to_string(file).map_err(ReportError::io(file))?;
    let value: Value = serde_json::from_str(&text).map_err(not_json)?;
    if value["format"] != FORMAT {
        let problems = vec![format!("it has format {}, this harness reads {FORMAT}", value["format"])];
        return Err(PublishError::NotWhole { file: file.to_owned(), problems });
    }
    let columns: Vec<String> = serde_json::from_value(value["columns"].clone()).map_err(not_json)?;
    let rows: Vec<Vec<Value>> = serde_json::from_value(value["rows"].clone()).map_err(not_json)?;
    let rows = rows.into_iter().map(|row| columns.iter().cloned().zip(row).collect::<Map<String, Value>>());
    let rows = rows.map(|row| serde_json::from_value(Value::Object(row)));
    let rows = rows.collect::<Result<Vec<SummaryRow>, _>>().map_err(not_json)?;
    // The first files had none.
    let survival: Option<Vec<SurvivalRow>> = serde_json::from_value(value["survival"].clone()).map_err(not_json)?;
    let survival = survival.unwrap_or_default();
    whole(file, &value["env"], &rows, &survival)?;
    let (throughput, latency) = Default::default();
    Ok(Results { survival, dir: file.to_owned(), rows, throughput, latency, env: value["env"].clone() })
}

/// Are the proofs there, and the marks that take from a figure's weight?
fn whole(file: &Path, env: &Value, rows: &[SummaryRow], crashes: &[SurvivalRow]) -> Result<(), PublishError> {
    let missing = WANTED.iter().filter(|name| env[**name].is_null());
    let mut problems: Vec<String> = missing.map(|name| format!("env.json has no `{name}`")).collect();
    if rows.is_empty() {
        problems.push("there is no row".to_owned());
    }
    problems.extend(rows.iter().filter_map(|row| Some(format!("{}: {}", row.run_id, problem(row)?))));
    problems.extend(never_killed(rows));
    if lacks_control(crashes) {
        problems.push("a power cut took nothing, and no disk that lied shows that it could have".to_owned());
    }
    if problems.is_empty() { Ok(()) } else { Err(PublishError::NotWhole { file: file.to_owned(), problems }) }
}

fn problem(row: &SummaryRow) -> Option<&'static str> {
    let acked = row.records_per_s * row.duration_s;
    if !row.error.is_empty() {
        return None;
    } else if !row.is_valid() {
        return Some("it was not proved, and no error says why");
    } else if (acked - row.records_acked as f64).abs() > 0.02 * acked.max(1.0) {
        return Some("records, seconds and records per second do not fit together");
    }
    let is_marked = row.has_mark("noisy") || row.has_mark("superseded");
    (noise::is_stolen(row) && !is_marked).then_some("the machine was disturbed, and no mark says so")
}

/// Rule 13: that a power cut lost nothing counts only beside a control that did lose records.
fn lacks_control(crashes: &[SurvivalRow]) -> bool {
    let losses =
        |event: Event| crashes.iter().filter(move |crash| crash.event == event).filter_map(SurvivalRow::lost_pct);
    losses(Event::PowerCut).any(|pct| pct == 0.0) && !losses(Event::LyingDisk).any(|pct| pct > 0.0)
}

/// Rule 2: one repeat of each row is proved after SIGKILL. (Of a failover, a leader is killed in each.) The rates of an
/// open loop are one row: a broker may stay up from rate to rate, and rates beyond its knee are left out.
fn never_killed(rows: &[SummaryRow]) -> Vec<String> {
    let mut killed: BTreeMap<String, bool> = BTreeMap::new();
    let counted = rows.iter().filter(|row| row.is_valid() && !row.is_ceiling() && !row.has_mark("external"));
    for row in counted.filter(|row| !row.workload.starts_with("failover")) {
        *killed.entry(row.row_name()).or_default() |= row.has_mark("killed");
    }
    // Those count nowhere, and the run says why.
    for row in rows.iter().filter(|row| row.is_disproved()) {
        killed.remove(&row.row_name());
    }
    let never = killed.into_iter().filter(|(_, killed)| !killed);
    never.map(|(name, _)| format!("{name}: no repeat was proved after SIGKILL")).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_drivers::Deployment;

    use super::*;
    use crate::results::fixture::{Fixture, plain_row};
    use crate::results::survival;
    use crate::results::survival::{Crash, Setting};

    fn env() -> Value {
        json!({
            "started_utc": "2026-12-18T10:00:00Z",
            "command_line": ["harness", "run", "--out", "/home/somebody/results"],
            "machine": { "cpu": "AMD EPYC(TM)", "cores": 2 },
            "filesystem": {}, "versions": {}, "settings": {},
        })
    }

    /// A run as `harness run` leaves it, in a directory of its own.
    fn run(change: impl Fn(&mut SummaryRow)) -> tempfile::TempDir {
        let mut fixture = Fixture::default();
        for (system, variant) in [("walrus", "put-tuned"), ("kafka", "tuned")] {
            fixture.add(&plain_row("writes-burst", system, variant, 1e6), |row| {
                row.run_id = format!("writes-burst.{system}-n.{variant}.r{}", row.repeat);
                row.records_acked = (row.records_per_s * row.duration_s) as u64;
                row.marks = if row.repeat == 3 { "killed".into() } else { String::new() };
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
        let (run, results) = (run(|_| {}), tempfile::tempdir().unwrap());
        let [file, page] = publish(run.path(), results.path()).unwrap();
        assert!(file.ends_with("machines/2026-12-18-amd-epyc-tm-2-cores.json"), "{}", file.display());
        assert_eq!(read(&file).unwrap().rows, Results::load(run.path()).unwrap().rows);
        assert!(!fs::read_to_string(&file).unwrap().contains("somebody"), "paths are left out");
        let page = fs::read_to_string(page).unwrap();
        assert!(page.contains("AMD EPYC") && page.contains("Kafka"));
    }

    #[test]
    fn of_the_rates_of_one_row_only_the_highest_must_be_killed() {
        let with_highest = |marks: &str| {
            let mut fixture = Fixture::default();
            for (rate, marks) in [(1000.0, ""), (200_000.0, marks)] {
                fixture.add(&plain_row("everyday", "kafka", "tuned", rate), |row| {
                    row.run_id = format!("everyday.p10-t10-b1024-{rate}ps.kafka-n.tuned.r{}", row.repeat);
                    row.records_acked = (row.records_per_s * row.duration_s) as u64;
                    row.marks = marks.to_owned();
                });
            }
            publish(saved(&fixture).path(), tempfile::tempdir().unwrap().path())
        };
        assert!(with_highest("killed").is_ok());
        let refused = with_highest("").unwrap_err().to_string();
        assert!(refused.contains("everyday.p10-t10-b1024-open.kafka-n.tuned: no repeat"), "{refused}");
    }

    #[test]
    fn what_was_not_proved_or_hides_its_noise_is_refused() {
        let refused = |change: fn(&mut SummaryRow)| {
            let results = tempfile::tempdir().unwrap();
            publish(run(change).path(), results.path()).unwrap_err().to_string()
        };
        assert!(refused(|row| row.verified = false).contains("not proved"));
        assert!(refused(|row| row.marks.clear()).contains("after SIGKILL"));
        assert!(refused(|row| row.records_per_s *= 2.0).contains("do not fit"));
        let honest = run(|row| {
            if row.repeat == 3 && row.system == "kafka" {
                (row.error, row.marks) = ("records are missing".into(), "killed disproved".into());
            }
        });
        assert!(
            publish(honest.path(), tempfile::tempdir().unwrap().path()).is_ok(),
            "a loss is no reason to hide a run"
        );
        assert!(refused(|row| row.steal_pct = Some(9.0)).contains("disturbed"));
    }

    #[test]
    fn crashes_are_published_with_their_control_and_not_without() {
        let crash = |event, lost| SurvivalRow {
            records_acked: 100,
            lost,
            ..SurvivalRow::blank("kafka", Deployment::Networked, Setting::Durable, Crash { event, after_s: 3.0 })
        };
        let (run, results) = (run(|_| {}), tempfile::tempdir().unwrap());
        let with = |crashes: &[SurvivalRow]| {
            crate::results::csv::rewrite(&run.path().join(survival::FILE), crashes).unwrap();
            publish(run.path(), results.path())
        };
        let crashes = [crash(Event::PowerCut, 0), crash(Event::LyingDisk, 100)];
        assert!(with(&crashes[..1]).unwrap_err().to_string().contains("no disk that lied"));
        let [file, page] = with(&crashes).unwrap();
        assert_eq!(read(&file).unwrap().survival, crashes);
        assert!(fs::read_to_string(page).unwrap().contains("lost at worst in a power cut"));
    }
}
