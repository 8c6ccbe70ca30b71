//! Loads a results directory and groups its rows into measurements.
//!
//! ```text
//! SummaryRow ─┬─ valid ───▶ RowGroup: same case, system and variant; one row per repeat
//!             └─ failed ──▶ listed in the report, but excluded from charts and ratios
//! ```
//!
//! If a row violated its guarantees, its other repeats are excluded too.

pub mod csv;
#[cfg(test)]
pub mod fixture;
pub mod labels;
pub mod measure;
pub mod stats;
pub mod survival;
pub mod units;
pub mod verdict;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};

use walrus_drivers::{Codec, Deployment, Durability};

use self::csv::{LatencyRow, LoadMode, SummaryRow, ThroughputRow};
use self::measure::Measure;
use self::stats::Spread;
use self::survival::SurvivalRow;

/// Name of the file with machine, versions and settings.
pub const ENV_FILE: &str = "env.json";
/// The word in the run id of a case whose producers alternate between transactional ids.
pub const ALTERNATING: &str = "alternating";
/// The word in the run id of a case that compacts compressed records.
pub const ZSTD: &str = Codec::Zstd.name();
/// The word in the variant of a row that repeats another row unchanged, to compare a system with itself.
pub const CONTROL: &str = "control";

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
#[derive(Debug, Clone)]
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
    /// `env.json`, or `null` if there is none.
    pub env: serde_json::Value,
}

impl Results {
    /// Reads the CSV files and `env.json` of a run.
    pub fn load(dir: &Path) -> Result<Self, ReportError> {
        if !has_rows(dir) {
            return Err(ReportError::NotResults(dir.to_owned()));
        }
        let mut throughput: HashMap<String, Vec<ThroughputRow>> = HashMap::new();
        for row in csv::read::<ThroughputRow>(&dir.join(csv::THROUGHPUT_FILE))? {
            throughput.entry(row.run_id.clone()).or_default().push(row);
        }
        let mut latency: HashMap<String, Vec<LatencyRow>> = HashMap::new();
        for row in csv::read::<LatencyRow>(&dir.join(csv::LATENCY_FILE))? {
            latency.entry(row.run_id.clone()).or_default().push(row);
        }
        Ok(Self {
            dir: dir.to_owned(),
            rows: csv::read(&dir.join(csv::SUMMARY_FILE))?,
            survival: csv::read(&dir.join(survival::FILE))?,
            throughput,
            latency,
            env: read_env(&dir.join(ENV_FILE))?,
        })
    }

    /// Returns the rows that have an error or were not verified.
    pub fn failed(&self) -> impl Iterator<Item = &SummaryRow> {
        self.rows.iter().filter(|row| !row.is_valid())
    }

    /// Groups the valid rows into measurements, in order of first appearance.
    pub fn groups(&self) -> Vec<RowGroup<'_>> {
        let disproved: HashSet<String> =
            self.rows.iter().filter(|row| row.is_disproved()).map(SummaryRow::row_name).collect();
        let counts =
            |row: &&SummaryRow| row.is_valid() && (disproved.is_empty() || !disproved.contains(&row.row_name()));
        let mut order: Vec<RowKey> = Vec::new();
        let mut tries: HashMap<RowKey, BTreeMap<(u32, u32), &SummaryRow>> = HashMap::new();
        for row in self.rows.iter().filter(counts) {
            let key = RowKey::of(row);
            if !tries.contains_key(&key) {
                order.push(key.clone());
            }
            // If a repeat was run again, only its last attempt counts. Ceilings run several times per repeat, and all
            // of those runs count.
            let tries = tries.entry(key).or_default();
            let place = if row.is_ceiling() { tries.len() as u32 } else { 0 };
            tries.insert((row.repeat, place), row);
        }
        order
            .into_iter()
            .filter_map(|key| {
                let repeats = tries.remove(&key)?;
                Some(RowGroup { key, rows: repeats.into_values().collect() })
            })
            .collect()
    }
}

/// Returns true if `dir` contains any results.
pub(crate) fn has_rows(dir: &Path) -> bool {
    [csv::SUMMARY_FILE, survival::FILE].iter().any(|file| dir.join(file).exists())
}

/// Points the `latest` symlink next to `out` at `out`.
pub(crate) fn point_latest_at(out: &Path) {
    // The run being resumed may be `latest` itself.
    let Ok(out) = out.canonicalize() else { return };
    let (Some(parent), Some(name)) = (out.parent(), out.file_name()) else { return };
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

/// The columns that must match for two rows to be repeats of one measurement.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RowKey {
    pub workload: String,
    pub system: String,
    /// Keywords joined by `-`.
    pub variant: String,
    /// `warm`, `cold` or `tail` for reads, [`ALTERNATING`] for such transactions, the codec for `codecs` and for
    /// a compaction with one, otherwise empty.
    pub phase: &'static str,
    /// The workers of a share group, and the records in each of their polls.
    pub queue: Option<(u64, u64)>,
    /// The size limit of a batch, if the case sets one.
    pub batch_bytes: Option<u64>,
    pub deployment: Deployment,
    pub durability: Durability,
    pub producers: u32,
    pub topics: u32,
    /// Mean record size in bytes, rounded to two digits because it varies with the random sizes.
    pub record_bytes: u64,
    /// Limit on unacknowledged data per producer.
    pub in_flight: String,
    pub load_mode: LoadMode,
    /// Offered records per second, or 0 in a closed loop.
    pub offered_per_s: u64,
    pub nodes: u32,
    pub replicas: u32,
}

