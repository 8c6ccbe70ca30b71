//! What can go wrong in the store.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use walrus_common::types::SegmentUid;

/// Errors of the store. `Clone`, because one failed write answers many waiters.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The device has no space left. Nothing of the refused records is stored for good.
    #[error("the disk is full")]
    DiskFull,
    /// The process, or the machine, has no file descriptor left. Nothing of the refused records is stored
    /// for good.
    #[error("no file descriptor is left; raise the limit (ulimit -n)")]
    TooManyFiles,
    /// The write-buffer pool is used up; try again after [`Store::pool_available`].
    #[error("the write buffers are full")]
    PoolEmpty,
    /// One append is larger than the write buffers allow.
    #[error("an append of {bytes} bytes is above the limit of {limit}; split it or raise the write buffers")]
    TooLarge {
        /// Bytes of the append.
        bytes: usize,
        /// What the buffers allow.
        limit: usize,
    },
    /// The segment takes no more records (full or being sealed).
    #[error("the segment is closed for appends")]
    Closed,
    /// An earlier write or flush failed; the segment must be sealed.
    #[error("segment {uid} failed: {reason}")]
    Poisoned {
        /// Which segment.
        uid: SegmentUid,
        /// The first failure.
        reason: Arc<str>,
    },
    /// The segment was sealed before these records: they are not stored.
    #[error("segment {uid} ended before these records; they are not stored")]
    Cut {
        /// Which segment.
        uid: SegmentUid,
    },
    /// Too few copies answered in time; the records may be stored, or not.
    #[error("segment {uid}: too few copies have confirmed the records in time")]
    Undecided {
        /// Which segment.
        uid: SegmentUid,
    },
    /// Stored bytes are not what was written.
    #[error("segment {uid}: records {first_index}..{end_index} are damaged: {reason}")]
    Corrupt {
        /// Which segment.
        uid: SegmentUid,
        /// First record of the damaged range.
        first_index: u64,
        /// First record after it.
        end_index: u64,
        /// What was found.
        reason: Arc<str>,
    },
    /// The directory is used by another process.
    #[error("{path} is in use by another process (pid {pid}); stop it or choose another --data-dir")]
    InUse {
        /// The data directory.
        path: PathBuf,
        /// Process id found in the lock file, 0 if unknown.
        pid: u32,
    },
    /// The directory has lost the file that says which one it is.
    #[error(
        "{path} {found}, and nothing else says whose records these are. Put it back; or move the data directory away: \
         a member of a cluster that is started with --join then gets its records from the others"
    )]
    IdentityLost {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        found: &'static str,
    },
    /// A file, or the directory of segments, is missing, older than the rest, or from another node.
    #[error(
        "{path} and store.json beside it are not of the same run: one of them was lost, or comes from a backup or \
         another node, and what was acknowledged or promised may be missing. Put the right one back; or, in a cluster, move the data directory away \
         and start with --join: the others copy the records back. A node that is alone goes on with what is there \
         once `mark` is taken out of store.json; records may be lost then"
    )]
    NotOfLastRun {
        /// What was found in its place, or missed.
        path: PathBuf,
    },
    /// The directory was written by another version of the format.
    #[error(
        "{path} has store format {found}, this program reads format {wanted}; use the matching version or another --data-dir"
    )]
    Version {
        /// The data directory.
        path: PathBuf,
        /// Format version found.
        found: u32,
        /// Format version that this program reads.
        wanted: u32,
    },
    /// Any other I/O failure, with what was attempted.
    #[error("{what}: {error}")]
    Io {
        /// What was attempted, with the path.
        what: Arc<str>,
        /// What the system said.
        error: Arc<io::Error>,
    },
}

impl StoreError {
    /// Does a segment that answers so take no more records? (The others say only what became of
    /// some records.)
    pub fn ends_segment(&self) -> bool {
        !matches!(self, StoreError::Cut { .. } | StoreError::Undecided { .. })
    }

    pub(crate) fn not_of_last_run(path: &Path) -> Self {
        StoreError::NotOfLastRun { path: path.to_owned() }
    }

    /// Is there too little of something that may be there again later?
    pub fn is_shortage(&self) -> bool {
        matches!(self, StoreError::DiskFull | StoreError::TooManyFiles)
    }

    /// What a write has found used up, if that is why it failed.
    pub(crate) fn shortage(error: &io::Error) -> Option<Self> {
        match error.raw_os_error()? {
            libc::ENOSPC | libc::EDQUOT => Some(StoreError::DiskFull),
            libc::EMFILE | libc::ENFILE => Some(StoreError::TooManyFiles),
            _ => None,
        }
    }

    pub(crate) fn io(what: impl Into<Arc<str>>, error: io::Error) -> Self {
        if let Some(full @ StoreError::DiskFull) = StoreError::shortage(&error) {
            return full;
        }
        StoreError::Io { what: what.into(), error: Arc::new(error) }
    }
}
