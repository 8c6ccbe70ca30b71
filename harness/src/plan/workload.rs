//! Workloads describe the load that is applied to every system. They are defined in `harness/workloads/*.toml`.
//!
//! ```toml
//! about = "…"
//! [[case]]                  # expands to one case per combination of the lists
//! kind = "burst"            # burst, sustained, timed, volume, open, steady, tail, read-cold, read-warm
//! producers = [10]
//! topics = [10]
//! record_bytes = [{ min = 500, max = 1024 }]
//! tier = "page-cache"
//! in_flight = ["4MiB"]      # or "1": one record
//! rates_per_s = [10000]     # open, steady and tail only
//! systems = ["walrus"]      # only these (default: all)
//! nodes = 3                 # a cluster, three replicas (default: 1)
//! ```

use serde::Deserialize;
use walrus_drivers::Durability;

use crate::results::csv::LoadMode;
use crate::worker::load::OPEN_LOOP_BYTES_MAX;
use crate::worker::record::RecordBytes;

/// The built-in workloads.
const TEXTS: [(&str, &str); 11] = [
    ("writes-burst", include_str!("../../workloads/writes-burst.toml")),
    ("writes", include_str!("../../workloads/writes.toml")),
    ("writes-synced", include_str!("../../workloads/writes-synced.toml")),
    ("scaling", include_str!("../../workloads/scaling.toml")),
    ("sizes", include_str!("../../workloads/sizes.toml")),
    ("latency", include_str!("../../workloads/latency.toml")),
    ("everyday", include_str!("../../workloads/everyday.toml")),
    ("read", include_str!("../../workloads/read.toml")),
    ("cluster", include_str!("../../workloads/cluster.toml")),
    ("failover", include_str!("../../workloads/failover.toml")),
    ("failover-1000", include_str!("../../workloads/failover-1000.toml")),
];

/// What a case measures and when it ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Closed loop that writes a fixed volume below the kernel's throttling point.
    Burst,
    /// Closed loop over the profile's `sustained_s`.
    Sustained,
    /// Closed loop over the profile's `timed_s`.
    Timed,
    /// Closed loop over the profile's `volume_bytes`.
    Volume,
    /// Open loop over the profile's `open_s`.
    Open,
    /// Like `Open`, after the broker has run at that rate until its CPU time per record is stable.
    Steady,
    /// Open loop over 30 s, in which the leader of the first topic is killed after 10 s.
    Failover,
    /// Open loop, with latency measured at consumers that follow the end of the log.
    Tail,
    /// Reads the records back after evicting their files from the page cache.
    ReadCold,
    /// Reads the records back from the page cache.
    ReadWarm,
}

impl Kind {
    /// Returns the value of the CSV column `load_mode`.
    pub fn load_mode(self) -> LoadMode {
        match self {
            Kind::Burst | Kind::Sustained | Kind::Timed | Kind::Volume => LoadMode::Closed,
            Kind::Open | Kind::Steady | Kind::Failover => LoadMode::Open,
            Kind::Tail => LoadMode::Tail,
            Kind::ReadCold | Kind::ReadWarm => LoadMode::Read,
        }
    }

    /// Returns true for closed loops that end after a fixed time instead of a fixed volume.
    pub fn is_closed_by_time(self) -> bool {
        matches!(self, Kind::Sustained | Kind::Timed)
    }
}

/// One combination of a workload's parameters.
#[derive(Debug, Clone, PartialEq)]
pub struct Case {
    pub kind: Kind,
    /// Number of concurrent producers.
    pub producers: u32,
    pub topics: u32,
    pub record_bytes: RecordBytes,
    pub durability: Durability,
    /// Maximum unacknowledged bytes per producer. `None` means one record.
    pub window_bytes: Option<u64>,
    /// Offered rate over all producers.
    pub rate_per_s: Option<f64>,
    /// Restricts the case to these systems. Empty means all.
    pub systems: Vec<String>,
    /// Number of server processes.
    pub nodes: u32,
}

impl Case {
    /// Returns a short key that is unique within the workload. It is part of the run id.
    pub fn key(&self) -> String {
        let kind = match self.kind {
            Kind::ReadCold => "cold".to_owned(),
            Kind::ReadWarm => "warm".to_owned(),
            Kind::Tail => "tail".to_owned(),
            _ => String::new(),
        };
        let one = if self.window_bytes.is_none() { "one" } else { "" };
        let load = self.rate_per_s.map_or_else(|| one.to_owned(), |rate| format!("{rate}ps"));
        let size = format!("p{}-t{}-b{}", self.producers, self.topics, self.record_bytes.max);
        let nodes = if self.nodes > 1 { format!("n{}", self.nodes) } else { String::new() };
        [size, nodes, kind, load].into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("-")
    }

    /// Returns the durability and whether only one record is in flight. Cases with equal keys share their `raw`
    /// settings.
    pub fn ceiling_key(&self) -> (Durability, bool) {
        (self.durability, self.window_bytes.is_none())
    }

    /// Returns the value of the CSV column `in_flight`.
    pub fn in_flight(&self) -> String {
        // An open loop has no window, only a memory limit.
        let bound = self.rate_per_s.map(|_| OPEN_LOOP_BYTES_MAX).or(self.window_bytes);
        bound.map_or_else(|| "1".to_owned(), format_in_flight)
    }
}