impl RowKey {
    pub fn of(row: &SummaryRow) -> Self {
        Self {
            workload: row.workload.clone(),
            system: row.system.clone(),
            variant: row.variant.clone(),
            phase: phase(row),
            queue: row.flag_value("workers").map(whole).zip(row.flag_value("poll_records").map(whole)),
            batch_bytes: row.flag_value("batch_bytes").map(whole),
            deployment: row.deployment,
            durability: row.durability,
            producers: row.producers,
            topics: row.topics,
            record_bytes: two_digits(row.record_bytes_mean),
            in_flight: row.in_flight.clone(),
            load_mode: row.load_mode,
            offered_per_s: whole(row.offered_per_s.unwrap_or(0.0)),
            nodes: row.nodes,
            replicas: row.replicas,
        }
    }

    /// Returns the key of the case: what rows must have in common to appear in one chart. The number of nodes is left
    /// out, because two external clusters of different sizes can run the same case.
    #[must_use]
    pub fn case(&self) -> Self {
        Self {
            system: String::new(),
            variant: String::new(),
            deployment: Deployment::Networked,
            in_flight: if self.is_one_in_flight() { self.in_flight.clone() } else { String::new() },
            nodes: 0,
            ..self.clone()
        }
    }

    /// Returns true if the variant contains this keyword.
    pub fn has(&self, word: &str) -> bool {
        self.variant.split('-').any(|w| w == word)
    }

    /// Returns true if the producers write in transactions.
    pub fn is_transactional(&self) -> bool {
        self.workload.starts_with("transactions")
    }

    /// Returns true if each producer has only one record in flight.
    pub fn is_one_in_flight(&self) -> bool {
        self.in_flight == "1"
    }
}

/// Returns the phase of a read workload. No column holds it, so it is derived from a flag, the workload, the variant,
/// or the case in the run id (`read.p10-t10-b1024-cold.kafka…`).
fn phase(row: &SummaryRow) -> &'static str {
    let case = row.run_id.split('.').nth(1).unwrap_or("");
    let has = |text: &str, word: &str| text.split('-').any(|w| w == word);
    if !matches!(row.load_mode, LoadMode::Read | LoadMode::Tail) {
        return [ALTERNATING].into_iter().chain(Codec::ALL.map(Codec::name)).find(|word| has(case, word)).unwrap_or("");
    }
    ["warm", "cold", "tail"]
        .into_iter()
        .find(|word| row.has_flag(word) || [case, &row.workload, &row.variant].iter().any(|t| has(t, word)))
        .unwrap_or(if row.load_mode == LoadMode::Tail { "tail" } else { "" })
}

/// Rounds a non-negative rate or size. NaN becomes 0.
fn whole(value: f64) -> u64 {
    value.round() as u64
}

/// Rounds to two significant digits, but keeps small numbers and powers of two exact.
fn two_digits(value: f64) -> u64 {
    let whole = whole(value);
    if whole < 100 || whole.is_power_of_two() {
        return whole;
    }
    let unit = 10u64.pow(whole.ilog10() - 1);
    (whole + unit / 2) / unit * unit
}

/// The repeats of one measurement, ordered by repeat.
#[derive(Debug, Clone)]
pub struct RowGroup<'a> {
    pub key: RowKey,
    /// Never empty.
    pub rows: Vec<&'a SummaryRow>,
}

impl<'a> RowGroup<'a> {
    /// Returns `(repeat, value)` for each row that has the value.
    pub fn repeats(&self, value: impl Fn(&SummaryRow) -> Option<f64>) -> Vec<(u32, f64)> {
        self.rows.iter().filter_map(|row| Some((row.repeat, value(row)?))).collect()
    }

    /// Returns true if more than half of the repeats have a property.
    pub fn mostly(&self, has: impl Fn(&SummaryRow) -> bool) -> bool {
        2 * self.rows.iter().filter(|row| has(row)).count() > self.rows.len()
    }

    /// Returns the spread of a value over the repeats.
    pub fn spread(&self, value: impl Fn(&SummaryRow) -> Option<f64>) -> Option<Spread> {
        let values: Vec<f64> = self.rows.iter().filter_map(|row| value(row)).collect();
        Spread::of(&values)
    }

    /// Returns the repeat whose `measure` is closest to the median.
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
        let of_gap = |gap_ms: u32| {
            let mut row = plain_row("failover", "kafka", "tuned", 9_998.0);
            row.add_flag(&format!("gap_ms={gap_ms}"));
            row
        };
        let rows = [9_000, 1_000, 2_000].map(of_gap);
        let group = RowGroup { key: RowKey::of(&rows[0]), rows: rows.iter().collect() };
        assert_eq!(group.typical(Measure::GapMs).flag_value("gap_ms"), Some(2_000.0));
    }

    #[test]
    fn nearly_equal_sizes_are_one_measurement_and_powers_of_two_stay_apart() {
        assert_eq!(two_digits(762.4), two_digits(758.0));
        assert_eq!(two_digits(1024.0), 1024);
        assert_eq!(two_digits(1_048_576.0), 1_048_576);
        assert_eq!(two_digits(16.0), 16);
    }
}
