//! The quantities by which systems are compared, and the caveats that qualify a measured value.

use serde::Serialize;

use crate::results::RowKey;
use crate::results::csv::SummaryRow;
use crate::results::stats::{Better, Spread};
use crate::results::units::{human, human_us, thousands, three_digits};

/// A quantity that rows are compared by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Measure {
    /// Acknowledged (or read) records per second.
    RecordsPerS,
    /// Records that a share group accepted per CPU second of the broker.
    RecordsPerCpuS,
    /// Acknowledged MB per second, before compression.
    UncompressedMbPerS,
    /// Records per second at which consumers drained a backlog.
    DrainPerS,
    /// 99th percentile of latency in µs.
    P99Us,
    /// The same for a quiet topic beside the load.
    QuietP99Us,
    /// Longest time in ms for which a topic received no acknowledgement.
    GapMs,
    /// Cores that the brokers keep busy.
    ServerCores,
    /// CPU seconds of the brokers per million records. For an embedded system, of its whole process.
    CpuPerMillion,
    /// Peak resident memory in MB.
    MemoryMb,
    /// Committed transactions per second.
    CommitsPerS,
    /// MB of keys and values that are compacted per second.
    CompactedMbPerS,
    /// The same per CPU second of the broker.
    CompactedMbPerCpuS,
    /// MB by which the resident memory grew during the run, at its peak.
    AddedMemoryMb,
    /// MB that a topic takes on the disk after compaction.
    SizeAfterMb,
}

impl Measure {
    /// Returns the measure by which a case is judged.
    pub fn of_case(key: &RowKey) -> Self {
        match key.offered_per_s {
            _ if key.workload.starts_with("failover") => Self::GapMs,
            _ if key.is_transactional() => Self::CommitsPerS,
            _ if key.workload == "compaction" => Self::CompactedMbPerS,
            _ if key.workload == "codecs" => Self::UncompressedMbPerS,
            0 => Self::RecordsPerS,
            _ => Self::P99Us,
        }
    }

    /// Returns all measures of a case, starting with [`Measure::of_case`]. Each gets a chart and a scorecard line.
    pub fn all_of_case(key: &RowKey) -> impl Iterator<Item = Self> + use<> {
        let others: &[Self] = match key.workload.as_str() {
            "sustained" => &[Self::GapMs, Self::QuietP99Us],
            "typical-backlog" | "typical-tiered" => &[Self::DrainPerS],
            "compaction" => &[Self::CompactedMbPerCpuS, Self::AddedMemoryMb, Self::SizeAfterMb],
            "quiet-partitions" | "codecs" | "typical-tls" => &[Self::CpuPerMillion],
            "writes-burst" => &[Self::CpuPerMillion, Self::MemoryMb],
            _ if key.is_transactional() => &[Self::P99Us],
            _ if key.queue.is_some() => &[Self::RecordsPerCpuS],
            _ => &[],
        };
        std::iter::once(Self::of_case(key)).chain(others.iter().copied())
    }

    /// Returns true for a measure of space, which does not depend on how fast the machine or the code runs.
    pub fn is_size(self) -> bool {
        matches!(self, Self::MemoryMb | Self::AddedMemoryMb | Self::SizeAfterMb)
    }

    /// Returns true for a measure of CPU time.
    pub fn is_cpu(self) -> bool {
        matches!(self, Self::RecordsPerCpuS | Self::ServerCores | Self::CpuPerMillion | Self::CompactedMbPerCpuS)
    }

    /// Returns the measure of CPU use for a case. At full speed, cores would reward the slower system.
    pub fn cpu(key: &RowKey) -> Self {
        if key.offered_per_s > 0 { Self::ServerCores } else { Self::CpuPerMillion }
    }