/// A named list of cases.
#[derive(Debug, Clone, PartialEq)]
pub struct Workload {
    /// Name as in the CSV.
    pub name: String,
    /// A one-line description.
    pub about: String,
    pub cases: Vec<Case>,
}

/// An error while loading a workload.
#[derive(Debug, thiserror::Error)]
pub enum WorkloadError {
    #[error("unknown workload `{0}`; choose one of {1}")]
    Unknown(String, String),
    /// The workload's definition is invalid.
    #[error("workload {0}: {1}")]
    Bad(String, String),
}

/// Returns the names of all workloads.
pub fn names() -> impl Iterator<Item = &'static str> {
    TEXTS.iter().map(|(name, _)| *name)
}

/// Loads the workload `name`. A non-empty `rates_per_s` overrides its rates.
pub fn find(name: &str, rates_per_s: &[f64]) -> Result<Workload, WorkloadError> {
    let (_, text) = TEXTS
        .iter()
        .find(|(known, _)| *known == name)
        .ok_or_else(|| WorkloadError::Unknown(name.to_owned(), names().collect::<Vec<_>>().join(", ")))?;
    parse(name, text, rates_per_s).map_err(|why| WorkloadError::Bad(name.to_owned(), why))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    about: String,
    case: Vec<Cases>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Cases {
    kind: Kind,
    producers: Vec<u32>,
    topics: Vec<u32>,
    record_bytes: Vec<RecordBytes>,
    #[serde(rename = "tier")]
    durability: Durability,
    in_flight: Vec<String>,
    #[serde(default)]
    rates_per_s: Vec<f64>,
    #[serde(default)]
    systems: Vec<String>,
    #[serde(default = "one")]
    nodes: u32,
}

fn one() -> u32 {
    1
}

fn parse(name: &str, text: &str, rates_per_s: &[f64]) -> Result<Workload, String> {
    let file: File = toml::from_str(text).map_err(|error| error.to_string())?;
    let mut cases = Vec::new();
    for list in &file.case {
        list.expand(rates_per_s, &mut cases)?;
    }
    Ok(Workload { name: name.to_owned(), about: file.about, cases })
}

impl Cases {
    fn expand(&self, rates_per_s: &[f64], cases: &mut Vec<Case>) -> Result<(), String> {
        let own = if rates_per_s.is_empty() { &self.rates_per_s[..] } else { rates_per_s };
        let rates: Vec<Option<f64>> = match self.kind {
            Kind::Open | Kind::Steady | Kind::Failover => own.iter().copied().map(Some).collect(),
            Kind::Tail => self.rates_per_s.iter().copied().map(Some).collect(),
            _ => vec![None],
        };
        for &producers in &self.producers {
            for &topics in &self.topics {
                for &record_bytes in &self.record_bytes {
                    for in_flight in &self.in_flight {
                        for &rate_per_s in &rates {
                            cases.push(Case {
                                kind: self.kind,
                                producers,
                                topics,
                                record_bytes,
                                durability: self.durability,
                                window_bytes: parse_in_flight(in_flight)?,
                                rate_per_s,
                                systems: self.systems.clone(),
                                nodes: self.nodes,
                            });
                        }
                    }
                }
            }
        }
        Ok(())
    }
}

const UNITS: [(&str, u64); 2] = [("MiB", 1 << 20), ("KiB", 1 << 10)];

/// Parses an `in_flight` value: a size such as `4MiB`, or `1` (one record), which yields `None`.
fn parse_in_flight(text: &str) -> Result<Option<u64>, String> {
    if text == "1" {
        return Ok(None);
    }
    UNITS
        .iter()
        .find_map(|(unit, bytes)| text.strip_suffix(unit)?.parse::<u64>().ok().map(|n| Some(n * bytes)))
        .ok_or_else(|| format!("invalid in_flight `{text}`; use `1`, `<n>KiB` or `<n>MiB`"))
}

fn format_in_flight(bytes: u64) -> String {
    UNITS
        .iter()
        .find(|(_, unit)| bytes.is_multiple_of(*unit))
        .map_or_else(|| format!("{bytes}B"), |(name, unit)| format!("{}{name}", bytes / unit))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn every_workload_parses_and_its_cases_have_different_keys() {
        for name in names() {
            let workload = find(name, &[]).unwrap();
            let keys: HashSet<String> = workload.cases.iter().map(Case::key).collect();
            assert_eq!(keys.len(), workload.cases.len(), "{name}");
            assert!(workload.cases.iter().all(|case| case.record_bytes.min >= 16));
        }
        assert!(find("wirtes", &[]).unwrap_err().to_string().contains("writes-burst"));
    }

    #[test]
    fn the_writes_workload_keeps_its_parameters() {
        let workload = find("writes", &[]).unwrap();
        let case = &workload.cases[0];
        assert_eq!((case.producers, case.topics), (10, 10));
        assert_eq!((case.record_bytes.min, case.record_bytes.max), (500, 1024));
        assert_eq!(case.in_flight(), "4MiB");
        assert_eq!(find("latency", &[1000.0]).unwrap().cases[0].in_flight(), "64MiB");
    }
}
