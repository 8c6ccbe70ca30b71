//! Store startup: locks and validates the data directory, replays the journal and loads the fence entries.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::disk::Disk;
use walrus_common::platform::fd_limit;
use walrus_common::types::{Durability, SegmentUid};

use super::data_dir::Identity;
use super::open_segments::OpenSegments;
use super::{consistency, read_footer};
use crate::disk::segment_files::Files;
use crate::replica::fences;
use crate::replica::fences::Fences;
use crate::write::journal::replay::{self, Replayed};
use crate::write::reuse;
use crate::{Health, StoreConfig, StoreError};

/// The data directory, locked, with the journal replayed.
pub(crate) struct Start {
    pub(crate) identity: Identity,
    pub(crate) files: Files,
    pub(crate) fences: Fences,
    pub(crate) flushed: FlushedAtStart,
    pub(crate) open_segments: OpenSegments,
}

/// The segment files whose contents are known to be durable at startup.
#[derive(Debug)]
pub(crate) enum FlushedAtStart {
    /// The machine has rebooted, so the contents of all other files come from the device.
    AllExcept(HashSet<SegmentUid>),
    /// Only the files that journal replay wrote and fsynced.
    Only(HashSet<SegmentUid>),
}

impl FlushedAtStart {
    pub(crate) fn has(&self, uid: SegmentUid) -> bool {
        match self {
            FlushedAtStart::AllExcept(segments) => !segments.contains(&uid),
            FlushedAtStart::Only(segments) => segments.contains(&uid),
        }
    }

    /// Excludes a segment that has failed. Its owner will reopen the file, and recovery would otherwise advance the
    /// flushed mark over this incarnation's writes without an fsync.
    pub(crate) fn exclude(&mut self, uid: SegmentUid) {
        match self {
            FlushedAtStart::AllExcept(segments) => segments.insert(uid),
            FlushedAtStart::Only(segments) => segments.remove(&uid),
        };
    }
}

impl Start {
    /// Starts a new incarnation in the directory. Fails if another process holds it or its files do not belong
    /// together.
    pub(crate) fn new(config: &StoreConfig, disk: &Arc<dyn Disk>, health: &Health) -> Result<Start, StoreError> {
        let identity = Identity::open(&config.data_dir, &**disk)?;
        let path = config.data_dir.join("segments");
        let fences_path = config.data_dir.join("fences");
        let stored_fences = fences::read(&fences_path)
            .map_err(|error| StoreError::io(format!("reading {}", fences_path.display()), error))?;
        consistency::check(&identity, &config.data_dir, stored_fences.stamp, &**disk)?;
        let files = Files::open(path.clone(), fd_limit::for_files(fd_limit::limit()))
            .map_err(|error| StoreError::io(format!("opening {}", path.display()), error))?;

        let journal_path = config.data_dir.join("journal");
        // Skip the journal after a clean shutdown. It is not needed, and its rarely written sectors may be unreadable.
        let replayed = if identity.ended_cleanly() || injected_bugs::is_on(Bug::JournalNotReplayed) {
            Replayed::default()
        } else {
            let is_open = |uid| stored_fences.entries.contains_key(&uid);
            replay::replay(&config.data_dir, &identity, &files, &**disk, is_open)?
        };
        if !replayed.segments.is_empty() {
            tracing::info!(segments = replayed.segments.len(), "replayed the journal");
        }

        let machine_crashed = identity.machine_crashed();
        let is_suspect = |uid| stored_fences.entries.get(&uid).is_some_and(|entry| entry.suspect);
        reuse::trim_at_startup(&files, &**disk, machine_crashed, is_suspect)
            .map_err(|error| StoreError::io(format!("truncating the reused files in {}", path.display()), error))?;

        #[cfg(feature = "sim")]
        walrus_common::sim::durability_check::started(walrus_common::platform::disk::address(disk), |uid| {
            Some(std::fs::metadata(files.path(uid)).ok()?.len())
        });

        let rebooted = identity.rebooted();
        // If the page cache survived, the segment files have every journaled batch and only need an fsync.
        let suspect = replayed.is_torn && (machine_crashed || fsync_all(&files, &**disk).is_err());
        // The next line replaces the journal id of the previous incarnation.
        let open_segments = OpenSegments::load(&config.data_dir, identity.journal_id());
        identity.begin_incarnation(suspect)?;

        let stamp = identity.stamp().now;
        let writes = Arc::clone(health.stall_detector(Durability::Synced));
        let fences = Fences::open(fences_path, stored_fences, stamp, identity.crashes(), Arc::clone(disk), writes)?;
        fences.record(replayed.failed, |entry| entry.suspect = true)?;
        replay::remove_former_files(&config.data_dir);

        if identity.journal_is_torn() {
            tracing::warn!("failed to read part of the journal; synced records may be lost");
            fences.mark_all_suspect()?;
        }
        if replayed.is_torn {
            // The file is no longer needed. A new one avoids the bad sectors or makes the device remap them.
            let _ = std::fs::remove_file(&journal_path);
        }

        let flushed =
            if rebooted { FlushedAtStart::AllExcept(HashSet::new()) } else { FlushedAtStart::Only(replayed.segments) };
        Ok(Start { identity, files, fences, flushed, open_segments })
    }
}

/// Fsyncs every segment file that an earlier incarnation may have left dirty. Files with a footer are already durable.
pub(crate) fn fsync_all(files: &Files, disk: &dyn Disk) -> io::Result<()> {
    for uid in files.list()? {
        let file = files.get(uid)?;
        // If the end of the file is unreadable, assume that it has no footer.
        if !matches!(read_footer(&file, disk, uid), Ok(Some(_))) {
            disk.flush(&file)?;
        }
    }
    Ok(())
}
