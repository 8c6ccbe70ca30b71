//! The log's error type.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use walrus_store::StoreError;
use walrus_store::format::{STORE_VERSION, STORE_VERSION_MIN};

/// An error from a [`Log`](crate::Log) or one of its topics.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An option or argument is invalid. Nothing was changed.
    #[error("{0}")]
    Invalid(String),
    /// The directory is already open, in this process or another.
    #[error("the log in {dir} is already open in process {pid}; close it there, or choose another directory")]
    InUse {
        /// The log's directory.
        dir: PathBuf,
        /// The id of the process that has it open, or 0 if that is unknown.
        pid: u32,
    },
    /// The directory belongs to a Walrus broker. Nothing in it was changed.
    #[error("{dir} is the data directory of a Walrus broker; connect with a client, or choose another directory")]
    BrokerDirectory {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory has the format of an earlier or a later release. Nothing in it was changed.
    #[error(
        "{path} has store format {found}, but this library reads only formats {STORE_VERSION_MIN} to {STORE_VERSION}. \
         No file was changed. Read the records with the release that wrote them, and append them to a log in a new \
         directory; see docs/operating.md#upgrades"
    )]
    UnsupportedFormat {
        /// The file that records the format.
        path: PathBuf,
        /// The directory's format.
        found: u32,
    },
    /// A file is missing, is older than the others, or belongs to another log.
    #[error("{path} is missing or does not match the log's other files; restore one backup into an empty directory")]
    Mismatch {
        /// The file that does not match.
        path: PathBuf,
    },
    /// The log has been closed.
    #[error("the log is closed; open it again and get a new handle to the topic")]
    Closed,
    /// The topic has been deleted.
    #[error("the topic was deleted; create it again and use the new handle")]
    Deleted,
    /// Retention has deleted the offset, or the topic has not reached it.
    #[error("offset {offset} is out of range; read from an offset between {start_offset} and {end_offset}")]
    OutOfRange {
        /// The requested offset.
        offset: u64,
        /// The topic's [start offset](crate::Topic::start_offset).
        start_offset: u64,
        /// The topic's [end offset](crate::Topic::end_offset).
        end_offset: u64,
    },
    /// Stored records are damaged.
    #[error("the records at offsets {offsets:?} are corrupt: {reason}; read from offset {} to skip them", offsets.end)]
    Corrupt {
        /// The offsets that cannot be read.
        offsets: Range<u64>,
        /// What is wrong with the stored bytes.
        reason: String,
    },
    /// A record or batch does not fit in the write buffer. Nothing was appended.
    #[error("an append of {bytes} bytes is too large; split it, or raise write_buffer_bytes to over twice that size")]
    TooLarge {
        /// Its size, including 4 bytes per record.
        bytes: usize,
    },
    /// The disk is full. A topic that could not be written to rejects appends until the log is opened again.
    #[error("the disk is full; free some space and open the log again")]
    DiskFull,
    /// Reading, writing or an fsync failed. A topic that could not be written to rejects appends until the log is
    /// opened again, and the records of the failed append may or may not be there afterwards.
    #[error("{0}; check the disk and open the log again")]
    Storage(Box<dyn std::error::Error + Send + Sync>),
}

impl Error {
    /// Converts an error of the store. This is not a `From`, so that the store stays out of the public API.
    pub(crate) fn from_store(error: StoreError) -> Self {
        match error {
            full if full.is_lack_of_space() => Error::DiskFull,
            StoreError::TooLarge { bytes, .. } => Error::TooLarge { bytes },
            StoreError::IdentityLost { path, .. }
            | StoreError::StampMismatch { path }
            | StoreError::ForeignFiles { path, .. } => Error::Mismatch { path },
            StoreError::UnknownFormat { path, found } => Error::UnsupportedFormat { path, found },
            other => Error::Storage(other.into()),
        }
    }

    pub(crate) fn io(action: &str, path: &Path, error: &io::Error) -> Self {
        if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            return Error::DiskFull;
        }
        Error::Storage(format!("failed to {action} {}: {error}", path.display()).into())
    }
}
