//! The rows of the CSV files. The columns are a stable interface: charts, reports and comparisons are generated from
//! these files alone.
//!
//! ```text
//! results/<run>/summary.csv      one row per run             SummaryRow
//!              throughput.csv    one row per 500 ms          ThroughputRow (at a fixed rate with events: 100 ms)
//!              latency.csv       one row per percentile      LatencyRow
//!              nodes.csv         one row per node and second NodeRow
//!              hosts.csv         one row per run and host    HostRow
//!              events.csv        one row per event           EventRow (events.rs)
//!              survival.csv      one row per crash           SurvivalRow (survival.rs)
//!              env.json          the machine and versions    provenance.rs
//! ```
//!
//! `docs/benchmark-reference.md` lists the columns. Rows are fsynced as they are written, so an interrupted run keeps
//! its measurements.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use walrus_drivers::{Ceiling, Client, Deployment};

use super::flags::{Flag, Flags};
use crate::results::case::Case;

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

/// A second row that runs beside each row of a system, and takes the place of the competitor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Twin {
    /// Another build of the broker.
    Baseline,
    /// The same system once more, which shows how often chance gives a verdict.
    Control,
}

/// A row of `summary.csv`: one run of one row of the plan. Measurements that do not apply are empty.
///
/// The `csv` crate cannot flatten a struct, so [`SummaryRow::columns`] and [`read_summary`] add the case's columns.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SummaryRow {
    /// Unique within the results directory. Joins this file with the throughput and latency files, and means nothing.
    pub run_id: String,
    /// Name of the workload (`writes-burst`, `latency` …).
    pub workload: String,
    /// Name of the system (`walrus`, `kafka` …).
    pub system: String,
    /// Keywords joined by `-`, such as `put-tuned` or `batch-vanilla`.
    pub variant: String,
    pub deployment: Deployment,
    pub client: Client,
    pub ceiling: Option<Ceiling>,
    pub twin: Option<Twin>,
    /// Number of the round, from 1.
    pub round: u32,
    /// Whether reading the records back confirmed the producer's guarantees.
    pub verified: bool,
    /// Why the row failed; empty if it did not.
    pub error: String,
    pub flags: Flags,

    /// Measured seconds: first send (or end of the ramp) to last ack.
    pub duration_s: f64,
    /// Acknowledged records (read workloads: records read).
    pub records_acked: u64,
    /// Their payload bytes.
    pub payload_bytes_total: u64,
    /// `records_acked / duration_s`.
    pub records_per_s: f64,
    /// Acknowledged payload in MB (10^6 bytes) per second.
    pub payload_mb_per_s: f64,
    /// Records per second in the best 500 ms interval.
    pub peak_records_per_s: Option<f64>,
    /// Throughput as a percentage of the matching ceiling's median in the same round.
    pub ceiling_pct: Option<f64>,
    /// Committed transactions per second.
    pub commits_per_s: Option<f64>,
    /// Records per second at which the backlog was read.
    pub drain_per_s: Option<f64>,

    /// Median latency in µs, from the send (in an open loop, the scheduled send) to the acknowledgement, or to the
    /// consumer if the case is end to end.
    pub p50_us: Option<f64>,
    pub p99_us: Option<f64>,
    pub p999_us: Option<f64>,
    pub p9999_us: Option<f64>,
    /// Median latency to the acknowledgement, if the case is end to end.
    pub ack_p50_us: Option<f64>,
    /// 99th percentile on the quiet topic.
    pub quiet_p99_us: Option<f64>,
    /// 99th percentile of how late the load generator itself sent records.
    pub late_p99_us: Option<f64>,
    /// The longest time that a topic went without an acknowledgement.
    pub gap_ms: Option<f64>,

    /// CPU seconds of the worker (client; for embedded systems client and system) per 10^6 records.
    pub cpu_s_per_million_client: Option<f64>,
    /// CPU seconds of the server process per 10^6 records; empty for embedded systems.
    pub cpu_s_per_million_server: Option<f64>,
    /// Cores that the servers of an `idle` case used without clients.
    pub idle_cores: Option<f64>,
    /// Records that a share group accepted per CPU second of the broker.
    pub records_per_cpu_s: Option<f64>,
    /// MB that were compacted per CPU second of the broker.
    pub mb_per_cpu_s: Option<f64>,
    /// Peak resident memory in MB of the process that holds the data.
    pub peak_rss_mb: Option<f64>,
    /// How far compaction raised it.
    pub added_rss_mb: Option<f64>,

    /// Bytes written to the file system per payload byte.
    pub disk_bytes_per_payload_byte: Option<f64>,
    /// GB that the device would write in a day, with the file system's own writes.
    pub device_gb_per_day: Option<f64>,
    /// Peak size of the data directory under retention, or the peak use of all own disks together.
    pub peak_disk_mb: Option<f64>,
    /// Size of the topic before compaction.
    pub size_before_mb: Option<f64>,
    pub size_after_mb: Option<f64>,
    /// Flushes that the device completed during the run.
    pub device_flushes: Option<u64>,
    pub flushes_per_1000_records: Option<f64>,
    /// The broker's fsyncs that were delayed, and their mean delay.
    pub delayed_fsyncs: Option<u64>,
    pub fsync_delay_ms: Option<f64>,

    /// Whether the processes that hold the data had an `io_uring` open, and the operations that they submitted to it.
    pub io_uring: Option<bool>,
    pub io_uring_operations: Option<u64>,

    /// What the nodes' own disks wrote and their own links received in the measured time, by the kernel's counters.
    pub disks_mb_per_s: Option<f64>,
    pub links_mb_per_s: Option<f64>,
    /// The highest use of one such disk or link, as a percentage of its speed.
    pub busiest_device_pct: Option<f64>,
    /// The percentage of the machine's CPU time that was not idle.
    pub machine_cpu_pct: Option<f64>,
    /// Bytes that the nodes sent per payload byte of `read_back`.
    pub link_bytes_per_read_byte: Option<f64>,
    /// Bytes of IP packets between zones during the load, per payload byte before compression.
    pub zone_bytes_per_payload_byte: Option<f64>,
    /// The part of them that came from a client or went to one.
    pub zone_client_bytes_per_payload_byte: Option<f64>,
    /// Bytes that the clients sent to any zone, per payload byte. It shows what compression and framing leave of one.
    pub sent_bytes_per_payload_byte: Option<f64>,
    /// Bytes per second between zones without any client. Measured in the first round of a case without events or a question.
    pub zone_idle_bytes_per_s: Option<f64>,
    /// The longest round trip between two zones, measured before the load.
    pub measured_round_trip_ms: Option<f64>,
    /// Entries of the metadata's Raft log per 10^6 records, over the whole load.
    pub raft_entries_per_million: Option<f64>,

    /// Seconds for which a server was warmed up before this run.
    pub warmup_s: f64,
    /// Where the measured part starts in `throughput.csv`.
    pub ramp_s: Option<f64>,
    /// Seconds of flushing and compaction after the measured time.
    pub settle_s: f64,
    /// The JIT compiler's percentage of the broker's CPU time.
    pub jit_pct: Option<f64>,
    /// Time stolen by the hypervisor, percent of all CPU time.
    pub steal_pct: Option<f64>,
    /// Percentage of the files that stayed in the page cache before a cold read.
    pub cached_pct: Option<f64>,

    /// Records that were answered with an error.
    pub rejected_records: u64,
    /// Acknowledged records that verification did not find. Empty if it did not run.
    pub lost_records: Option<u64>,
    /// Records that the system stored more than once.
    pub duplicate_records: u64,
    /// Records that were stored after a later one of the same producer.
    pub reordered_records: u64,
    /// Records that were stored but never acknowledged.
    pub unacked_stored_records: u64,
    /// Records that live consumers received more than once.
    pub redelivered_records: u64,
    /// Records that retention deleted.
    pub expired_records: u64,

    #[serde(skip)]
    pub case: Case,
}

