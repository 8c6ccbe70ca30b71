//! Appends the results of long-running tests to the table in `docs/long-runs.md`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// A finished run: one row of the table.
#[derive(Debug, Clone)]
pub struct LongRun {
    /// The command that reproduces the run, without the seeds.
    pub command: String,
    /// The seeds, such as `7` or `1-200`.
    pub seeds: String,
    pub duration: Duration,
    /// A one-line summary.
    pub result: String,
}

impl LongRun {
    /// Appends the run and the current revision to `docs/long-runs.md`. Returns the path of that file.
    pub fn record(&self) -> io::Result<PathBuf> {
        // Prefer the variable at run time: this crate may have been compiled in another checkout.
        let package = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
        let project = Path::new(&package).join("..");
        let path = project.join("docs/long-runs.md").canonicalize()?;
        self.append(&path, &revision(&project))?;
        Ok(path)
    }

    fn append(&self, path: &Path, revision: &str) -> io::Result<()> {
        let minutes = self.duration.as_secs_f64() / 60.0;
        let cell = |text: &str| text.replace('|', "/");
        let (command, seeds, result) = (cell(&self.command), cell(&self.seeds), cell(&self.result));
        let row = format!("| {revision} | `{command}` | {seeds} | {minutes:.1} min | {result} |\n");
        // Without a trailing newline, the row would be appended to the previous line.
        let ends_with_newline = fs::read(path)?.ends_with(b"\n");
        File::options()
            .append(true)
            .open(path)?
            .write_all([if ends_with_newline { "" } else { "\n" }, &row].concat().as_bytes())
    }
}

/// Returns the current commit, followed by `+` if the code has uncommitted changes.
fn revision(project: &Path) -> String {
    let git = |arguments: &[&str]| Command::new("git").arg("-C").arg(project).args(arguments).output().ok();
    let Some(commit) = git(&["rev-parse", "--short", "HEAD"]).filter(|output| output.status.success()) else {
        return "unknown".to_owned();
    };
    let changed =
        git(&["status", "--porcelain", "--", "*.rs", "*.toml"]).is_some_and(|output| !output.stdout.is_empty());
    String::from_utf8_lossy(&commit.stdout).trim().to_owned() + if changed { "+" } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_run_is_a_row_of_the_table() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        fs::write(file.path(), "| a | b |").expect("written");
        let run = LongRun {
            command: "make sim".to_owned(),
            seeds: "1-3".to_owned(),
            duration: Duration::from_secs(90),
            result: "a | b".to_owned(),
        };
        (0..2).for_each(|_| run.append(file.path(), "abc").expect("appended"));
        let row = "| abc | `make sim` | 1-3 | 1.5 min | a / b |\n";
        assert_eq!(fs::read_to_string(file.path()).expect("read"), format!("| a | b |\n{row}{row}"));
    }
}
