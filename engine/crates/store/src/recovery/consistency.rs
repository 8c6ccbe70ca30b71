//! Detects files in a data directory that do not belong together. Every startup writes a new random *directory stamp*
//! to each of them; `store.json` calls it `mark`.
//!
//! ```text
//! start:  store.json {mark: B, earlier_mark: A} ─▶ fences, journal, metadata/log get B ─▶ store.json {mark: B}
//! ```
//! A file that is missing, restored from a backup or taken from another node therefore has the wrong stamp or none. An
//! interrupted startup leaves both stamps valid, and the next startup continues with the same two.
//!
//! The segment directory has no stamp, because a power failure may legitimately remove files from it. It is identified
//! by its creation time.

use std::fs;
use std::path::Path;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use walrus_common::platform::disk::Disk;

use super::data_dir::Identity;
use crate::StoreError;
use crate::write::journal;

/// Creation times of the directories, in nanoseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CreationTimes {
    data: u64,
    segments: u64,
}

impl CreationTimes {
    /// Returns `None` if a directory is missing or the file system does not report creation times.
    pub(crate) fn of(dir: &Path) -> Option<Self> {
        Some(CreationTimes { data: creation_time(dir)?, segments: creation_time(&dir.join("segments"))? })
    }
}

fn creation_time(dir: &Path) -> Option<u64> {
    let made = fs::metadata(dir).and_then(|metadata| metadata.created()).ok()?;
    Some(made.duration_since(UNIX_EPOCH).ok()?.as_nanos() as u64)
}

/// Fails if a file is not the one that the last incarnation left. `fences` is the stamp found in the `fences` file.
pub(crate) fn check(identity: &Identity, dir: &Path, fences: Option<u64>, disk: &dyn Disk) -> Result<(), StoreError> {
    let segments = dir.join("segments");
    if let Some(known) = identity.creation_times() {
        // If both times changed, the entire data directory was moved, which is allowed.
        let replaced = CreationTimes::of(dir).is_some_and(|is| is.data == known.data && is.segments != known.segments);
        if replaced || !segments.exists() {
            return Err(StoreError::stamp_mismatch(&segments));
        }
    }
    if !identity.stamp().accepts(fences) {
        return Err(StoreError::stamp_mismatch(&dir.join("fences")));
    }
    let path = dir.join("journal");
    if identity.needs_journal() && !journal::is_marked(&path, identity.journal_id(), disk) {
        return Err(StoreError::stamp_mismatch(&path));
    }
    Ok(())
}
