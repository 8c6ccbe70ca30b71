//! Keeps the files of deleted segments while busy partitions can reuse them, and prepares one as a spare file.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::types::{PartitionId, SegmentUid};

use super::blank_header_page;
use crate::Shared;
use crate::write::spare::HALF_BYTES_MIN;

/// Retention sometimes deletes two segments of a partition between two of its rollovers.
const FILES_PER_PARTITION: usize = 2;
/// The files take at most this fraction of the space that would be available without them.
const SPACE_SHARE: u64 = 4;

/// The files that wait to be reused.
#[derive(Debug, Default)]
pub(crate) struct Expired {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The oldest comes first.
    files: VecDeque<ExpiredFile>,
    /// When each busy partition last asked for a file. Without one, no file is kept.
    busy: BTreeMap<PartitionId, Instant>,
}

#[derive(Debug)]
struct ExpiredFile {
    path: PathBuf,
    bytes: u64,
    since: Instant,
}

impl Expired {
    /// Takes the file of a deleted segment if it is likely to be reused. Otherwise returns false, and the caller must
    /// delete it. Blocks.
    pub(crate) fn keep(&self, shared: &Shared, uid: SegmentUid) -> bool {
        let state = self.state.lock();
        if state.files.len() >= FILES_PER_PARTITION * state.busy.len() {
            return false;
        }
        let kept_bytes: u64 = state.files.iter().map(|file| file.bytes).sum();
        drop(state);
        let Ok(file) = fs::metadata(shared.files.path(uid)) else { return false };
        let bytes = file.len();
        let has_space = kept_bytes + bytes <= shared.space.available(shared).saturating_add(kept_bytes) / SPACE_SHARE;
        // A second link belongs to an operator or to a backup, whose copy must not change.
        if bytes < HALF_BYTES_MIN || !has_space || file.nlink() > 1 {
            return false;
        }
        let Ok(path) = shared.files.retire(uid) else { return false };
        self.state.lock().files.push_back(ExpiredFile { path, bytes, since: Instant::now() });
        true
    }

    /// Makes an expired file the spare file of segment `uid`, if there is one that can be overwritten. Returns it and
    /// its length, which is at most `bytes_max`. Blocks.
    pub(crate) fn take(&self, shared: &Shared, uid: SegmentUid, bytes_max: u64) -> Option<(File, u64)> {
        let mut state = self.state.lock();
        state.busy.insert(uid.partition_id, Instant::now());
        let expired = state.files.pop_front()?;
        drop(state);
        if shared.files.rename_to_reused(&expired.path, uid).is_err() {
            shared.files.discard(&expired.path);
            return None;
        }
        let path = shared.files.reused_path(uid);
        let length = expired.bytes.min(bytes_max);
        match prepare(shared, &path, length) {
            Ok(file) => Some((file, length)),
            Err(error) => {
                tracing::debug!(segment = %uid, %error, "failed to reuse an expired file");
                shared.files.discard(&path);
                None
            }
        }
    }

    /// Gives up the files whose wait began at a time that `is_due`, and returns their paths.
    pub(crate) fn release_if(&self, is_due: impl Fn(Instant) -> bool) -> Vec<PathBuf> {
        let mut state = self.state.lock();
        state.busy.retain(|_, asked| !is_due(*asked));
        let count = state.files.partition_point(|file| is_due(file.since));
        state.files.drain(..count).map(|file| file.path).collect()
    }
}

/// Gives an expired file its new length and a durable reuse mark.
fn prepare(shared: &Shared, path: &Path, length: u64) -> io::Result<File> {
    let file = File::options().read(true).write(true).open(path)?;
    if !shared.disk.prepare_overwrite(&file) {
        return Err(io::Error::other("it is still in use, or its file system does not overwrite in place"));
    }
    // Otherwise a power failure could give the file its old name back, with the contents of another segment.
    shared.files.sync_dir()?;
    file.set_len(length)?;
    shared.disk.write(&file, 0, &mut [IoSlice::new(&blank_header_page())], true)?;
    Ok(file)
}
