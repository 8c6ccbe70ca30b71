//! The store's error type.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use walrus_common::types::SegmentUid;

use crate::format::{STORE_VERSION, STORE_VERSION_MIN};

/// An error from the store. It is `Clone` because one failed write is reported to many waiters.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The device is out of space. The rejected records are not stored.
    #[error("the disk is full; grow it, or move other files off it")]
    DiskFull,
    /// A quota allows no more bytes or files. The rejected records are not stored.
    #[error("the disk quota is used up; raise the quota of the node's user, group or project")]
    QuotaExceeded,
    /// The file system can hold no more files. The rejected records are not stored.
    #[error("the file system has no inode left (see `df -i`); grow it, or move other files off it")]
    NoInodes,
    /// Writes fail for another reason than a shortage.
    #[error("writes to {dir} fail: {reason}; {remedy}")]
    Unwritable {
        /// The directory of the segments.
        dir: Arc<str>,
        /// The error of the system.
        reason: Arc<str>,
        remedy: &'static str,
    },
    /// The process or the system is out of file descriptors. The rejected records are not stored.
    #[error("no file descriptor is left; raise the limit (ulimit -n)")]
    TooManyFiles,
    /// The write buffer pool is exhausted. Retry after [`crate::Store::pool_available`].
    #[error("the write buffers are full")]
    PoolEmpty,
    /// One append is larger than the write buffers allow.
    #[error("an append of {bytes} bytes exceeds the limit of {limit}; split it or increase the write buffer size")]
    TooLarge {
        bytes: usize,
        /// Maximum size of an append, in bytes.
        limit: usize,
    },
    /// The segment is full, fenced or being sealed.
    #[error("the segment is closed for appends")]
    Closed,
    /// An earlier write or fsync failed. The segment must be sealed.
    #[error("segment {uid} failed: {reason}")]
    Poisoned {
        uid: SegmentUid,
        /// The first failure.
        reason: Arc<str>,
    },
    /// The segment was sealed before these records, so they are definitely not stored.
    #[error("segment {uid} was sealed before these records; they are not stored")]
    Cut { uid: SegmentUid },
    /// Too few replicas responded in time. The records may or may not be stored.
    #[error("segment {uid}: timed out waiting for enough replicas to store the records")]
    Undecided { uid: SegmentUid },
    /// The stored bytes differ from what was written.
    #[error("segment {uid}: records {first_index}..{end_index} are corrupt: {reason}")]
    Corrupt {
        uid: SegmentUid,
        /// Index of the first corrupt record.
        first_index: u64,
        /// Index after the last corrupt record.
        end_index: u64,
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
    /// The directory has data, but its `store.json` is missing, empty or corrupt.
    #[error(
        "{path} {found}, so the data directory cannot be identified. Restore the file. In a cluster, you can instead \
         move the data directory away and start with --join to copy the records from the other nodes"
    )]
    IdentityLost {
        /// Path of `store.json`.
        path: PathBuf,
        /// The problem, as a phrase such as "is empty".
        found: &'static str,
    },
    /// A file or the segment directory is missing, older than the rest, or from another node.
    #[error(
        "{path} does not match store.json: one of them is missing, restored from a backup, or from another node. \
         Acknowledged records may be lost. Restore the matching file. In a cluster, you can instead move the data \
         directory away and start with --join to copy the records from the other nodes. On a single node, remove \
         `stamp` from store.json to accept the possible loss and continue"
    )]
    StampMismatch {
        /// The file or directory that does not match.
        path: PathBuf,
    },
    /// The segment directory has files of another data directory. Nothing in it was changed.
    #[error(
        "another node or cluster has written {path} (files like it: {count}), as when a backup is unpacked over \
         another installation. Restore the backup into an empty directory, or move those files out of the data \
         directory; `walrus verify` lists them"
    )]
    ForeignFiles {
        /// The first of them.
        path: PathBuf,
        count: usize,
    },
    /// The directory has a format that this release does not know. Nothing in it was changed.
    #[error(
        "{path} has store format {found}, but this release reads only formats {STORE_VERSION_MIN} to {STORE_VERSION}. \
         No file was changed. Run the release that has written this directory; see docs/operating.md#upgrades"
    )]
    UnknownFormat {
        /// Path of `store.json`.
        path: PathBuf,
        /// The directory's version.
        found: u32,
    },
    /// Any other I/O error.
    #[error("{what}: {error}")]
    Io {
        /// The operation that failed, including the path if there is one.
        what: Arc<str>,
        error: Arc<io::Error>,
    },
}