impl SummaryRow {
    /// Returns all columns of the row, for serializing.
    pub fn columns(&self) -> (&SummaryRow, &Case) {
        (self, &self.case)
    }

    /// Returns true if the row has no error and was verified. The ceilings store nothing readable and need no
    /// verification.
    pub fn is_valid(&self) -> bool {
        self.error.is_empty() && (self.verified || self.ceiling.is_some())
    }

    /// Returns true if the system violated its guarantees.
    pub fn is_disproved(&self) -> bool {
        self.flags.has(Flag::Disproved)
    }

    /// Returns true if a server did not survive its memory limit. The row has an error, but nothing has gone wrong.
    pub fn is_out_of_memory(&self) -> bool {
        self.flags.has(Flag::OutOfMemory)
    }

    /// Returns the average number of cores that the server used during the load.
    pub fn server_cores(&self) -> Option<f64> {
        Some(self.cpu_s_per_million_server? * self.records_per_s / 1e6)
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

/// A row of `nodes.csv`: the kernel's counters of a node's own disk and link, since they were created.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    pub run_id: String,
    /// Milliseconds since the first send.
    pub t_ms: u64,
    pub node: u32,
    pub disk_written_bytes: Option<u64>,
    /// The space in use at this moment.
    pub disk_used_bytes: Option<u64>,
    pub link_sent_bytes: Option<u64>,
    pub link_received_bytes: Option<u64>,
}

/// A row of `hosts.csv`: what one machine of `--hosts` has used in a run's measured time, by its kernel's counters. They
/// include other programs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct HostRow {
    pub run_id: String,
    /// `broker 1`, `client 1` and so on, in the order of the file.
    pub host: String,
    pub zone: Option<String>,
    /// The percentage of all cores' time that was not idle.
    pub cpu_pct: f64,
    /// The most memory that was not available, so without most of the page cache.
    pub peak_memory_mb: f64,
    /// These are empty if no block device holds the directory.
    pub disk_written_mb_per_s: Option<f64>,
    pub disk_read_mb_per_s: Option<f64>,
    /// The percentage of the time in which the device had a request in flight.
    pub disk_busy_pct: Option<f64>,
    /// Of the busiest network interface.
    pub sent_mb_per_s: f64,
    pub received_mb_per_s: f64,
}

