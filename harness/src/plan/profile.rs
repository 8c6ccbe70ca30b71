//! Profiles select which workloads run, for how long and how often. They are defined in `harness/profiles/*.toml`.

use std::ffi::OsStr;
use std::path::Path;

use serde::Deserialize;
use serde_json::{Map, Value};
use walrus_drivers::{Ceiling, Deployment, registry};

/// The keywords of which a row's variant consists.
pub const VARIANT_WORDS: [&str; 17] = [
    "tuned",
    "vanilla",
    "light",
    "idempotent",
    "session",
    "pipelined",
    "wide",
    "c1",
    "put",
    "append",
    "direct",
    "all",
    "rotating",
    "pwrite",
    "batch",
    "fd",
    "mmap",
];

const TEXTS: [(&str, &str); 6] = [
    ("smoke", include_str!("../../profiles/smoke.toml")),
    ("quick", include_str!("../../profiles/quick.toml")),
    ("reference", include_str!("../../profiles/reference.toml")),
    ("design", include_str!("../../profiles/design.toml")),
    ("baseline", include_str!("../../profiles/baseline.toml")),
    ("hosts", include_str!("../../profiles/hosts.toml")),
];

/// The contents of a profile file.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// A one-line description.
    pub about: String,
    /// Rounds of every block. A verdict needs six, and an even number balances the order of two rows.
    pub rounds: u32,
    /// Maximum volume of a burst in bytes. Reduced if it would reach the kernel's throttling point.
    pub burst_bytes_max: u64,
    /// Time limit of a burst in seconds. A fast system ends earlier, when it has written the volume.
    pub closed_s_max: f64,
    /// Maximum bytes that retention keeps over all partitions and replicas.
    pub retention_bytes_max: u64,
    /// Seconds that a `sustained` case is measured after its ramp, and a `backlog` case after its warm-up. The `raw`
    /// row and a `saturation` case get a third.
    pub sustained_s: f64,
    /// Duration of a `timed` or `queue` case in seconds. Transactions get twice that.
    pub timed_s: f64,
    /// Duration of a `tail` case in seconds, after its warm-up.
    pub open_s: f64,
    /// Initial seconds of an open loop whose latencies are discarded.
    pub open_warmup_s: f64,
    /// Length in seconds of a round of a JVM's warm-up, which ends when its compiler is quiet. 0 disables it.
    pub warmup_window_s: f64,
    /// Maximum duration of each phase of that warm-up in seconds.
    pub warmup_s_max: f64,
    /// Bytes of memory to pre-fault before the first run, if that much is free.
    pub warm_memory_bytes: u64,
    /// Whether to measure the bare hardware before and after each round.
    pub ceilings: bool,
    /// Duration in seconds of each trial in the search for the best `raw` settings. With 0, the first settings are
    /// used.
    pub raw_trial_s: f64,
    /// Maximum number of such trials per durability level.
    pub raw_trials_max: usize,
    /// The workloads to run.
    pub block: Vec<BlockTable>,
    /// The crash tests to run.
    pub survival: Option<crate::plan::survival::Table>,
}

/// A workload, with what the profile changes in it.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct BlockTable {
    /// The name of a built-in workload, or the path of a file.
    pub workload: String,
    /// Selects the cases that have one of the given values for each of these keys.
    #[serde(default)]
    pub only: Map<String, Value>,
    /// Whether its cases run without their zones where the machine cannot model those, instead of being skipped.
    #[serde(default)]
    pub zones_optional: bool,
    /// Any keys of a workload file. They replace the workload's own.
    #[serde(flatten)]
    pub overrides: Map<String, Value>,
}

/// Identifies a row: a system and the way it is used.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RowName {
    pub system: String,
    pub deployment: Deployment,
    /// Keywords joined by `-`, such as `put-tuned`.
    pub variant: String,
    /// Whether this is the twin of a row in a comparison of a system with itself.
    pub is_control: bool,
}

impl RowName {
    /// Returns the embedded ceiling.
    pub fn raw() -> RowName {
        RowName { system: "raw".into(), deployment: Deployment::Embedded, variant: String::new(), is_control: false }
    }

