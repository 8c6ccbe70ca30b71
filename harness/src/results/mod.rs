//! Loads a results directory and groups its rows into measurements.
//!
//! ```text
//! SummaryRow ─┬─ valid ───▶ RowGroup: same case, system and variant; one row per round
//!             └─ failed ──▶ listed in the report, but excluded from charts and ratios
//! ```
//!
//! If a row violated its guarantees, its other rounds are excluded too.

pub mod case;
pub mod csv;
pub mod events;
#[cfg(test)]
pub mod fixture;
pub mod flags;
mod hardware;
mod kind;
pub mod labels;
pub mod measure;
pub mod parameters;
pub mod stats;
pub mod survival;
pub mod units;
pub mod verdict;
pub mod zones;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use walrus_drivers::{Ceiling, Client, Deployment};

use self::csv::{HostRow, LatencyRow, MicroRow, NodeRow, SummaryRow, ThroughputRow, Twin};
use self::events::{EventRow, Happened};
use self::measure::Measure;
use self::stats::Spread;
use self::survival::SurvivalRow;
use crate::results::case::Case;

/// Name of the file with machine, versions and settings.
pub const ENV_FILE: &str = "env.json";
/// The first words of the warning in that file that other programs used the CPU before the run.
pub const BUSY_WARNING: &str = "the machine is busy";

/// An error while reading results or generating a report.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    /// There is no `summary.csv`.
    #[error("{0}: no summary.csv; pass the directory of a run, such as results/latest")]
    NotResults(PathBuf),
    /// A CSV file cannot be read.
    #[error(transparent)]
    Csv(#[from] csv::CsvError),
    /// `env.json` is not JSON.
    #[error("{path}: {source}")]
    Json { path: PathBuf, source: serde_json::Error },
    /// A file cannot be read or written.
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: std::io::Error },
    /// A chart cannot be drawn.
    #[error("failed to draw {chart}: {cause}")]
    Draw {
        /// File name of the chart, without its extension.
        chart: String,
        /// The error from the drawing library.
        cause: String,
    },
}

impl ReportError {
    /// Returns a function that adds `path` to an I/O error.
    pub fn io(path: &Path) -> impl FnOnce(std::io::Error) -> Self + '_ {
        move |source| Self::Io { path: path.to_owned(), source }
    }
}

/// The contents of `results/<run>/`.
#[derive(Debug, Clone, Default)]
pub struct Results {
    /// The directory that the results were loaded from.
    pub dir: PathBuf,
    /// All rows in file order, including failed ones.
    pub rows: Vec<SummaryRow>,
    /// The results of the crash tests.
    pub survival: Vec<SurvivalRow>,
    /// Progress of each run, by run id.
    pub throughput: HashMap<String, Vec<ThroughputRow>>,
    /// Percentiles of each run, by run id.
    pub latency: HashMap<String, Vec<LatencyRow>>,
    /// The counters of the nodes' own disks and links, by run id.
    pub nodes: HashMap<String, Vec<NodeRow>>,
    /// What each machine of `--hosts` has used, by run id.
    pub hosts: HashMap<String, Vec<HostRow>>,
    /// What happened in the runs with events, by run id.
    pub events: HashMap<String, Vec<EventRow>>,
    pub micro: Vec<MicroRow>,
    /// `env.json`, or `null` if there is none.
    pub env: serde_json::Value,
}

impl Results {
    /// Reads the CSV files and `env.json` of a run.
    pub fn load(dir: &Path) -> Result<Self, ReportError> {
        if !has_rows(dir) {
            return Err(ReportError::NotResults(dir.to_owned()));
        }
        Ok(Self {
            dir: dir.to_owned(),
            rows: csv::read_summary(dir)?,
            survival: csv::read(&dir.join(survival::FILE))?,
            throughput: by_run(&dir.join(csv::THROUGHPUT_FILE), |row: &ThroughputRow| &row.run_id)?,
            latency: by_run(&dir.join(csv::LATENCY_FILE), |row: &LatencyRow| &row.run_id)?,
            nodes: by_run(&dir.join(csv::NODES_FILE), |row: &NodeRow| &row.run_id)?,
            hosts: by_run(&dir.join(csv::HOSTS_FILE), |row: &HostRow| &row.run_id)?,
            events: by_run(&dir.join(csv::EVENTS_FILE), |row: &EventRow| &row.run_id)?,
            micro: csv::read(&dir.join(csv::MICRO_FILE))?,
            env: read_env(&dir.join(ENV_FILE))?,
        })
    }

