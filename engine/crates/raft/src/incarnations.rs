//! Detects a data directory that is an earlier snapshot of itself, with the file `metadata/incarnations.json`.
//!
//! Such a directory is consistent, but lacks records that the node has acknowledged, and would assign their offsets
//! again. The cluster knows the node's last registered incarnation, and the directory lists those that ran on it.
//!
//! **Invariant:** an incarnation is in a valid list before it registers, and a list is first written only once it has
//! the registered incarnation. If the cluster names one that a valid list lacks, that one ran on a later state of the
//! directory. A list is valid if it has the [stamp](DirectoryStamp) of the previous start, so a start that did not
//! extend it, such as that of an older release, voids it.
//!
//! A snapshot that was taken since the node's last start has the registered incarnation, and passes.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use walrus_common::platform::{atomic_file, exec};
use walrus_common::types::{DirectoryStamp, Member};

use crate::MetadataError;

/// Number of incarnations that stay listed after a registration. The delayed request of an earlier one may still
/// replace it.
const KEPT: usize = 16;

/// Contents of the file.
#[derive(Clone, Serialize, Deserialize)]
struct List {
    member: Member,
    stamp: u64,
    /// Oldest first.
    ids: Vec<u64>,
}

/// The incarnations that have run on this data directory.
pub(crate) struct Incarnations {
    path: PathBuf,
    list: List,
    /// False if the earlier incarnations are unknown.
    is_valid: bool,
}

impl Incarnations {
    /// Reads the list in the metadata directory `dir`, and durably adds this incarnation if it is valid. Blocks.
    pub(crate) fn begin(dir: &Path, member: Member, stamp: DirectoryStamp, id: u64) -> Result<Self, MetadataError> {
        let path = dir.join("incarnations.json");
        let stored = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<List>(&bytes).ok());
        let is_current = |list: &List| list.member == member && stamp.before != 0 && stamp.accepts(Some(list.stamp));
        let earlier = stored.filter(is_current).map(|list| list.ids);

        let mut is_valid = earlier.is_some();
        let mut ids = earlier.unwrap_or_default();
        ids.push(id);
        let list = List { member, stamp: stamp.now, ids };

        // A node must be able to start on a full disk.
        is_valid = is_valid && write(&path, &list).is_ok();
        if !is_valid && path.exists() {
            let removed = fs::remove_file(&path).and_then(|()| atomic_file::sync_dir(dir));
            removed.map_err(|error| MetadataError::io("remove", &path, error))?;
        }
        Ok(Incarnations { path, list, is_valid })
    }

    /// Returns true if the list can tell which incarnations have run here.
    pub(crate) fn is_valid(&self) -> bool {
        self.is_valid
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.list.ids.contains(&id)
    }

    /// Starts or shortens the list, once this incarnation is registered.
    pub(crate) async fn settle(self) {
        let Incarnations { path, mut list, is_valid } = self;
        if is_valid && list.ids.len() < 2 * KEPT {
            return;
        }
        list.ids.drain(..list.ids.len().saturating_sub(KEPT));
        if let Ok(Err(error)) = exec::spawn_blocking(move || write(&path, &list)).await {
            tracing::warn!(%error, "failed to record this start, so a return to a snapshot may go unnoticed");
        }
    }
}

fn write(path: &Path, list: &List) -> io::Result<()> {
    atomic_file::replace_text(path, serde_json::to_vec(list)?)
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use super::*;

    fn begin(dir: &Path, before: u64, now: u64) -> Incarnations {
        let member = Member { cluster_id: "c".into(), generation: 0 };
        Incarnations::begin(dir, member, DirectoryStamp { now, before }, now).expect("the directory is writable")
    }

    #[tokio::test]
    async fn the_registered_incarnation_stays_listed_through_any_number_of_starts_without_a_majority() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        assert!(!begin(dir.path(), 0, 1).is_valid());
        let registered = begin(dir.path(), 1, 2);
        assert!(!registered.is_valid(), "the first start has not registered");
        registered.settle().await;
        for now in 3..3 * KEPT as u64 {
            let later = begin(dir.path(), now - 1, now);
            assert!(later.is_valid() && later.contains(2) && !later.contains(now + 1));
        }
    }

    #[tokio::test]
    async fn a_start_that_does_not_extend_the_list_voids_it() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        begin(dir.path(), 0, 1).settle().await;
        assert!(!begin(dir.path(), 2, 3).is_valid());
        assert!(!begin(dir.path(), 3, 4).is_valid());
    }
}
