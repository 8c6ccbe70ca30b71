//! Warns if a system's settings were tuned on a different machine, as recorded in their `[machine]` table.

use std::path::Path;

use serde::Deserialize;
use walrus_drivers::DriverError;

use crate::host::mount::Mount;
use crate::host::proc;
use crate::plan::settings;

/// The machine properties that affect the best settings most.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Machine {
    cores: u32,
    memory_gib: u64,
    filesystem: String,
}

impl Machine {
    /// Describes this machine. `dir` is where the systems store their data.
    pub fn here(dir: &Path, cores: u32) -> Self {
        let filesystem = Mount::of(dir).map_or_else(String::new, |mount| mount.kind);
        // Round up, because the total excludes memory reserved by the kernel.
        let memory_gib = proc::meminfo_bytes("MemTotal").div_ceil(1 << 30);
        Machine { cores, memory_gib, filesystem }
    }

    /// Returns true if the cores and the file system match and the memory differs by at most a quarter.
    fn is_like(&self, other: &Machine) -> bool {
        self.cores == other.cores
            && self.filesystem == other.filesystem
            && 4 * self.memory_gib.abs_diff(other.memory_gib) <= self.memory_gib.max(other.memory_gib)
    }
}

impl std::fmt::Display for Machine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} cores, {} GiB, {}", self.cores, self.memory_gib, self.filesystem)
    }
}

/// Returns a warning if the system's settings were tuned on a machine unlike `here`. Settings without a `[machine]`
/// table apply to any machine.
pub fn warning(dir: Option<&Path>, system: &str, here: &Machine) -> Result<Option<String>, DriverError> {
    let Some(table) = settings::read(dir, system)?.remove("machine") else { return Ok(None) };
    let tuned: Machine = table.try_into().map_err(|error: toml::de::Error| DriverError::Unavailable {
        cause: format!("{system}/system.toml, [machine]: {error}"),
        remedy: "fix or remove the table".into(),
    })?;
    Ok((!tuned.is_like(here)).then(|| {
        format!("the settings of {system} were tuned on another machine ({tuned}; here {here}); see `make bench-tune`")
    }))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn settings_from_another_machine_are_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("x")).unwrap();
        let write = |text: &str| std::fs::write(dir.path().join("x/system.toml"), text).unwrap();
        let here = Machine { cores: 2, memory_gib: 24, filesystem: "ext4".into() };
        let found = || warning(Some(dir.path()), "x", &here);
        write("[tuned]\na = 1\n");
        assert_eq!(found().unwrap(), None);
        write("[machine]\ncores = 2\nmemory_gib = 20\nfilesystem = \"ext4\"\n");
        assert_eq!(found().unwrap(), None);
        for other in ["cores = 8\nmemory_gib = 24", "cores = 2\nmemory_gib = 64"] {
            write(&format!("[machine]\n{other}\nfilesystem = \"ext4\"\n"));
            assert!(found().unwrap().unwrap().contains("here 2 cores, 24 GiB, ext4"));
        }
        write("[machine]\ncores = 2\n");
        assert!(found().is_err());
    }

    #[test]
    fn every_tuned_profile_names_its_machine() {
        let elsewhere = Machine { cores: 0, memory_gib: 0, filesystem: String::new() };
        for system in ["walrus", "walrus-embedded", "kafka", "kafka-java", "rocksdb", "upstream"] {
            assert!(warning(None, system, &elsewhere).unwrap().is_some(), "{system}");
        }
    }
}