    /// Returns the value of this measure in `row`.
    pub fn of(self, row: &SummaryRow) -> Option<f64> {
        let is_embedded = row.deployment == walrus_drivers::Deployment::Embedded;
        match self {
            Self::RecordsPerS => Some(row.records_per_s),
            Self::RecordsPerCpuS => row.flag_value("records_per_cpu_s"),
            Self::DrainPerS => row.flag_value("drain_per_s"),
            Self::P99Us => row.p99_us,
            Self::QuietP99Us => row.flag_value("quiet_p99_us"),
            Self::GapMs => row.flag_value("gap_ms"),
            Self::ServerCores => Some(row.cpu_s_per_million_server? * row.records_per_s / 1e6),
            Self::CpuPerMillion if is_embedded => row.cpu_s_per_million_client,
            Self::CpuPerMillion => row.cpu_s_per_million_server,
            Self::MemoryMb => row.peak_rss_mb,
            Self::CommitsPerS => row.flag_value("commits_per_s"),
            Self::UncompressedMbPerS | Self::CompactedMbPerS => Some(row.payload_mb_per_s),
            Self::CompactedMbPerCpuS => row.flag_value("mb_per_cpu_s"),
            Self::AddedMemoryMb => row.flag_value("added_rss_mb"),
            Self::SizeAfterMb => row.flag_value("size_after_mb"),
        }
    }

    /// Returns the direction in which this measure improves.
    pub fn better(self) -> Better {
        match self {
            Self::RecordsPerS
            | Self::RecordsPerCpuS
            | Self::UncompressedMbPerS
            | Self::DrainPerS
            | Self::CommitsPerS
            | Self::CompactedMbPerS
            | Self::CompactedMbPerCpuS => Better::Higher,
            _ => Better::Lower,
        }
    }

    /// Returns the function that formats a value briefly, for an axis.
    pub fn tick(self) -> fn(f64) -> String {
        match self {
            Self::RecordsPerS | Self::RecordsPerCpuS | Self::DrainPerS => human,
            Self::P99Us | Self::QuietP99Us => human_us,
            Self::GapMs => |ms| human_us(ms * 1e3),
            _ => thousands,
        }
    }

    /// Formats a value with its unit.
    pub fn format(self, value: f64) -> String {
        match self {
            Self::RecordsPerS | Self::DrainPerS => format!("{} records/s", thousands(value)),
            Self::P99Us | Self::QuietP99Us => human_us(value),
            Self::GapMs => human_us(value * 1e3),
            Self::RecordsPerCpuS => format!("{} per CPU s", thousands(value)),
            Self::ServerCores => format!("{} cores", three_digits(value)),
            Self::CpuPerMillion => format!("{} s per million", three_digits(value)),
            Self::MemoryMb | Self::AddedMemoryMb | Self::SizeAfterMb => format!("{} MB", thousands(value)),
            Self::CommitsPerS => format!("{} commits/s", thousands(value)),
            Self::UncompressedMbPerS | Self::CompactedMbPerS => format!("{} MB/s", thousands(value)),
            Self::CompactedMbPerCpuS => format!("{} MB per CPU s", thousands(value)),
        }
    }
}

/// Something that a reader must know about a value. It is shown as a badge with a footnote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caveat {
    pub badge: &'static str,
    pub note: &'static str,
    /// Whether the value is unfit for a ratio.
    pub prevents_ratio: bool,
}

