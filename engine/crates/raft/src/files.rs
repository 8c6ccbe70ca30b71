//! Opens the files of the metadata directory, and checks that they belong together.

use std::fs;
use std::path::{Path, PathBuf};

use walrus_common::platform::atomic_file::sync_parent;

use crate::identity::{self, Identity, MISMATCH, Origin};
use crate::raft::log::{RaftLog, file};
use crate::raft::state_machine::StateMachine;
use crate::{MetadataError, Setup, offline};

/// The metadata files. They are opened before any task starts, so that corruption is reported immediately.
pub(crate) struct Files {
    pub(crate) identity_path: PathBuf,
    pub(crate) identity: Option<Identity>,
    /// The address of a member, if the metadata has been set aside and the node has yet to rejoin.
    pub(crate) rejoin_at: Option<String>,
    pub(crate) log: RaftLog,
    pub(crate) machine: StateMachine,
}

impl Files {
    pub(crate) fn open(setup: &Setup) -> Result<Self, MetadataError> {
        let dir = &setup.dir;
        set_aside_if_replaced(setup)?;
        fs::create_dir_all(dir).map_err(|error| MetadataError::io("create", dir, error))?;
        offline::check_replacement(dir, setup.member.as_ref())?;
        offline::complete_replacement(dir)?;
        let identity_path = identity::path_in(dir);
        let log_path = dir.join("log");
        let snapshot_path = dir.join("snapshot");

        let identity = Identity::read(&identity_path)?;
        if let Some(identity) = &identity {
            if identity.node_id != setup.node_id {
                return Err(MetadataError::OtherNode { path: dir.clone(), node_id: identity.node_id });
            }
            identity.check(&identity_path, setup.member.as_ref())?;
            match file::read_stamp(&log_path)? {
                None => return Err(MetadataError::forgotten(&log_path, "is missing or empty")),
                found if !setup.stamp.accepts(found) => return Err(MetadataError::forgotten(&log_path, MISMATCH)),
                _ => {}
            }
        }

        // Open the snapshot first. Its feature level shows whether this release can decode the log, which gives a
        // clearer error than a failure to decode it.
        let machine = StateMachine::open(&snapshot_path, setup.levels)?;
        let log = RaftLog::open(&log_path)?;
        file::write_stamp(&log_path, setup.stamp.now)?;

        match &identity {
            None if !log.is_pristine() => return Err(MetadataError::forgotten(&identity_path, "is missing")),
            Some(is) if is.origin == Origin::Founder && log.is_pristine() => {
                return Err(MetadataError::forgotten(&log_path, "has no entries"));
            }
            Some(is) if !machine.belongs_to(&is.member().cluster_id) => {
                return Err(MetadataError::forgotten(&snapshot_path, "belongs to another cluster"));
            }
            _ => {}
        }
        if machine.view().snapshot_index() < log.purged_index() {
            return Err(MetadataError::forgotten(&snapshot_path, "is missing or older than the Raft log"));
        }

        let rejoin_at = match (&identity, &setup.member) {
            (None, Some(last)) => Identity::read(&identity::path_in(&aside(dir, last.generation)))?,
            _ => None,
        };
        let rejoin_at = rejoin_at.and_then(|former| former.replaced_by);
        Ok(Files { identity_path, identity, rejoin_at, log, machine })
    }
}

/// Returns where the metadata of a replaced generation is kept.
fn aside(dir: &Path, generation: u64) -> PathBuf {
    dir.with_extension(format!("replaced-{generation}"))
}

/// Returns true if the metadata of a generation before this one has been set aside, and is still there.
pub(crate) fn has_been_replaced(dir: &Path, generation: u64) -> bool {
    (0..generation).any(|earlier| aside(dir, earlier).exists())
}

/// Moves the metadata aside if the cluster has given the node id to a later generation. The vote and the log belong to
/// a Raft id that never counts again, so the node rejoins under a new one (`tla/Membership.tla`). Its records stay.
fn set_aside_if_replaced(setup: &Setup) -> Result<(), MetadataError> {
    let dir = &setup.dir;
    let path = identity::path_in(dir);
    // A damaged file gets its error later, after an interrupted `force-new-cluster` has had the chance to replace it.
    let Ok(Some(identity)) = Identity::read(&path) else { return Ok(()) };
    if identity.replaced_by.is_none() || identity.node_id != setup.node_id {
        return Ok(());
    }
    identity.check(&path, setup.member.as_ref())?;

    let aside = aside(dir, identity.generation);
    let moved = fs::rename(dir, &aside).and_then(|()| sync_parent(dir));
    moved.map_err(|error| MetadataError::io("move the metadata to", &aside, error))?;
    tracing::warn!(path = %aside.display(), "moved the outdated metadata aside; rejoining with the local records");
    Ok(())
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use super::*;

    #[test]
    fn a_rejoin_is_remembered_while_the_replaced_metadata_exists() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let dir = root.path().join("metadata");
        assert!(!has_been_replaced(&dir, 2));
        fs::create_dir(root.path().join("metadata.replaced-0")).expect("the directory is writable");
        assert!(has_been_replaced(&dir, 2));
    }
}
