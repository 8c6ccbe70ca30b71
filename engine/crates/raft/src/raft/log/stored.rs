//! Reads and creates the Raft log of a stopped node, without a writer thread.

use std::path::Path;

use super::file::LogFile;
use super::memory::Log;
use crate::MetadataError;
use crate::raft::types::{Entry, LogId, Vote};

/// The contents of a log file.
pub(crate) struct StoredLog {
    pub(crate) entries: Vec<Entry>,
    /// Index of the last purged entry, or 0.
    pub(crate) purged_index: u64,
    /// The last record of the file is invalid.
    pub(crate) is_torn: bool,
}

impl StoredLog {
    /// Reads and verifies the file without changing it.
    pub(crate) fn read(path: &Path) -> Result<Self, MetadataError> {
        let mut log = Log::default();
        let is_torn = LogFile::read(path, |kind, body| log.replay(kind, body))?;
        Ok(StoredLog { entries: log.read(&(..)), purged_index: log.purged.map_or(0, |id| id.index), is_torn })
    }
}

/// Durably creates a log whose entries up to `last` are committed and purged.
pub(crate) fn write_purged(path: &Path, last: LogId) -> Result<(), MetadataError> {
    let mut log = Log::default();
    log.vote = Some(Vote::new(last.leader_id.term, last.leader_id.node_id));
    log.committed = Some(last);
    log.purge(last);
    let mut file = LogFile::open(path, |_, _| Err("the file is not new".into()))?;
    log.whole()
        .and_then(|whole| file.checkpoint(&whole, &|| {}))
        .map_err(|error| MetadataError::io("write", path, error))
}
