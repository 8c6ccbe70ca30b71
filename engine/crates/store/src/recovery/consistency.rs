//! Files of a data directory that do not belong together are noticed: each bears the mark of the last run.
//!
//! ```text
//! start:  store.json {mark: B, earlier_mark: A} ─▶ fences, journal, metadata/log get B ─▶ store.json {mark: B}
//! ```
//! So a file that is missing, older or from another node bears another mark, or none. A start that breaks
//! off on the way leaves both marks valid, and the next one goes on with the same two.
//!
//! The directory of segments bears none: what is in it may vanish with the power. It is known by the time at
//! which it was made.

use std::fs;
use std::path::Path;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use walrus_common::platform::disk::Disk;

use super::data_dir::Identity;
use crate::StoreError;
use crate::write::journal;

/// When directories were made, in nanoseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CreationTimes {
    /// The data directory.
    data: u64,
    /// The directory of segments in it.
    segments: u64,
}

impl CreationTimes {
    /// `None`: one is missing, or the file system does not say.
    pub(crate) fn of(dir: &Path) -> Option<Self> {
        Some(CreationTimes { data: birth(dir)?, segments: birth(&dir.join("segments"))? })
    }
}

fn birth(dir: &Path) -> Option<u64> {
    let made = fs::metadata(dir).and_then(|metadata| metadata.created()).ok()?;
    Some(made.duration_since(UNIX_EPOCH).ok()?.as_nanos() as u64)
}

/// Refuses a directory in which something is not what the last run left. `fences`: the mark found there.
pub(crate) fn check(identity: &Identity, dir: &Path, fences: Option<u64>, disk: &dyn Disk) -> Result<(), StoreError> {
    let segments = dir.join("segments");
    if let Some(known) = identity.creation_times() {
        // A data directory that was moved as a whole is another one, and all in it is.
        let replaced = CreationTimes::of(dir).is_some_and(|is| is.data == known.data && is.segments != known.segments);
        if replaced || !segments.exists() {
            return Err(StoreError::not_of_last_run(&segments));
        }
    }
    if !identity.mark().takes(fences) {
        return Err(StoreError::not_of_last_run(&dir.join("fences")));
    }
    let path = dir.join("journal");
    if identity.needs_journal() && !journal::is_marked(&path, identity.journal_id(), disk) {
        return Err(StoreError::not_of_last_run(&path));
    }
    Ok(())
}
