//! The rows of the CSV files. The columns are a stable interface: charts, reports and comparisons are generated from
//! these files alone.
//!
//! ```text
//! results/<run>/summary.csv      one row per run             SummaryRow
//!              throughput.csv    one row per 500 ms          ThroughputRow (failover: 100 ms)
//!              latency.csv       one row per percentile      LatencyRow
//!              survival.csv      one row per crash           SurvivalRow (survival.rs)
//!              env.json          the machine and versions    provenance.rs
//! ```
//!
//! Rows are fsynced as they are written, so an interrupted run keeps its measurements.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use walrus_drivers::{Deployment, Durability};

/// An error while reading or writing a CSV file.
#[derive(Debug, thiserror::Error)]
pub enum CsvError {
    /// The file could not be opened, or a row could not be written.
    #[error("{path}: {source}")]
    Csv {
        path: PathBuf,
        /// The cause, with line and field if known.
        source: csv::Error,
    },
}

/// How records are offered to the system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LoadMode {
    /// The next record is sent as soon as the window allows.
    Closed,
    /// Records are sent on a fixed schedule, regardless of how the system responds.
    Open,
    /// Previously written records are read back.
    Read,
    /// Records are sent on a fixed schedule while consumers follow the end of the log.
    Tail,
}

/// A row of `summary.csv`: one run of one row of the plan. Metrics that do not apply are empty.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SummaryRow {
    /// Unique within the results directory. Joins this file with the throughput and latency files.
    pub run_id: String,
    /// Name of the workload (`writes-burst`, `latency` …).
    pub workload: String,
    /// Name of the system (`walrus`, `kafka` …; `raw` and `null` are the ceilings).
    pub system: String,
    /// Keywords joined by `-`, such as `put-tuned` or `batch-vanilla`.
    pub variant: String,
    pub deployment: Deployment,
    /// The durability that an acknowledgement guarantees.
    #[serde(rename = "tier")]
    pub durability: Durability,
    /// Number of concurrent producers.
    pub producers: u32,
    pub topics: u32,
    /// Mean record size in bytes.
    pub record_bytes_mean: f64,
    /// Limit on unacknowledged data per producer: `1` for one record, or a size such as `4MiB`.
    pub in_flight: String,
    /// Number of the repeat, from 1.
    pub repeat: u32,
    /// Measured seconds: first send (or end of the ramp) to last ack.
    pub duration_s: f64,
    /// Acknowledged records (read workloads: records read).
    pub records_acked: u64,
    /// `records_acked / duration_s`.
    pub records_per_s: f64,
    /// Acknowledged payload in MB (10^6 bytes) per second.
    pub payload_mb_per_s: f64,
    /// Median latency in µs, from the send (in an open loop, the scheduled send) to the acknowledgement, or
    /// with the load mode `tail` to the consumer.
    pub p50_us: Option<f64>,
    /// 99th percentile.
    pub p99_us: Option<f64>,
    /// 99.9th percentile.
    pub p999_us: Option<f64>,
    /// CPU seconds of the worker (client; for embedded systems client and system) per 10^6 records.
    pub cpu_s_per_million_client: Option<f64>,
    /// CPU seconds of the server process per 10^6 records; empty for embedded systems.
    pub cpu_s_per_million_server: Option<f64>,
    /// Bytes written to the file system per payload byte.
    pub disk_bytes_per_payload_byte: Option<f64>,
    /// Peak resident memory in MB of the process that holds the data.
    pub peak_rss_mb: Option<f64>,
    /// Throughput as a percentage of the matching ceiling's median in the same block.
    pub ceiling_pct: Option<f64>,
    /// Whether every acknowledged record was read back unaltered and in order.
    pub verified: bool,
    /// Why the row failed; empty if it did not.
    pub error: String,
    /// How records were offered.
    pub load_mode: LoadMode,
    /// Offered records per second over all producers (open loop only).
    pub offered_per_s: Option<f64>,
    /// 99.99th percentile.
    pub p9999_us: Option<f64>,
    /// Records per second in the best 500 ms interval.
    pub peak_records_per_s: Option<f64>,
    pub nodes: u32,
    /// Replication factor.
    pub replicas: u32,
    /// Seconds at full load before the measured part.
    pub warmup_s: f64,
    /// Acknowledged payload bytes.
    pub payload_bytes_total: u64,
    /// Flushes that the device completed during the run.
    pub device_flushes: Option<u64>,
    /// Time stolen by the hypervisor, percent of all CPU time.
    pub steal_pct: Option<f64>,
    /// Records that the system stored more than once.
    pub duplicates: u64,
    /// Space-separated flags such as `killed` or `gap_ms=1200`, listed in `docs/reference/benchmark-flags.md`.
    #[serde(rename = "marks")]
    pub flags: String,
}