    /// Returns the keywords of the variant.
    pub fn words(&self) -> Vec<String> {
        self.variant.split('-').filter(|word| !word.is_empty()).map(str::to_owned).collect()
    }

    /// Returns the kind of ceiling that the row is, or `None` for a system under test.
    pub fn ceiling(&self) -> Option<Ceiling> {
        registry::driver(&self.system)?.ceiling()
    }

    /// Returns true for the ceiling of the hardware.
    pub fn is_raw(&self) -> bool {
        self.ceiling() == Some(Ceiling::Hardware)
    }

    /// Parses `system/variant` or `system@networked/variant`.
    pub fn parse(text: &str) -> Result<RowName, String> {
        let (place, variant) = text.split_once('/').unwrap_or((text, ""));
        let (system, deployment) = match place.split_once('@') {
            None => (place, natural_deployment(place)),
            Some((system, "embedded")) => (system, Deployment::Embedded),
            Some((system, "networked")) => (system, Deployment::Networked),
            Some(_) => return Err(format!("row `{text}` has an unknown deployment; use @embedded or @networked")),
        };
        let row = RowName { system: system.into(), deployment, variant: variant.into(), is_control: false };
        match row.words().into_iter().find(|word| !VARIANT_WORDS.contains(&word.as_str())) {
            Some(word) => Err(format!("row `{text}` has the unknown variant {word}; use {}", VARIANT_WORDS.join(", "))),
            None => Ok(row),
        }
    }
}

impl std::fmt::Display for RowName {
    /// Writes what [`RowName::parse`] reads.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.system)?;
        if self.deployment != natural_deployment(&self.system) {
            write!(f, "@{}", crate::results::labels::deployment_name(self.deployment))?;
        }
        if self.variant.is_empty() { Ok(()) } else { write!(f, "/{}", self.variant) }
    }
}

/// Returns the deployment of a system whose row does not name one.
pub(crate) fn natural_deployment(system: &str) -> Deployment {
    registry::driver(system).map_or(Deployment::Networked, |driver| driver.deployment())
}

/// Returns true if the system's server runs in a JVM, and so is slow to start and needs a warm-up.
pub(crate) fn needs_warm_up(system: &str) -> bool {
    registry::driver(system).is_some_and(|driver| driver.needs_warmup())
}

/// Loads the built-in profile `name`, or the file `name` if it ends in `.toml`.
pub fn find(name: &str) -> Result<Profile, String> {
    let text = if is_file(name) {
        std::fs::read_to_string(name).map_err(|error| format!("profile {name}: {error}"))?
    } else {
        let names = || TEXTS.map(|(name, _)| name).join(", ");
        let built_in = TEXTS.iter().find(|(known, _)| *known == name);
        let unknown = || format!("unknown profile `{name}`; choose one of {}, or a .toml file", names());
        built_in.ok_or_else(unknown)?.1.to_owned()
    };
    toml::from_str(&text).map_err(|error| format!("profile {name}: {error}"))
}

/// Returns the profile's name as used in results: the file stem for a file.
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

    #[test]
    fn a_profile_may_be_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mine.toml");
        std::fs::write(&path, include_str!("../../profiles/smoke.toml")).unwrap();
        let path = path.to_str().unwrap();
        assert_eq!(find(path).unwrap().block.len(), find("smoke").unwrap().block.len());
        assert_eq!([path, "smoke"].map(short_name), ["mine", "smoke"]);
        assert!(find("nosuch.toml").unwrap_err().contains("nosuch.toml"));
        assert!(find("nosuch").unwrap_err().contains("choose one of smoke, quick"));
    }

    #[test]
    fn a_row_name_says_system_deployment_and_variant() {
        let row = RowName::parse("raw@networked/tuned").unwrap();
        assert_eq!((row.system.as_str(), row.deployment), ("raw", Deployment::Networked));
        assert_eq!(RowName::parse("kafka/tuned").unwrap().deployment, Deployment::Networked);
        assert_eq!(RowName::parse("rocksdb/put-tuned").unwrap().variant, "put-tuned");
        assert!(RowName::parse("raw@moon/tuned").is_err());
        assert_eq!(row.to_string(), "raw@networked/tuned");
    }
}
