//! Detects files in a data directory that do not belong together. Every startup writes a new random *directory stamp*
//! to each of them; `store.json` calls it `mark`.
//!
//! ```text
//! start:  store.json {mark: B, earlier_mark: A} ─▶ all other parts get B ─▶ store.json {mark: B}
//! ```
//! A file that is missing, restored from a backup or taken from another node therefore has the wrong stamp or none. An
//! interrupted startup leaves both stamps valid, and the next startup continues with the same two.
//!
//! The segment directory has its stamp in a file of its own, so that a copy of the whole data directory is as good as
//! the original. A clean shutdown changes that file once more, which exposes a copy of the segments that was taken
//! while the node was still writing.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use walrus_common::platform::atomic_file::sync_parent;
use walrus_common::platform::disk::Disk;

use super::data_dir::Identity;
use crate::StoreError;
use crate::disk::segment_files;
use crate::write::journal;

const SEGMENTS_STAMP: &str = "segments/.stamp";

/// Creation times of the directories, in nanoseconds since the Unix epoch. Releases up to 0.2.0 record them instead of
/// stamping the segment directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CreationTimes {
    data: u64,
    segments: u64,
}

impl CreationTimes {
    /// Returns `None` if a directory is missing or the file system does not report creation times.
    fn of(dir: &Path) -> Option<Self> {
        Some(CreationTimes { data: creation_time(dir)?, segments: creation_time(&dir.join("segments"))? })
    }
}

fn creation_time(dir: &Path) -> Option<u64> {
    let made = fs::metadata(dir).and_then(|metadata| metadata.created()).ok()?;
    Some(made.duration_since(UNIX_EPOCH).ok()?.as_nanos() as u64)
}

/// Returns the contents of [`SEGMENTS_STAMP`]. They always have the same length.
pub(super) fn segments_stamp(stamp: u64, is_stopped: bool) -> String {
    format!("{stamp:016x} {}\n", if is_stopped { "stopped" } else { "running" })
}

/// Durably stamps the segment directory. Returns false on failure, and the next startup must then skip the check.
pub(super) fn stamp_segments(dir: &Path, stamp: u64, is_stopped: bool) -> bool {
    let path = dir.join(SEGMENTS_STAMP);
    let write = || {
        // Overwrite in place, which needs no free space. The write is within one sector, so it cannot be torn.
        let file = File::options().write(true).create(true).truncate(false).open(&path)?;
        let text = segments_stamp(stamp, is_stopped);
        file.write_all_at(text.as_bytes(), 0)?;
        file.set_len(text.len() as u64)?;
        file.sync_data()?;
        sync_parent(&path)
    };
    write().inspect_err(|error| tracing::warn!(path = %path.display(), %error, "failed to write the stamp")).is_ok()
}

/// Returns true if the segment directory is the one that the last incarnation left.
fn are_own_segments(identity: &Identity, dir: &Path) -> Result<bool, StoreError> {
    let stamp = identity.stamp();
    if stamp.before == 0 {
        return Ok(true);
    }
    if identity.segments_are_marked() {
        let path = dir.join(SEGMENTS_STAMP);
        let found = match fs::read(&path) {
            Ok(found) => found,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(StoreError::io(format!("reading {}", path.display()), error)),
        };
        let is = |stamp, is_stopped| found == segments_stamp(stamp, is_stopped).as_bytes();
        let matches = |stamp| is(stamp, true) || (is(stamp, false) && !identity.ended_cleanly());
        return Ok(matches(stamp.before) || matches(stamp.now));
    }
    let Some(known) = identity.creation_times() else { return Ok(true) };
    // A new creation time alone proves nothing, because copying changes it and so does overlayfs. If the directory is
    // empty too, its volume is probably not mounted.
    let segments = dir.join("segments");
    let is_new = CreationTimes::of(dir).is_some_and(|is| is.data == known.data && is.segments != known.segments);
    let is_empty = || segment_files::list(&segments).is_ok_and(|files| files.is_empty());
    Ok(segments.exists() && !(is_new && is_empty()))
}

/// Fails if a file is not the one that the last incarnation left. `fences` is the stamp found in the `fences` file.
pub(crate) fn check(identity: &Identity, dir: &Path, fences: Option<u64>, disk: &dyn Disk) -> Result<(), StoreError> {
    if !are_own_segments(identity, dir)? {
        return Err(StoreError::stamp_mismatch(&dir.join("segments")));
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

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::{Store, StoreConfig};

    fn starts(dir: &Path) -> bool {
        match Store::open(StoreConfig::new(dir)) {
            Ok(store) => store.shutdown(),
            Err(StoreError::StampMismatch { path }) if path.ends_with("segments") => return false,
            Err(error) => panic!("{error}"),
        }
        true
    }

    #[test]
    fn segments_from_before_a_clean_shutdown_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(SEGMENTS_STAMP);
        let store = Store::open(StoreConfig::new(dir.path())).unwrap();
        let running = fs::read(&path).unwrap();
        store.shutdown();
        drop(store);
        let stopped = fs::read(&path).unwrap();
        fs::write(&path, running).unwrap();
        assert!(!starts(dir.path()));
        fs::write(&path, &stopped).unwrap();
        assert!(starts(dir.path()));
        fs::write(&path, stopped).unwrap();
        assert!(!starts(dir.path()), "the stamp is that of an earlier incarnation");
        fs::remove_file(&path).unwrap();
        assert!(!starts(dir.path()));
    }

    #[test]
    fn an_interrupted_startup_leaves_a_directory_that_starts() {
        let dir = tempfile::tempdir().unwrap();
        assert!(starts(dir.path()));
        let disk = std::sync::Arc::new(walrus_common::platform::disk::RealDisk);
        drop(Store::begin(StoreConfig::new(dir.path()), disk).unwrap());
        assert!(starts(dir.path()));
    }

    #[test]
    fn unstamped_segments_with_a_new_creation_time_are_rejected_only_if_there_are_none() {
        let dir = tempfile::tempdir().unwrap();
        assert!(starts(dir.path()));
        let Some(times) = CreationTimes::of(dir.path()) else { return println!("SKIPPED: needs creation times") };
        let starts_with = |births: CreationTimes| {
            let path = dir.path().join("store.json");
            let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
            record["segments_are_marked"] = false.into();
            record["births"] = serde_json::to_value(births).unwrap();
            fs::write(path, record.to_string()).unwrap();
            starts(dir.path())
        };
        assert!(starts_with(times));
        assert!(starts_with(CreationTimes { data: 1, segments: 1 }), "the whole directory was copied");
        assert!(!starts_with(CreationTimes { segments: 1, ..times }));
        fs::write(dir.path().join("segments/0000000000000001-0000000001.seg"), "").unwrap();
        assert!(starts_with(CreationTimes { segments: 1, ..times }));
        fs::remove_dir_all(dir.path().join("segments")).unwrap();
        assert!(!starts_with(times));
    }
}
