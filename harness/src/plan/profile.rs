//! Profiles: which rows, how long, how often. They are data, `harness/profiles/*.toml`.

use std::ffi::OsStr;
use std::path::Path;

use serde::Deserialize;
use walrus_drivers::Deployment;

use crate::plan::workload::Case;
use crate::results::survival;

const TEXTS: [(&str, &str); 5] = [
    ("smoke", include_str!("../../profiles/smoke.toml")),
    ("quick", include_str!("../../profiles/quick.toml")),
    ("reference", include_str!("../../profiles/reference.toml")),
    ("full", include_str!("../../profiles/full.toml")),
    ("baseline", include_str!("../../profiles/baseline.toml")),
];

/// The kernel throttles a writer only once gigabytes of the page cache are dirty. A run of a few seconds ends before
/// that, so it is a second burst and must not be reported as sustained throughput.
fn default_sustained_s() -> f64 {
    60.0
}

/// A table of exact rows, seconds and repeats.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// One sentence.
    pub about: String,
    /// Repeats of every row.
    pub repeats: u32,
    /// How often a noisy block is run again, at most.
    pub block_reruns_max: u32,
    /// Largest volume of a burst in bytes (smaller if the page cache asks for it).
    pub burst_bytes_max: u64,
    /// Volume of a `volume` case in bytes.
    pub volume_bytes: u64,
    /// No closed loop runs longer, in seconds: a bound for systems that take minutes for a burst.
    pub closed_s_max: f64,
    /// Seconds of a `sustained` case.
    #[serde(default = "default_sustained_s")]
    pub sustained_s: f64,
    /// Seconds of a `timed` case.
    pub timed_s: f64,
    /// Seconds of an open loop, warm-up included.
    pub open_s: f64,
    /// Seconds of it that are not timed.
    pub open_warmup_s: f64,
    /// Seconds of a window of the warm-up of a server that needs one; three must agree. 0: none.
    pub warmup_window_s: f64,
    /// Longest such warm-up in seconds.
    pub warmup_s_max: f64,
    /// Memory touched before the first run, in bytes, as far as it is free.
    pub warm_memory_bytes: u64,
    /// Measure the bare hardware before and after each repeat?
    pub ceilings: bool,
    /// Seconds of each trial that looks for the best `raw`. 0: the first one is taken.
    pub raw_trial_s: f64,
    /// Most trials of that kind for a tier.
    pub raw_trials_max: usize,
    /// What is run.
    pub block: Vec<BlockTable>,
    /// Who is killed, and loses its power.
    pub survival: Option<crate::plan::survival::Table>,
}

/// The rows of one workload.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BlockTable {
    /// Its name.
    pub workload: String,
    /// Take the place of the workload's own rates.
    #[serde(default)]
    pub rates_per_s: Vec<f64>,
    /// Only the workload's cases with so many producers; empty: all.
    #[serde(default)]
    pub producers: Vec<u32>,
    /// Only the workload's cases with so many topics; empty: all.
    #[serde(default)]
    pub topics: Vec<u32>,
    /// Only the workload's cases with records of so many bytes at most; empty: all.
    #[serde(default)]
    pub record_bytes: Vec<usize>,
    /// Repeats of these rows, if not those of the profile.
    pub repeats: Option<u32>,
    /// `system/variant` or `system@deployment/variant`.
    pub rows: Vec<String>,
}

impl BlockTable {
    /// Is this case of the workload among those wanted?
    pub fn wants(&self, case: &Case) -> bool {
        among(&self.producers, &case.producers)
            && among(&self.topics, &case.topics)
            && among(&self.record_bytes, &case.record_bytes.max)
    }
}

impl Profile {
    /// Has it a row of this system?
    pub fn has(&self, system: &str) -> bool {
        let mut rows = self.block.iter().flat_map(|block| &block.rows);
        rows.any(|row| RowName::parse(row).is_ok_and(|row| row.system == system))
    }
}

fn among<T: PartialEq>(list: &[T], value: &T) -> bool {
    list.is_empty() || list.contains(value)
}

/// A system and how it is used.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RowName {
    /// Name of the system.
    pub system: String,
    /// Where it runs.
    pub deployment: Deployment,
    /// Words joined by `-`.
    pub variant: String,
}

impl RowName {
    /// Reads `system/variant` or `system@networked/variant`.
    pub fn parse(text: &str) -> Result<RowName, String> {
        let (place, variant) = text.split_once('/').unwrap_or((text, ""));
        let (system, deployment) = match place.split_once('@') {
            None => (place, natural_deployment(place)),
            Some((system, "embedded")) => (system, Deployment::Embedded),
            Some((system, "networked")) => (system, Deployment::Networked),
            Some(_) => return Err(format!("row `{text}`: @embedded or @networked")),
        };
        Ok(RowName { system: system.into(), deployment, variant: variant.into() })
    }
}

/// Where a system runs if the row does not say it.
pub(crate) fn natural_deployment(system: &str) -> Deployment {
    match system {
        "null" | "raw" | "rocksdb" | "upstream" | "walrus-embedded" => Deployment::Embedded,
        _ => Deployment::Networked,
    }
}

/// The built-in profile of this name, or the one in this file (`*.toml`).
pub fn find(name: &str) -> Result<Profile, String> {
    let text = if is_file(name) {
        std::fs::read_to_string(name).map_err(|error| format!("profile {name}: {error}"))?
    } else {
        let names = || TEXTS.map(|(name, _)| name).join(", ");
        let built_in = TEXTS.iter().find(|(known, _)| *known == name);
        let unknown = || format!("no profile is called `{name}`; there are {}, and files that end in .toml", names());
        built_in.ok_or_else(unknown)?.1.to_owned()
    };
    toml::from_str(&text).map_err(|error| format!("profile {name}: {error}"))
}

/// What results of this profile are called.
pub fn short_name(name: &str) -> &str {
    let stem = Path::new(name).file_stem().and_then(OsStr::to_str);
    stem.filter(|_| is_file(name)).unwrap_or(name)
}

fn is_file(name: &str) -> bool {
    Path::new(name).extension() == Some(OsStr::new("toml"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::plan::workload;

    #[test]
    fn all_profiles_parse_and_name_known_workloads_and_rows() {
        for (name, _) in TEXTS {
            let profile = find(name).unwrap();
            assert!(profile.repeats >= 1);
            for block in &profile.block {
                workload::find(&block.workload, &block.rates_per_s).unwrap();
                assert!(block.rows.iter().all(|row| RowName::parse(row).is_ok()), "{name}");
            }
        }
    }

    #[test]
    fn a_profile_may_be_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mine.toml");
        std::fs::write(&path, include_str!("../../profiles/smoke.toml")).unwrap();
        let path = path.to_str().unwrap();
        assert_eq!(find(path).unwrap().block.len(), find("smoke").unwrap().block.len());
        assert_eq!([path, "smoke"].map(short_name), ["mine", "smoke"]);
        assert!(find("nosuch.toml").unwrap_err().contains("nosuch.toml"));
        assert!(find("nosuch").unwrap_err().contains("there are smoke, quick"));
    }

    #[test]
    fn a_row_name_says_system_deployment_and_variant() {
        let row = RowName::parse("raw@networked/tuned").unwrap();
        assert_eq!((row.system.as_str(), row.deployment), ("raw", Deployment::Networked));
        assert_eq!(RowName::parse("kafka/tuned").unwrap().deployment, Deployment::Networked);
        assert_eq!(RowName::parse("rocksdb/put-tuned").unwrap().variant, "put-tuned");
        assert!(RowName::parse("raw@moon/x").is_err());
    }
}
