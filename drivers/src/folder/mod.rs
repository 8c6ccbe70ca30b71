//! Reads `drivers/systems/<name>/system.toml`, which describes a system and its settings.
//!
//! ```text
//! system.toml ─┬─ about, licence, version …   Folder
//!              ├─ protocol, start, config     Folder ─▶ FolderSystem, which needs no Rust of its own
//!              └─ [vanilla] [tuned] …         settings of a run: Setup::settings
//! ```
//! `docs/benchmark-reference.md` documents the format.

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
    /// The version that `install.sh` installs.
    pub version: Option<String>,
    /// Command that prints the installed version.
    pub version_command: Option<String>,
    /// Client protocol. `None` if the system has its own Rust driver.
    pub protocol: Option<Protocol>,
    /// Command line of the server, with placeholders.
    pub start: Option<String>,
    /// Text of the server's configuration file, with placeholders.
    pub config: Option<String>,
    /// The system whose Kafka client settings this one uses.
    pub client_of: Option<String>,
    /// The system whose Kafka broker settings this one uses.
    pub broker_of: Option<String>,
}

/// Tables of the file that hold settings.
const SETTINGS: [&str; 4] = ["vanilla", "tuned", "latency", "synced"];

impl Folder {
    /// Reads the description of one system.
    pub fn read(dir: Option<&Path>, name: &str) -> Result<Folder, DriverError> {
        let mut table = table(dir, name)?;
        table.retain(|key, _| !SETTINGS.contains(&key));
        table.try_into().map_err(|error: toml::de::Error| invalid(&path(dir, name), &error))
    }
}

/// The keys that borrow settings from another system, each with the first words of the settings that it covers.
const BORROWED: [(&str, [&str; 4]); 2] = [
    ("client_of", ["producer", "consumer", "client", "instances"]),
    ("broker_of", ["broker", "heap_mb", "g1_region_mb", "jvm"]),
];

/// Returns a system's file, including the settings that it borrows from other systems.
pub fn table(dir: Option<&Path>, name: &str) -> Result<toml::Table, DriverError> {
    let mut table = parse(dir, name)?;
    for (key, words) in BORROWED {
        let Some(source) = table.get(key).and_then(toml::Value::as_str).map(str::to_owned) else { continue };
        let mut settings = parse(dir, &source)?;
        settings.retain(|name, _| SETTINGS.contains(&name));
        let borrowed =
            if settings.is_empty() { Err("no such system".into()) } else { borrow(&settings, &mut table, &words) };
        borrowed.map_err(|why| invalid(&path(dir, name), &format!("`{key} = \"{source}\"`: {why}")))?;
    }
    Ok(table)
}

/// Copies the settings that start with one of `words`, including those in subtables. Fails if `into` has its own.
fn borrow(from: &toml::Table, into: &mut toml::Table, words: &[&str]) -> Result<(), String> {
    let is_borrowed = |key: &str| key.split('.').next().is_some_and(|word| words.contains(&word));
    for (key, own) in into.iter_mut() {
        if is_borrowed(key) {
            return Err(format!("`{key}` must be set there, so that both systems have the same value"));
        }
        if !from.contains_key(key)
            && let Some(own) = own.as_table_mut()
        {
            borrow(&toml::Table::new(), own, words)?;
        }
    }
    for (key, value) in from {
        if is_borrowed(key) {
            into.insert(key.clone(), value.clone());
        } else if let Some(subtable) = value.as_table()
            && let Some(own) = into.entry(key).or_insert_with(|| toml::Table::new().into()).as_table_mut()
        {
            borrow(subtable, own, words)?;
        }
    }
    into.retain(|key, value| SETTINGS.contains(&key) || value.as_table().is_none_or(|table| !table.is_empty()));
    Ok(())
}

/// Parses a system's file from `dir`, falling back to the built-in one. Returns an empty table if neither exists.
fn parse(dir: Option<&Path>, name: &str) -> Result<toml::Table, DriverError> {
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
        remedy: "fix the file; see docs/benchmark-reference.md".into(),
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
    fn borrowed_settings_are_copied_and_cannot_be_overridden() {
        let kafka = table(None, "kafka").unwrap();
        let walrus = table(None, "walrus-kafka").unwrap();
        assert_eq!(walrus["tuned"]["light"], kafka["tuned"]["light"]);
        assert_eq!(walrus["latency"]["producer.linger.ms"], kafka["latency"]["producer.linger.ms"]);
        assert!(walrus["tuned"].get("heap_mb").is_none() && walrus["tuned"].get("server").is_some());
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("x")).unwrap();
        for own in ["tuned", "tuned.light", "tuned.batch"] {
            let text = format!("client_of = 'kafka'\n[{own}]\nproducer.acks = 1");
            std::fs::write(dir.path().join("x/system.toml"), text).unwrap();
            assert!(table(Some(dir.path()), "x").unwrap_err().to_string().contains("must be set there"));
        }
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
