//! What a run of the store begins with: its directory, and what the run before has left there.

use std::collections::HashSet;
use std::sync::Arc;

use walrus_common::platform::disk::Disk;
use walrus_common::platform::fd_limit;
use walrus_common::types::{Durability, SegmentUid};

use super::consistency;
use super::data_dir::Identity;
use crate::disk::segment_files::Files;
use crate::replica::fences;
use crate::replica::fences::Fences;
use crate::write::journal;
use crate::{Health, StoreConfig, StoreError, recovery};

/// The data directory, locked, with the journal replayed.
pub(crate) struct Start {
    pub(crate) identity: Identity,
    pub(crate) files: Files,
    pub(crate) fences: Fences,
    pub(crate) flushed: FlushedAtStart,
}

/// Files whose contents were on the device when this run began.
#[derive(Debug)]
pub(crate) enum FlushedAtStart {
    /// All: the machine has restarted, so that they were read from there.
    All,
    /// Those that the journal's replay has written to.
    Some(HashSet<SegmentUid>),
}

impl FlushedAtStart {
    pub(crate) fn has(&self, uid: SegmentUid) -> bool {
        match self {
            FlushedAtStart::All => true,
            FlushedAtStart::Some(segments) => segments.contains(&uid),
        }
    }
}

impl Start {
    /// Begins a run in the directory. Fails if another has it, or if it is not what the last run left.
    pub(crate) fn new(config: &StoreConfig, disk: &Arc<dyn Disk>, health: &Health) -> Result<Start, StoreError> {
        let identity = Identity::open(&config.data_dir, &**disk)?;
        let path = config.data_dir.join("segments");
        let promises_path = config.data_dir.join("fences");
        let promises = fences::read(&promises_path)
            .map_err(|error| StoreError::io(format!("reading {}", promises_path.display()), error))?;
        consistency::check(&identity, &config.data_dir, promises.mark, &**disk)?;
        let files = Files::open(path.clone(), fd_limit::for_files(fd_limit::limit()))
            .map_err(|error| StoreError::io(format!("opening {}", path.display()), error))?;
        let journal_path = config.data_dir.join("journal");
        // A journal that is not needed may be unreadable: most of its file is written once in a long while.
        let replayed = if identity.ended_cleanly() {
            journal::Replayed::default()
        } else {
            journal::replay(&journal_path, identity.journal_id(), &files, &**disk)?
        };
        if !replayed.segments.is_empty() {
            tracing::info!(segments = replayed.segments.len(), "replayed the journal");
        }
        let machine_crashed = identity.machine_crashed();
        let rebooted = identity.rebooted();
        // Without a crash of the machine the segments' own files have all that the journal does, once they are flushed.
        let suspect = replayed.is_torn && (machine_crashed || recovery::flush_all(&files, &**disk).is_err());
        identity.begin_run(suspect)?;
        let mark = identity.mark().now;
        let writes = Arc::clone(health.stall_detector(Durability::Synced));
        let fences = Fences::open(promises_path, promises, mark, identity.crashes(), Arc::clone(disk), writes)?;
        if identity.journal_is_torn() {
            tracing::warn!("the device cannot read all of the journal: synced records may be missing");
            fences.mark_all_suspect()?;
        }
        if replayed.is_torn {
            // Nothing in it counts any more, and its successor gets other sectors, or has these written to.
            let _ = std::fs::remove_file(&journal_path);
        }
        let flushed = if rebooted { FlushedAtStart::All } else { FlushedAtStart::Some(replayed.segments) };
        Ok(Start { identity, files, fences, flushed })
    }
}