/// A row of `micro.csv`, which `make bench-micro` writes: the time of one step, with its 95% interval.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct MicroRow {
    pub step: String,
    pub median_ns: f64,
    pub low_ns: f64,
    pub high_ns: f64,
}

/// Name of the file with one row per run.
pub const SUMMARY_FILE: &str = "summary.csv";
/// Name of the file with one row per 500 ms.
pub const THROUGHPUT_FILE: &str = "throughput.csv";
/// Name of the file with one row per percentile.
pub const LATENCY_FILE: &str = "latency.csv";
/// Names of the files that only some runs have.
pub const NODES_FILE: &str = "nodes.csv";
pub const HOSTS_FILE: &str = "hosts.csv";
pub const EVENTS_FILE: &str = "events.csv";
pub const MICRO_FILE: &str = "micro.csv";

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
    let count = rows.len();
    rows.retain(keep);
    if rows.len() == count { Ok(()) } else { rewrite(path, &rows) }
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

/// Reads `summary.csv` in `dir`.
pub fn read_summary(dir: &Path) -> Result<Vec<SummaryRow>, CsvError> {
    let path = dir.join(SUMMARY_FILE);
    let rows: Vec<SummaryRow> = read(&path)?;
    let cases: Vec<Case> = read(&path)?;
    Ok(rows.into_iter().zip(cases).map(|(row, case)| SummaryRow { case, ..row }).collect())
}

/// Atomically replaces `summary.csv` in `dir`.
pub fn write_summary(dir: &Path, rows: &[SummaryRow]) -> Result<(), CsvError> {
    rewrite(&dir.join(SUMMARY_FILE), &rows.iter().map(SummaryRow::columns).collect::<Vec<_>>())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::results::fixture::plain_row;

    fn written() -> (tempfile::TempDir, SummaryRow) {
        let row = SummaryRow {
            error: "a \"quoted\", text".into(),
            flags: [Flag::Killed, Flag::NotWarm].into_iter().collect(),
            gap_ms: Some(1200.5),
            ..plain_row("typical", "kafka", "tuned", 1e6)
        };
        let dir = tempfile::tempdir().unwrap();
        write_summary(dir.path(), std::slice::from_ref(&row)).unwrap();
        (dir, row)
    }

    #[test]
    fn a_row_survives_a_round_trip_with_its_case_and_an_unknown_flag_is_an_error() {
        let (dir, row) = written();
        assert_eq!(read_summary(dir.path()).unwrap(), [row]);

        let path = dir.path().join(SUMMARY_FILE);
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, text.replace("killed not-warm", "killed gap_ms=3")).unwrap();
        assert!(read_summary(dir.path()).unwrap_err().to_string().contains("gap_ms=3"));
    }

    #[test]
    fn every_column_has_its_own_name_and_is_documented() {
        let (dir, _) = written();
        let text = std::fs::read_to_string(dir.path().join(SUMMARY_FILE)).unwrap();
        let columns: Vec<&str> = text.lines().next().unwrap().split(',').collect();
        let reference = include_str!("../../../docs/benchmark-reference.md");
        let table_rows = || reference.lines().filter_map(|line| line.split('|').nth(1));
        for (index, column) in columns.iter().enumerate() {
            assert!(!columns[..index].contains(column), "{column} appears twice");
            assert!(table_rows().any(|names| names.contains(&format!("`{column}`"))), "{column} is not documented");
        }
    }
}
