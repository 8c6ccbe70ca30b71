//! The format of metadata snapshots, on disk and between nodes.
//!
//! ```text
//! metadata/snapshot   ┌──────────┬─────────┬───────┬────────┬───────────────────────────────┐
//!                     │ WALRSNAP │ version │ CRC32 │ length │ meta and state as packed JSON │
//!                     │          │ u32     │ u32   │ u64    │ `length` bytes                │
//!                     └──────────┴─────────┴───────┴────────┴───────────────────────────────┘
//! ```
//! Integers are little-endian. The CRC covers the length and the JSON. Any bytes after that are left over from an older
//! snapshot (see [`walrus_common::platform::atomic_file`]). Snapshots are sent to other nodes as the same packed JSON
//! (see [`crate::raft::compression`]).

use std::path::Path;
use std::{fs, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use walrus_common::level::{Level, LevelTracker};
use walrus_common::platform::atomic_file;
use walrus_metadata::state::State;

use crate::MetadataError;
use crate::raft::compression::unpack;
use crate::raft::log::file::{VERSION, check_version, crc, u32_at, u64_at};
use crate::raft::messages::SnapshotHeader;
use crate::raft::types::SnapshotMeta;

const MAGIC: &[u8; 8] = b"WALRSNAP";
pub(super) const HEADER_BYTES: usize = 24;
/// Minimum space preallocated for the next snapshot, so that the log can still be purged when the disk is full.
const RESERVED_BYTES_MIN: u64 = if cfg!(feature = "sim") { 16 << 10 } else { 1 << 20 };

/// The body of a placeholder file that only reserves space.
const PLACEHOLDER: &[u8] = b"";

/// A snapshot's metadata and encoded body.
pub(super) type StoredSnapshot = (SnapshotMeta, Vec<u8>);

/// The body of a snapshot, as stored and sent.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Content {
    pub(super) meta: SnapshotHeader,
    /// 32 hex digits.
    pub(super) cluster_id: Option<String>,
    pub(super) state: State,
}

/// The fields of [`Content`] that are needed before the state is decoded.
#[derive(Deserialize)]
pub(super) struct OnlyMeta {
    pub(super) meta: SnapshotHeader,
    pub(super) cluster_id: Option<String>,
    pub(super) state: OnlyLevel,
}

/// The one field of [`State`] that every release can decode, whichever release wrote it.
#[derive(Deserialize)]
pub(super) struct OnlyLevel {
    pub(super) level: Level,
}

pub(super) fn decode<T: DeserializeOwned>(body: &[u8]) -> io::Result<T> {
    Ok(serde_json::from_slice(&unpack(body)?)?)
}

/// Reserves disk space for snapshots. On the first start that is two files: the current snapshot and the next.
pub(super) fn reserve_space(path: &Path) -> io::Result<()> {
    atomic_file::reserve_spare(path, RESERVED_BYTES_MIN)?;
    let is_there = fs::metadata(path).is_ok_and(|file| file.len() > 0);
    if is_there { Ok(()) } else { write_snapshot(path, PLACEHOLDER) }
}

pub(super) fn write_snapshot(path: &Path, body: &[u8]) -> io::Result<()> {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(MAGIC);
    header[8..12].copy_from_slice(&VERSION.to_le_bytes());
    header[16..24].copy_from_slice(&(body.len() as u64).to_le_bytes());
    let mut covered = header[16..].to_vec();
    covered.extend_from_slice(body);
    header[12..16].copy_from_slice(&crc(&covered).to_le_bytes());
    let content = [&header[..16], &covered].concat();
    // Reserve twice the size, because the state may grow while the disk is full.
    atomic_file::replace(path, &content, RESERVED_BYTES_MIN.max(2 * content.len() as u64))
}

/// Reads the snapshot, if there is one, and the id of its cluster.
pub(super) fn read_snapshot(
    path: &Path,
    level: &LevelTracker,
) -> Result<(Option<StoredSnapshot>, Option<String>), MetadataError> {
    let mut bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((None, None)),
        Err(error) => return Err(MetadataError::io("read", path, error)),
    };
    // Treat an empty file as no snapshot. The caller fails if the log has been purged and therefore needs one.
    if bytes.is_empty() {
        return Ok((None, None));
    }
    if bytes.len() < HEADER_BYTES || bytes[..8] != *MAGIC {
        return Err(MetadataError::corrupt(path, "it is not a metadata snapshot"));
    }
    let found = u32_at(&bytes, 8);
    check_version(path, found)?;
    let whole = u64_at(&bytes, 16) <= (bytes.len() - HEADER_BYTES) as u64;
    if whole {
        bytes.truncate(HEADER_BYTES + u64_at(&bytes, 16) as usize);
    }
    if !whole || crc(&bytes[16..]) != u32_at(&bytes, 12) {
        return Err(MetadataError::corrupt(path, "checksum mismatch"));
    }
    let body = bytes.split_off(HEADER_BYTES);
    if body == PLACEHOLDER {
        return Ok((None, None));
    }
    let content: OnlyMeta = decode(&body).map_err(|error| MetadataError::corrupt(path, &error.to_string()))?;
    level.check_reached(content.state.level)?;
    Ok((Some((content.meta.into(), body)), content.cluster_id))
}
