//! A system is a folder: `drivers/systems/<name>/system.toml` says what it is and how it is set.
//!
//! ```text
//! system.toml ─┬─ about, licence, version …   Folder
//!              ├─ protocol, start, config     Folder ─▶ FolderSystem, which needs no Rust of its own
//!              └─ [vanilla] [tuned] …         settings of a run: Setup::settings
//! ```
//! `drivers/systems/README.md` explains the file to people.

mod launch;
mod system;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::Deserialize;
pub use system::FolderSystem;

use crate::DriverError;
use crate::protocol::Protocol;

/// Each `system.toml` as it was when this was built.
const BUILT_IN: &[(&str, &str)] = &include!(concat!(env!("OUT_DIR"), "/systems.rs"));

/// The file's name.
const FILE: &str = "system.toml";

/// What `system.toml` says beside the settings.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Folder {
    /// One line: what it is.
    pub about: String,
    /// SPDX name of its licence.
    pub licence: String,
    /// The version that `install.sh` installs, or, of a server elsewhere, the one that runs there.
    pub version: Option<String>,
    /// Command that tells the version of what is installed.
    pub version_command: Option<String>,
    /// What the harness speaks with it. None: it has a driver in Rust.
    pub protocol: Option<Protocol>,
    /// Command line of the server, with placeholders.
    pub start: Option<String>,
    /// Text of the server's configuration file, with placeholders.
    pub config: Option<String>,
    /// `host:port` of a server that runs already.
    pub external: Option<String>,
}

/// Tables of the file that are settings, and what belongs to them.
const SETTINGS: [&str; 6] = ["vanilla", "tuned", "latency", "synced", "grid", "machine"];

impl Folder {
    /// Reads the description of one system.
    pub fn read(dir: Option<&Path>, name: &str) -> Result<Folder, DriverError> {
        let mut table = table(dir, name)?;
        table.retain(|key, _| !SETTINGS.contains(&key));
        table.try_into().map_err(|error: toml::de::Error| wrong(&path(dir, name), &error))
    }
}

/// The whole file of one system: the one in `dir`, or else the one that was built in. Empty if there is none.
pub fn table(dir: Option<&Path>, name: &str) -> Result<toml::Table, DriverError> {
    let path = path(dir, name);
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(_) if !path.exists() => {
            let built_in = BUILT_IN.iter().find(|(known, _)| *known == name);
            built_in.map_or_else(String::new, |(_, text)| (*text).to_owned())
        }
        Err(error) => return Err(wrong(&path, &error)),
    };
    text.parse().map_err(|error: toml::de::Error| wrong(&path, &error))
}

/// Names of all systems that have a folder, in `dir` or built in.
pub fn names(dir: Option<&Path>) -> BTreeSet<String> {
    let folders = dir.and_then(|dir| std::fs::read_dir(dir).ok()).into_iter().flatten().flatten();
    let found = folders.filter(|folder| folder.path().join(FILE).is_file());
    let found = found.map(|folder| folder.file_name().to_string_lossy().into_owned());
    found.chain(BUILT_IN.iter().map(|(name, _)| (*name).to_owned())).collect()
}

fn path(dir: Option<&Path>, name: &str) -> PathBuf {
    dir.unwrap_or(Path::new("drivers/systems")).join(name).join(FILE)
}

fn wrong(path: &Path, why: &dyn std::fmt::Display) -> DriverError {
    DriverError::Unavailable {
        cause: format!("{}: {}", path.display(), why.to_string().trim_end()),
        remedy: "mend the file; drivers/systems/README.md explains it".into(),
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
    fn a_folder_beats_the_one_that_is_built_in_and_a_misspelt_word_is_told() {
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
