//! The quantities by which systems are compared, and their measured values.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::results::RowKey;
use crate::results::case::Kind;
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
    /// Median latency to the acknowledgement in µs, in a case whose other latencies end at a consumer.
    AckP50Us,
    /// Longest time in ms for which a topic received no acknowledgement.
    GapMs,
    /// Cores that the brokers keep busy.
    ServerCores,
    /// CPU seconds of the brokers per million records, which is µs per record. For an embedded system, of its whole
    /// process.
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
    /// MB that were acknowledged before the disks were full or the time was up.
    StoredMb,
    /// GB that the device writes per day.
    DeviceGbPerDay,
    /// Bytes between zones per payload byte.
    ZoneBytes,
    /// Bytes per second between zones without clients.
    IdleBytesPerS,
}

impl Measure {
    /// Returns the measure by which a case is judged.
    pub fn of_case(key: &RowKey) -> Self {
        match key.case.kind {
            Kind::Failover => Self::GapMs,
            Kind::Capacity => Self::UncompressedMbPerS,
            Kind::Fill => Self::StoredMb,
            Kind::Footprint => Self::MemoryMb,
            Kind::Wear => Self::DeviceGbPerDay,
            Kind::Idle => Self::ServerCores,
            Kind::Transactions => Self::CommitsPerS,
            Kind::Compaction => Self::CompactedMbPerS,
            Kind::Burst if key.case.codec.is_some() || key.case.varied().any(|key| key == "codec") => {
                Self::UncompressedMbPerS
            }
            Kind::Tail | Kind::Ack | Kind::Backlog => Self::P99Us,
            Kind::CatchUp => Self::DrainPerS,
            _ => Self::RecordsPerS,
        }
    }

    /// Returns all measures of a case, starting with [`Measure::of_case`]. Each gets a chart and a scorecard line.
    pub fn all_of_case(key: &RowKey) -> impl Iterator<Item = Self> + use<> {
        let of_kind: &[Self] = match key.case.kind {
            Kind::Sustained => &[Self::GapMs, Self::QuietP99Us],
            Kind::Capacity if key.case.read_back => &[Self::DrainPerS, Self::GapMs],
            Kind::Capacity => &[Self::GapMs],
            Kind::Backlog => &[Self::DrainPerS],
            Kind::Compaction => &[Self::CompactedMbPerCpuS, Self::AddedMemoryMb, Self::SizeAfterMb],
            Kind::Transactions | Kind::CatchUp => &[Self::P99Us],
            Kind::Queue => &[Self::RecordsPerCpuS],
            Kind::Idle => &[Self::MemoryMb],
            _ => &[],
        };
        let costs = [
            key.case.zones.map(|_| if key.case.kind == Kind::Idle { Self::IdleBytesPerS } else { Self::ZoneBytes }),
            key.case.chart_cpu.then_some(Self::CpuPerMillion),
            key.case.chart_memory.then_some(Self::MemoryMb),
        ];
        std::iter::once(Self::of_case(key)).chain(of_kind.iter().copied()).chain(costs.into_iter().flatten())
    }

    /// Returns [`Measure::all_of_case`], followed by CPU time and memory if they are not among those.
    pub fn with_costs(key: &RowKey) -> Vec<Self> {
        let mut measures: Vec<Self> = Self::all_of_case(key).collect();
        // Kafka's JVM is not warmed up for such a case, which would make its costs look higher than they are.
        if !key.case.kind.needs_warm_up() {
            return measures;
        }
        if !measures.iter().any(|measure| measure.is_cpu()) {
            measures.push(Self::cpu(key));
        }
        if !measures.contains(&Self::MemoryMb) {
            measures.push(Self::MemoryMb);
        }
        measures
    }

    /// Returns true for a measure of space, which does not depend on how fast the machine or the code runs.
    pub fn is_size(self) -> bool {
        matches!(
            self,
            Self::MemoryMb
                | Self::AddedMemoryMb
                | Self::SizeAfterMb
                | Self::DeviceGbPerDay
                | Self::ZoneBytes
                | Self::IdleBytesPerS
        )
    }

    /// Returns true for a measure of CPU time.
    pub fn is_cpu(self) -> bool {
        matches!(self, Self::RecordsPerCpuS | Self::ServerCores | Self::CpuPerMillion | Self::CompactedMbPerCpuS)
    }

    /// Returns the measure of CPU use for a case. At full speed, cores would reward the slower system.
    pub fn cpu(key: &RowKey) -> Self {
        if key.case.kind.has_rate() { Self::ServerCores } else { Self::CpuPerMillion }
    }

