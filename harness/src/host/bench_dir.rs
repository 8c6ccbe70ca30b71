//! The temporary directory in which the systems under test store their data.

use std::os::fd::IntoRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A temporary data directory that is removed on drop.
pub(crate) struct BenchDir(pub(crate) PathBuf);

impl BenchDir {
    const PREFIX: &str = "walrus-bench-";

    /// Creates the directory under `parent`, after removing what killed runs have left behind.
    pub(crate) fn make(parent: &Path) -> Result<BenchDir, String> {
        walrus_faults::remove_abandoned_disks();
        Self::remove_stale(parent);
        let dir = parent.join(format!("{}{}", Self::PREFIX, std::process::id()));
        std::fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        Ok(BenchDir(dir))
    }

    /// Starts a shell that removes the directory when this process ends, even by SIGKILL. Nothing may be mounted in it.
    pub(crate) fn remove_at_exit(&self) -> std::io::Result<()> {
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"read -r _; rm -rf "$0""#]).arg(&self.0).stdin(Stdio::piped()).process_group(0);
        // The pipe is never closed, so the shell's input ends only with this process.
        let _open = shell.spawn()?.stdin.take().map(IntoRawFd::into_raw_fd);
        Ok(())
    }

    /// Removes directories left by killed runs, which would otherwise waste gigabytes unnoticed.
    fn remove_stale(parent: &Path) {
        for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let pid = name.to_str().and_then(|name| name.strip_prefix(Self::PREFIX)?.parse::<u32>().ok());
            // After a reboot the pid may belong to another program.
            let name_of = |pid: u32| std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            let is_dead = pid.is_some_and(|pid| !name_of(pid).starts_with("harness"));
            if is_dead && std::fs::remove_dir_all(entry.path()).is_ok() {
                eprintln!("removed {}, left by a run that was killed", entry.path().display());
            }
        }
    }
}

impl Drop for BenchDir {
    fn drop(&mut self) {
        // A failure only wastes space, and the next run removes the directory.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
