//! `topic backup` and `topic restore`. The format and the guarantees are described in `docs/backup.md`.

mod access;
mod create;
mod files;
mod from_bucket;
mod groups;
mod manifest;
mod pace;
mod readers;
mod restore;
mod stable;
mod target;
mod topic_state;

use std::io;
use std::ops::Range;
use std::path::Path;

pub(crate) use self::create::BackupArgs;
pub(crate) use self::restore::RestoreArgs;
use super::progress::Progress;
use crate::failure::Failure;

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