    /// Returns the value of this measure in `row`.
    pub fn of(self, row: &SummaryRow) -> Option<f64> {
        let is_embedded = row.deployment == walrus_drivers::Deployment::Embedded;
        match self {
            Self::RecordsPerS => Some(row.records_per_s),
            Self::RecordsPerCpuS => row.records_per_cpu_s,
            Self::DrainPerS => row.drain_per_s,
            Self::P99Us => row.p99_us,
            Self::QuietP99Us => row.quiet_p99_us,
            Self::AckP50Us => row.ack_p50_us,
            Self::GapMs => row.gap_ms,
            Self::ServerCores => row.idle_cores.or(row.server_cores()),
            Self::CpuPerMillion if is_embedded => row.cpu_s_per_million_client,
            Self::CpuPerMillion => row.cpu_s_per_million_server,
            Self::MemoryMb => row.peak_rss_mb,
            Self::CommitsPerS => row.commits_per_s,
            Self::UncompressedMbPerS | Self::CompactedMbPerS => Some(row.payload_mb_per_s),
            Self::CompactedMbPerCpuS => row.mb_per_cpu_s,
            Self::AddedMemoryMb => row.added_rss_mb,
            Self::SizeAfterMb => row.size_after_mb,
            Self::StoredMb => Some(row.payload_bytes_total as f64 / 1e6),
            Self::DeviceGbPerDay => row.device_gb_per_day,
            Self::IdleBytesPerS => row.zone_idle_bytes_per_s,
            Self::ZoneBytes => row.zone_bytes_per_payload_byte,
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
            | Self::StoredMb
            | Self::CompactedMbPerS
            | Self::CompactedMbPerCpuS => Better::Higher,
            _ => Better::Lower,
        }
    }

    /// Returns the function that formats a value briefly, for an axis.
    pub fn tick(self) -> fn(f64) -> String {
        match self {
            Self::RecordsPerS | Self::RecordsPerCpuS | Self::DrainPerS => human,
            Self::P99Us | Self::QuietP99Us | Self::AckP50Us | Self::CpuPerMillion => human_us,
            Self::IdleBytesPerS => |bytes| format!("{}B/s", human(bytes)),
            Self::GapMs => |ms| human_us(ms * 1e3),
            Self::UncompressedMbPerS | Self::CompactedMbPerS | Self::CompactedMbPerCpuS | Self::CommitsPerS => {
                thousands
            }
            Self::MemoryMb | Self::AddedMemoryMb | Self::SizeAfterMb | Self::StoredMb => {
                |mb| format!("{}B", human(mb * 1e6))
            }
            Self::ServerCores | Self::DeviceGbPerDay | Self::ZoneBytes => three_digits,
        }
    }

    /// Formats a value with a short unit, for a narrow column: `1.33 M/s`.
    pub fn brief(self, value: f64) -> String {
        match self {
            Self::RecordsPerS | Self::DrainPerS => format!("{}/s", human(value)),
            Self::RecordsPerCpuS => format!("{}/CPU s", human(value)),
            Self::CompactedMbPerCpuS => format!("{} MB/CPU s", thousands(value)),
            _ => self.format(value),
        }
    }

    /// Formats a value with its unit.
    pub fn format(self, value: f64) -> String {
        match self {
            Self::RecordsPerS | Self::DrainPerS => format!("{} records/s", thousands(value)),
            Self::P99Us | Self::QuietP99Us | Self::AckP50Us => human_us(value),
            Self::GapMs => human_us(value * 1e3),
            Self::RecordsPerCpuS => format!("{} per CPU s", thousands(value)),
            Self::ServerCores => format!("{} cores", three_digits(value)),
            Self::CpuPerMillion => format!("{} µs/record", thousands(value)),
            Self::MemoryMb | Self::AddedMemoryMb | Self::SizeAfterMb | Self::StoredMb => {
                format!("{} MB", thousands(value))
            }
            Self::DeviceGbPerDay => format!("{} GB/day", three_digits(value)),
            Self::IdleBytesPerS => format!("{} kB/s", thousands(value / 1e3)),
            Self::ZoneBytes => format!("{} B/B", three_digits(value)),
            Self::CommitsPerS => format!("{} commits/s", thousands(value)),
            Self::UncompressedMbPerS | Self::CompactedMbPerS => format!("{} MB/s", thousands(value)),
            Self::CompactedMbPerCpuS => format!("{} MB per CPU s", thousands(value)),
        }
    }
}

/// A measured value, ready for display in a cell or on a bar.
#[derive(Debug, Clone)]
pub struct Reading {
    /// The value in each round, by the round's number. Empty if the row failed.
    pub rounds: BTreeMap<u32, f64>,
    pub spread: Spread,
    /// Whether the true value may be larger than the measured one.
    pub is_lower_bound: bool,
    /// The median with its unit.
    pub text: String,
    /// Secondary figures, such as MB/s and the length of the run. May be empty.
    pub detail: String,
}

impl Reading {
    /// Summarizes `(round, value)` pairs. Returns `None` if no value is finite.
    pub fn of(rounds: impl IntoIterator<Item = (u32, f64)>, format: impl FnOnce(f64) -> String) -> Option<Self> {
        let rounds: Vec<(u32, f64)> = rounds.into_iter().filter(|(_, value)| value.is_finite()).collect();
        let spread = Spread::of(&rounds.iter().map(|(_, value)| *value).collect::<Vec<_>>())?;
        let text = format(spread.median);
        Some(Self { rounds: rounds.into_iter().collect(), spread, is_lower_bound: false, text, detail: String::new() })
    }

    /// Returns the placeholder for a row that has no valid round.
    pub fn failed() -> Self {
        let spread = Spread { median: 0.0, min: 0.0, max: 0.0, count: 0 };
        Self {
            rounds: BTreeMap::new(),
            spread,
            is_lower_bound: false,
            text: "failed".to_owned(),
            detail: String::new(),
        }
    }

    pub fn is_failed(&self) -> bool {
        self.rounds.is_empty()
    }
}
