//! `topic backup` and `topic restore`. The format and the guarantees are described in `docs/backup.md`.

mod create;
mod files;
mod from_bucket;
mod manifest;
mod pace;
mod restore;
mod stable;
mod target;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::Ordering;

use indicatif::{ProgressBar, ProgressStyle};

pub(crate) use self::create::BackupArgs;
pub(crate) use self::restore::RestoreArgs;
use crate::failure::Failure;
use crate::session::Session;

/// A progress bar on stderr, if that is a terminal.
struct Progress<'a> {
    bar: ProgressBar,
    session: &'a Session,
}

impl<'a> Progress<'a> {
    fn new(session: &'a Session, action: &'static str, records: u64) -> Self {
        let bar = if session.output.is_json() { ProgressBar::hidden() } else { ProgressBar::new(records) };
        let style = ProgressStyle::with_template("{prefix} {wide_bar} {human_pos}/{human_len} records, {eta} left");
        Progress { bar: bar.with_style(style.expect("the template is valid")).with_prefix(action), session }
    }

    /// Counts finished records. Fails if Ctrl-C was pressed in the shell.
    fn advance(&self, records: u64) -> Result<(), Failure> {
        self.bar.inc(records);
        if self.session.interrupted.load(Ordering::Relaxed) {
            Err(Failure::Refused("interrupted".into()))
        } else {
            Ok(())
        }
    }
}

impl Drop for Progress<'_> {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

fn width(offsets: &Range<i64>) -> u64 {
    offsets.end.abs_diff(offsets.start)
}

/// Returns a function that adds `path` to an I/O error.
fn at(path: &Path) -> impl Fn(io::Error) -> Failure {
    |error| Failure::File { path: path.display().to_string(), error }
}

fn corrupt(path: &Path, problem: &str) -> Failure {
    Failure::Refused(format!(
        "the backup is corrupt: {} {problem}; use another copy or an older backup",
        path.display()
    ))
}