impl SummaryRow {
    /// Returns true if the row has no error and was verified. The ceilings store nothing readable and need no
    /// verification.
    pub fn is_valid(&self) -> bool {
        self.error.is_empty() && (self.verified || self.is_ceiling())
    }

    /// Returns true if the system violated its guarantees. That is a final result, so the run is not retried.
    pub fn is_disproved(&self) -> bool {
        self.has_flag("disproved")
    }

    /// Returns the run id without the repeat number and with `open` in place of the rate. A violation in one of the
    /// runs that share this name excludes all of them.
    pub fn row_name(&self) -> String {
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|digit| digit.is_ascii_digit());
        let is_repeat = |part: &str| part.strip_prefix('r').or_else(|| part.strip_prefix("try")).is_some_and(is_number);
        let without_rate = |part: &str| {
            let words =
                part.split('-').map(|word| if word.strip_suffix("ps").is_some_and(is_number) { "open" } else { word });
            words.collect::<Vec<_>>().join("-")
        };
        self.run_id.split('.').filter(|part| !is_repeat(part)).map(without_rate).collect::<Vec<_>>().join(".")
    }

    /// Returns true for the ceilings, `raw` and `null`.
    pub fn is_ceiling(&self) -> bool {
        matches!(self.system.as_str(), "raw" | "null")
    }

    /// Returns the average number of cores that the server used during the load.
    pub fn server_cores(&self) -> Option<f64> {
        Some(self.cpu_s_per_million_server? * self.records_per_s / 1e6)
    }

    /// Appends a flag.
    pub fn add_flag(&mut self, flag: &str) {
        if !self.flags.is_empty() {
            self.flags.push(' ');
        }
        self.flags.push_str(flag);
    }

    /// Returns the numeric value of a flag such as `gap_ms=1200`.
    pub fn flag_value(&self, word: &str) -> Option<f64> {
        self.flags.split(' ').find_map(|flag| flag.strip_prefix(word)?.strip_prefix('=')?.parse().ok())
    }

    /// Returns true if the row has this flag, with or without a value.
    pub fn has_flag(&self, word: &str) -> bool {
        self.flags.split(' ').any(|flag| flag.split('=').next() == Some(word))
    }
}

/// A row of `throughput.csv`: cumulative totals at `t_ms`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThroughputRow {
    pub run_id: String,
    /// Milliseconds since the first send.
    pub t_ms: u64,
    /// Records acknowledged since the start.
    pub records_acked: u64,
    /// Payload bytes acknowledged since the start.
    pub bytes_acked: u64,
    /// Dirty page-cache bytes of the machine at this moment.
    pub dirty_bytes: u64,
}

/// One row of `latency.csv`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LatencyRow {
    pub run_id: String,
    /// Offered records per second over all producers; empty in a closed loop.
    pub offered_per_s: Option<f64>,
    /// Achieved rate.
    pub achieved_per_s: f64,
    /// 0 to 100.
    pub percentile: f64,
    /// Latency at that percentile in µs.
    pub latency_us: f64,
}

/// Name of the file with one row per run.
pub const SUMMARY_FILE: &str = "summary.csv";
/// Name of the file with one row per 500 ms.
pub const THROUGHPUT_FILE: &str = "throughput.csv";
/// Name of the file with one row per percentile.
pub const LATENCY_FILE: &str = "latency.csv";

