//! Reads `drivers/systems/<name>/system.toml`, which describes a system and its settings.
//!
//! ```text
//! system.toml ─┬─ about, licence, version …   Folder
//!              ├─ protocol, start, config     Folder ─▶ FolderSystem, which needs no Rust of its own
//!              └─ [vanilla] [tuned] …         settings of a run: Setup::settings
//! ```
//! `drivers/systems/README.md` documents the format.

mod launch;
mod system;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::Deserialize;
pub use system::FolderSystem;

use crate::DriverError;
use crate::protocol::Protocol;

/// Every `system.toml`, embedded at build time.
const BUILT_IN: &[(&str, &str)] = &include!(concat!(env!("OUT_DIR"), "/systems.rs"));

const FILE: &str = "system.toml";

/// The parts of `system.toml` other than the settings tables.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Folder {
    /// One-line description.
    pub about: String,
    /// SPDX name of its licence.
    pub licence: String,
    /// The version that `install.sh` installs, or that an external server runs.
    pub version: Option<String>,
    /// Command that prints the installed version.
    pub version_command: Option<String>,
    /// Client protocol. `None` if the system has its own Rust driver.
    pub protocol: Option<Protocol>,
    /// Command line of the server, with placeholders.
    pub start: Option<String>,
    /// Text of the server's configuration file, with placeholders.
    pub config: Option<String>,
    /// `host:port` of a server that is already running.
    pub external: Option<String>,
}

/// Tables of the file that hold settings and tuning data.
const SETTINGS: [&str; 6] = ["vanilla", "tuned", "latency", "synced", "grid", "machine"];

impl Folder {
    /// Reads the description of one system.
    pub fn read(dir: Option<&Path>, name: &str) -> Result<Folder, DriverError> {
        let mut table = table(dir, name)?;
        table.retain(|key, _| !SETTINGS.contains(&key));
        table.try_into().map_err(|error: toml::de::Error| invalid(&path(dir, name), &error))
    }
}

/// Parses a system's file from `dir`, falling back to the built-in one. Returns an empty table if neither exists.
pub fn table(dir: Option<&Path>, name: &str) -> Result<toml::Table, DriverError> {
    let path = path(dir, name);
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(_) if !path.exists() => {
            let built_in = BUILT_IN.iter().find(|(known, _)| *known == name);
            built_in.map_or_else(String::new, |(_, text)| (*text).to_owned())
        }
        Err(error) => return Err(invalid(&path, &error)),
    };
    text.parse().map_err(|error: toml::de::Error| invalid(&path, &error))
}

/// Returns the names of all systems that have a folder, in `dir` or built in.
pub fn names(dir: Option<&Path>) -> BTreeSet<String> {
    let folders = dir.and_then(|dir| std::fs::read_dir(dir).ok()).into_iter().flatten().flatten();
    let found = folders.filter(|folder| folder.path().join(FILE).is_file());
    let found = found.map(|folder| folder.file_name().to_string_lossy().into_owned());
    found.chain(BUILT_IN.iter().map(|(name, _)| (*name).to_owned())).collect()
}

fn path(dir: Option<&Path>, name: &str) -> PathBuf {
    dir.unwrap_or(Path::new("drivers/systems")).join(name).join(FILE)
}

fn invalid(path: &Path, why: &dyn std::fmt::Display) -> DriverError {
    DriverError::Unavailable {
        cause: format!("{}: {}", path.display(), why.to_string().trim_end()),
        remedy: "fix the file; see drivers/systems/README.md".into(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn every_folder_that_is_built_in_can_be_read() {
        for name in names(None) {
            let folder = Folder::read(None, &name).unwrap();
            assert!(!folder.about.is_empty() && !folder.licence.is_empty(), "{name}");
        }
        assert!(names(None).contains("kafka"));
    }

    #[test]
    fn a_folder_overrides_the_built_in_one_and_a_misspelt_key_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let write = |text: &str| {
            std::fs::create_dir_all(dir.path().join("kafka")).unwrap();
            std::fs::write(dir.path().join("kafka/system.toml"), text).unwrap();
        };
        write("about = 'mine'\nlicence = 'MIT'\n[tuned]\nanything = 1\n");
        assert_eq!(Folder::read(Some(dir.path()), "kafka").unwrap().about, "mine");
        assert!(names(Some(dir.path())).contains("walrus"));
        write("about = 'mine'\nlicence = 'MIT'\nstrat = 'x'\n");
        let error = Folder::read(Some(dir.path()), "kafka").unwrap_err().to_string();
        assert!(error.contains("kafka/system.toml") && error.contains("strat"), "{error}");
    }
}