    /// Returns the rows that have an error or were not verified, unless they have found a memory limit too small.
    pub fn failed(&self) -> impl Iterator<Item = &SummaryRow> {
        self.rows.iter().filter(|row| !row.is_valid() && !row.is_out_of_memory())
    }

    /// Returns true if the brokers ran on other machines than the harness.
    pub fn is_on_hosts(&self) -> bool {
        self.env["hosts"].is_array()
    }

    /// Returns the seconds into a run at which something first happened.
    pub fn time_of(&self, row: &SummaryRow, what: Happened) -> Option<f64> {
        Some(self.events.get(&row.run_id)?.iter().find(|event| event.what == what)?.t_ms as f64 / 1e3)
    }

    /// Returns the records and the bytes per second between the samples that are nearest to the ends of `seconds`.
    pub fn rates_between(&self, row: &SummaryRow, seconds: RangeInclusive<f64>) -> Option<(f64, f64)> {
        let samples = self.throughput.get(&row.run_id)?;
        let nearest = |at_s: &f64| samples.iter().min_by_key(|sample| sample.t_ms.abs_diff((at_s * 1e3) as u64));
        let first = nearest(seconds.start())?;
        let last = nearest(seconds.end()).filter(|last| last.t_ms > first.t_ms)?;

        let per_s =
            |before: u64, after: u64| after.saturating_sub(before) as f64 * 1e3 / (last.t_ms - first.t_ms) as f64;
        Some((per_s(first.records_acked, last.records_acked), per_s(first.bytes_acked, last.bytes_acked)))
    }

    /// Groups the valid rows into measurements, in order of first appearance.
    pub fn groups(&self) -> Vec<RowGroup<'_>> {
        let disproved: HashSet<RowKey> =
            self.rows.iter().filter(|row| row.is_disproved()).map(|row| RowKey::of(row).at_any_rate()).collect();
        let counts = |row: &&SummaryRow| row.is_valid() && !disproved.contains(&RowKey::of(row).at_any_rate());

        let mut order: Vec<RowKey> = Vec::new();
        let mut tries: HashMap<RowKey, BTreeMap<(u32, u32), &SummaryRow>> = HashMap::new();
        for row in self.rows.iter().filter(counts) {
            let key = RowKey::of(row);
            if !tries.contains_key(&key) {
                order.push(key.clone());
            }
            // If a round was run again, only its last attempt counts. Ceilings run several times per round, and all
            // of those runs count.
            let tries = tries.entry(key).or_default();
            let place = if row.ceiling.is_some() { tries.len() as u32 } else { 0 };
            tries.insert((row.round, place), row);
        }
        order
            .into_iter()
            .filter_map(|key| {
                let rounds = tries.remove(&key)?;
                Some(RowGroup { key, rows: rounds.into_values().collect() })
            })
            .collect()
    }
}

fn by_run<T: DeserializeOwned>(path: &Path, run_id: fn(&T) -> &String) -> Result<HashMap<String, Vec<T>>, ReportError> {
    let mut runs: HashMap<String, Vec<T>> = HashMap::new();
    for row in csv::read(path)? {
        runs.entry(run_id(&row).clone()).or_default().push(row);
    }
    Ok(runs)
}

/// Returns true if `dir` contains any results.
pub(crate) fn has_rows(dir: &Path) -> bool {
    [csv::SUMMARY_FILE, survival::FILE].iter().any(|file| dir.join(file).exists())
}

/// Points the `latest` symlink next to `out` at `out`.
pub(crate) fn point_latest_at(out: &Path) {
    // The run being resumed may be `latest` itself.
    let Ok(out) = out.canonicalize() else { return };
    let Some(parent) = out.parent() else { return };
    let Some(name) = out.file_name() else { return };
    let link = parent.join("latest");
    if link.is_symlink() {
        let _ = std::fs::remove_file(&link);
    }
    // The link is only a convenience, so ignore a name clash or a file system without symlinks.
    let _ = std::os::unix::fs::symlink(name, &link);
}

/// Reads `env.json`. Returns `null` if the file does not exist.
pub(crate) fn read_env(path: &Path) -> Result<serde_json::Value, ReportError> {
    if !path.exists() {
        return Ok(serde_json::Value::Null);
    }
    let text = std::fs::read_to_string(path).map_err(ReportError::io(path))?;
    serde_json::from_str(&text).map_err(|source| ReportError::Json { path: path.to_owned(), source })
}