impl Caveat {
    pub const FAILED: Self = Self::unfit("failed", "The row failed or lost records. The raw data has the error.");
    pub const SATURATED: Self = Self::unfit(
        "saturated",
        "The load exceeded what the machine or the system could handle, so there is no ratio.",
    );
    pub const NOT_WARM: Self = Self::plain(
        "not warm",
        "The warm-up ended early. The system may do better, so there is no ratio unless it is ahead.",
    );
    pub const NOT_STEADY: Self = Self::unfit(
        "not steady",
        "The run did not reach a steady state on the disk, or its partitions did not roll over, so there is no ratio.",
    );
    pub const OTHER_CLIENT: Self =
        Self::unfit("own client", "The systems were driven by different clients, so there is no ratio.");
    pub const LOST_ALL: Self =
        Self::unfit("lost all", "The cut came before the first fsync, so a later cut could have lost more.");
    pub const SOME_FAILED: Self = Self::plain("run failed", "One of the runs failed. The value comes from the others.");
    pub const CLIENT_BOUND: Self = Self::plain(
        "client-bound",
        "The client was the bottleneck in at least one run, so the broker may be faster. If that holds for both, there \
         is no verdict.",
    );
    pub const STOLEN: Self = Self::plain(
        "stolen CPU",
        "The hypervisor took much more CPU time from this system, so there is no verdict unless it is ahead.",
    );
    pub const REFUSED: Self = Self::plain("errors", "Some writes were answered with an error instead of being stored.");
    pub const HEAP: Self = Self::plain("Java heap", "Most of this is the Java heap, whose size is a setting.");
    pub const SESSION: Self =
        Self::plain("1 s session", "Kafka is set to detect a failed broker in 1 s, like Walrus. Its default is 9 s.");
    pub const WRITEBACK: Self = Self::unfit(
        "no fsync",
        "By default Kafka relies on replication. Its loss depends on the kernel's writeback, so there is no ratio.",
    );
    pub const COORDINATOR_FSYNC: Self = Self::plain(
        "fsync",
        "Each transaction waits for Walrus's coordinator to fsync. Kafka's coordinator does not fsync. Both \
         acknowledge the records from the page cache.",
    );
    pub const POLL_FSYNC: Self = Self::plain(
        "fsync per poll",
        "Each poll waits until Walrus has fsynced its locks and acknowledgements. Kafka keeps locks in memory, and \
         writes acknowledgements to the page cache.",
    );
    pub const BACKOFF: Self = Self::plain(
        "client backoff",
        "librdkafka waits 20 ms if Kafka is still writing the markers of the id's previous transaction. Two ids per \
         producer mostly avoid that, and so does transaction version 2, which librdkafka lacks.",
    );
    pub const CLEANER_HEAP: Self = Self::unfit(
        "in the heap",
        "Kafka's cleaner works within the Java heap, where it reserves 128 MiB at startup, so there is no ratio.",
    );
    pub const INDEX: Self =
        Self::plain("index", "RocksDB also maintains a searchable index of its keys. A log does not.");

    const fn plain(badge: &'static str, note: &'static str) -> Self {
        Self { badge, note, prevents_ratio: false }
    }

    const fn unfit(badge: &'static str, note: &'static str) -> Self {
        Self { badge, note, prevents_ratio: true }
    }
}

/// A measured value, ready for display in a cell or on a bar.
#[derive(Debug, Clone)]
pub struct Reading {
    pub spread: Spread,
    /// The value with its unit.
    pub text: String,
    /// Secondary figures, such as MB/s and the length of the run. May be empty.
    pub detail: String,
    pub caveats: Vec<Caveat>,
}

impl Reading {
    /// Returns the placeholder for a row that has no valid repeat.
    pub fn failed() -> Self {
        let spread = Spread { median: 0.0, min: 0.0, max: 0.0, count: 0 };
        Self { spread, text: "no result".to_owned(), detail: String::new(), caveats: vec![Caveat::FAILED] }
    }
}

/// The footnotes of a page or a chart, numbered in order of first use.
#[derive(Debug, Default)]
pub struct Footnotes(Vec<Caveat>);

impl Footnotes {
    /// Returns the number of a caveat's footnote, adding the footnote if it is new.
    pub fn number(&mut self, caveat: Caveat) -> usize {
        if !self.0.contains(&caveat) {
            self.0.push(caveat);
        }
        1 + self.0.iter().take_while(|known| **known != caveat).count()
    }

    /// Returns the footnotes with their numbers.
    pub fn iter(&self) -> impl Iterator<Item = (usize, &Caveat)> {
        (1..).zip(&self.0)
    }
}