/// Appends rows to `path`, with a header if the file is new, and fsyncs it.
pub fn append<T: Serialize>(path: &Path, rows: &[T]) -> Result<(), CsvError> {
    let wrap = |source: csv::Error| CsvError::Csv { path: path.to_owned(), source };
    let file = OpenOptions::new().create(true).append(true).open(path).map_err(|e| wrap(e.into()))?;
    let is_new = file.metadata().map_err(|e| wrap(e.into()))?.len() == 0;
    let mut writer = csv::WriterBuilder::new().has_headers(is_new).from_writer(file);
    for row in rows {
        writer.serialize(row).map_err(wrap)?;
    }
    let file = writer.into_inner().map_err(|e| wrap(e.into_error().into()))?;
    file.sync_data().map_err(|e| wrap(e.into()))
}

/// Atomically replaces the file's contents with `rows`.
pub fn rewrite<T: Serialize>(path: &Path, rows: &[T]) -> Result<(), CsvError> {
    let temporary = path.with_extension("csv.new");
    let _ = std::fs::remove_file(&temporary);
    append(&temporary, rows)?;
    std::fs::rename(&temporary, path).map_err(|e| CsvError::Csv { path: path.to_owned(), source: e.into() })
}

/// Rewrites the file with only the rows that `keep` accepts.
pub fn retain<T: Serialize + DeserializeOwned>(path: &Path, keep: impl Fn(&T) -> bool) -> Result<(), CsvError> {
    let mut rows: Vec<T> = read(path)?;
    rows.retain(keep);
    rewrite(path, &rows)
}

/// Reads all rows. A missing file has none.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>, CsvError> {
    if !path.exists() {
        return Ok(Vec::new());
    }
    let wrap = |source: csv::Error| CsvError::Csv { path: path.to_owned(), source };
    let mut reader = csv::Reader::from_path(path).map_err(wrap)?;
    reader.deserialize().map(|row| row.map_err(wrap)).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const COLUMNS: &str = "run_id,workload,system,variant,deployment,tier,producers,topics,record_bytes_mean,in_flight,repeat,duration_s,records_acked,records_per_s,payload_mb_per_s,p50_us,p99_us,p999_us,cpu_s_per_million_client,cpu_s_per_million_server,disk_bytes_per_payload_byte,peak_rss_mb,ceiling_pct,verified,error,load_mode,offered_per_s,p9999_us,peak_records_per_s,nodes,replicas,warmup_s,payload_bytes_total,device_flushes,steal_pct,duplicates,marks";

    fn row() -> SummaryRow {
        SummaryRow {
            run_id: "a-1".into(),
            workload: "writes".into(),
            system: "walrus".into(),
            variant: "put-tuned".into(),
            deployment: Deployment::Networked,
            durability: Durability::PageCache,
            producers: 10,
            topics: 10,
            record_bytes_mean: 762.0,
            in_flight: "4MiB".into(),
            repeat: 1,
            duration_s: 2.0,
            records_acked: 2_000_000,
            records_per_s: 1e6,
            payload_mb_per_s: 762.0,
            p50_us: Some(1.0),
            p99_us: None,
            p999_us: None,
            cpu_s_per_million_client: None,
            cpu_s_per_million_server: None,
            disk_bytes_per_payload_byte: None,
            peak_rss_mb: None,
            ceiling_pct: None,
            verified: true,
            error: "a \"quoted\", text".into(),
            load_mode: LoadMode::Closed,
            offered_per_s: None,
            p9999_us: None,
            peak_records_per_s: None,
            nodes: 1,
            replicas: 1,
            warmup_s: 0.0,
            payload_bytes_total: 1,
            device_flushes: Some(3),
            steal_pct: Some(0.1),
            duplicates: 0,
            flags: "killed rerun=1".into(),
        }
    }

    #[test]
    fn summary_has_the_published_columns_and_survives_a_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(SUMMARY_FILE);
        append(&path, &[row()]).unwrap();
        append(&path, &[row()]).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text.lines().next(), Some(COLUMNS));
        assert_eq!(read::<SummaryRow>(&path).unwrap(), vec![row(), row()]);
    }

    #[test]
    fn flags_match_with_or_without_a_value() {
        assert!(row().has_flag("killed"));
        assert!(row().has_flag("rerun"));
        assert!(!row().has_flag("client-bound"));
    }
}