/// The columns that must match for two rows to be rounds of one measurement.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct RowKey {
    pub workload: String,
    pub system: String,
    /// Keywords joined by `-`.
    pub variant: String,
    pub deployment: Deployment,
    pub client: Client,
    pub ceiling: Option<Ceiling>,
    pub twin: Option<Twin>,
    pub case: Case,
}

impl RowKey {
    pub fn of(row: &SummaryRow) -> Self {
        Self {
            workload: row.workload.clone(),
            system: row.system.clone(),
            variant: row.variant.clone(),
            deployment: row.deployment,
            client: row.client,
            ceiling: row.ceiling,
            twin: row.twin,
            case: row.case.on_any_machine(),
        }
    }

    /// Returns what rows must have in common to appear in one chart. The number of nodes is left out unless the
    /// workload varies it, because two external clusters of different sizes can run the same case.
    #[must_use]
    pub fn case_key(&self) -> Self {
        let nodes = if self.case.varied().any(|key| key == "nodes") { self.case.nodes } else { 0 };
        Self { workload: self.workload.clone(), case: Case { nodes, ..self.case.clone() }, ..Self::default() }
    }

    /// Removes the rate. A violation at one rate excludes the row at all rates, because only one of them is killed.
    fn at_any_rate(mut self) -> Self {
        self.case.rate_per_s = None;
        self
    }

    /// Returns true if the variant contains this keyword.
    pub fn has(&self, word: &str) -> bool {
        self.variant.split('-').any(|w| w == word)
    }
}

/// The rounds of one measurement, ordered by round.
#[derive(Debug, Clone)]
pub struct RowGroup<'a> {
    pub key: RowKey,
    /// Never empty.
    pub rows: Vec<&'a SummaryRow>,
}

impl<'a> RowGroup<'a> {
    /// Returns `(round, value)` for each row that has the value.
    pub fn rounds(&self, value: impl Fn(&SummaryRow) -> Option<f64>) -> Vec<(u32, f64)> {
        self.rows.iter().filter_map(|row| Some((row.round, value(row)?))).collect()
    }

    /// Returns true if more than half of the rounds have a property.
    pub fn mostly(&self, has: impl Fn(&SummaryRow) -> bool) -> bool {
        2 * self.rows.iter().filter(|row| has(row)).count() > self.rows.len()
    }

    /// Returns the spread of a value over the rounds.
    pub fn spread(&self, value: impl Fn(&SummaryRow) -> Option<f64>) -> Option<Spread> {
        let values: Vec<f64> = self.rows.iter().filter_map(|row| value(row)).collect();
        Spread::of(&values)
    }

    /// Returns the round whose `measure` is closest to the median.
    pub fn typical(&self, measure: Measure) -> &'a SummaryRow {
        let value = |row: &SummaryRow| measure.of(row).unwrap_or(f64::NAN);
        let median = self.spread(|row| Some(value(row))).map_or(0.0, |s| s.median);
        let distance = |row: &SummaryRow| (value(row) - median).abs();
        self.rows
            .iter()
            .copied()
            .min_by(|a, b| distance(a).total_cmp(&distance(b)))
            .expect("a measurement has at least one row")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::fixture::plain_row;

    #[test]
    fn the_typical_failover_repeat_has_the_median_pause() {
        let of_gap = |ms| SummaryRow { gap_ms: Some(ms), ..plain_row("failover", "kafka", "tuned", 9_998.0) };
        let rows = [9_000.0, 1_000.0, 2_000.0].map(of_gap);
        let group = RowGroup { key: RowKey::of(&rows[0]), rows: rows.iter().collect() };
        assert_eq!(group.typical(Measure::GapMs).gap_ms, Some(2_000.0));
    }

    #[test]
    fn rows_are_one_measurement_if_their_parameters_match_whatever_their_run_ids_say() {
        let row = plain_row("codecs", "kafka", "tuned", 1.0);
        let renamed = SummaryRow { run_id: "codecs.zstd-cold".into(), ..row.clone() };
        assert_eq!(RowKey::of(&row), RowKey::of(&renamed));

        let lingering = SummaryRow { case: Case { linger_ms: Some(7), ..row.case.clone() }, ..row.clone() };
        assert_ne!(RowKey::of(&row), RowKey::of(&lingering));
    }
}