impl StoreError {
    /// Returns true if the segment accepts no more records. The other errors only report the outcome of one append.
    pub fn ends_segment(&self) -> bool {
        !matches!(self, StoreError::Cut { .. } | StoreError::Undecided { .. })
    }

    pub(crate) fn stamp_mismatch(path: &Path) -> Self {
        StoreError::StampMismatch { path: path.to_owned() }
    }

    /// Returns true if a resource is exhausted that may become available again.
    pub fn is_shortage(&self) -> bool {
        self.is_lack_of_space() || matches!(self, StoreError::TooManyFiles)
    }

    /// Returns true if the file system has no more bytes, inodes or quota to give.
    pub fn is_lack_of_space(&self) -> bool {
        matches!(self, StoreError::DiskFull | StoreError::QuotaExceeded | StoreError::NoInodes)
    }

    /// Returns true if the device has failed to read or write (`EIO`).
    pub fn is_device_error(&self) -> bool {
        matches!(self, StoreError::Io { error, .. } if crate::recovery::salvage::is_unreadable(error))
    }

    /// Returns true if the process may not access a file.
    pub fn is_permission_denied(&self) -> bool {
        matches!(self, StoreError::Io { error, .. } if error.kind() == io::ErrorKind::PermissionDenied)
    }

    /// Returns the shortage that `error` stands for, if any.
    pub(crate) fn shortage(error: &io::Error) -> Option<Self> {
        match error.raw_os_error()? {
            libc::ENOSPC => Some(StoreError::DiskFull),
            libc::EDQUOT => Some(StoreError::QuotaExceeded),
            libc::EMFILE | libc::ENFILE => Some(StoreError::TooManyFiles),
            _ => None,
        }
    }

    /// Returns the cause of a failed write to a file in `dir`, with a remedy that deletes no record.
    pub(crate) fn of_write(dir: &Path, error: &io::Error) -> Self {
        // The system gives the same error for a lack of bytes and of inodes.
        let lacks_inodes = || rustix::fs::statvfs(dir).is_ok_and(|stats| stats.f_files > 0 && stats.f_favail == 0);
        match StoreError::shortage(error) {
            Some(StoreError::DiskFull) if lacks_inodes() => return StoreError::NoInodes,
            Some(shortage) => return shortage,
            None => {}
        }

        let remedy = match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory | io::ErrorKind::StaleNetworkFileHandle => {
                "put the data directory back or mount its volume, then restart the node"
            }
            io::ErrorKind::ReadOnlyFilesystem => "find the reason with `dmesg`, then mount the file system writable",
            io::ErrorKind::PermissionDenied => "let the node's user write to the directory and its files",
            io::ErrorKind::FileTooLarge => "raise the limit on the size of files (ulimit -f)",
            _ => "check the device and its file system with `dmesg`",
        };
        StoreError::Unwritable { dir: dir.display().to_string().into(), reason: error.to_string().into(), remedy }
    }

    pub(crate) fn io(what: impl Into<Arc<str>>, error: io::Error) -> Self {
        if let Some(full) = StoreError::shortage(&error).filter(StoreError::is_lack_of_space) {
            return full;
        }
        StoreError::Io { what: what.into(), error: Arc::new(error) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refused_access_is_a_missing_permission() {
        let is_denied = |code| StoreError::io("open", io::Error::from_raw_os_error(code)).is_permission_denied();
        assert_eq!([libc::EACCES, libc::EPERM, libc::EIO, libc::ENOSPC].map(is_denied), [true, true, false, false]);
    }
}
