//! Which cluster a data directory belongs to, and as whom: `metadata/cluster.json`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use walrus_common::platform::atomic_file;
use walrus_common::types::Member;
use walrus_peer::handshake::Membership;

use crate::MetadataError;

/// Version of the file's format.
const VERSION: u32 = 2;

/// The file in the metadata's directory.
pub(crate) fn path_in(dir: &Path) -> PathBuf {
    dir.join("cluster.json")
}

/// Writes down that the member at `address` has called this node its own: see [`Identity::claimed_by`].
pub(crate) fn give_up(path: &Path, address: &str) -> Result<(), MetadataError> {
    match Identity::read(path)? {
        Some(identity) => Identity { claimed_by: Some(address.to_owned()), ..identity }.write(path),
        None => Ok(()),
    }
}

/// How a directory came to its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Origin {
    /// It is making a cluster of itself; the first entry may not be written yet.
    Founding,
    /// It made the cluster.
    Founder,
    /// It was let in.
    Joined,
}

/// Contents of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    format_version: u32,
    /// 32 hex digits.
    cluster_id: String,
    pub(crate) node_id: u64,
    pub(crate) generation: u64,
    pub(crate) origin: Origin,
    /// A member of another cluster, at this address, has called this node its own: the directory's
    /// cluster was founded by mistake and never serves again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) claimed_by: Option<String>,
}

impl Identity {
    pub(crate) fn new(cluster_id: u128, node_id: u64, generation: u64, origin: Origin) -> Self {
        let cluster_id = format!("{cluster_id:032x}");
        Identity { format_version: VERSION, cluster_id, node_id, generation, origin, claimed_by: None }
    }

    /// The same, with another origin.
    pub(crate) fn with_origin(self, origin: Origin) -> Self {
        Identity { origin, ..self }
    }

    /// As whom the node is a member.
    pub(crate) fn member(&self) -> Member {
        Member { cluster_id: self.cluster_id.clone(), generation: self.generation }
    }

    /// The same, as other nodes hear it.
    pub(crate) fn membership(&self) -> Membership {
        Membership { cluster_id: self.cluster_id(), generation: self.generation }
    }

    pub(crate) fn cluster_id(&self) -> u128 {
        u128::from_str_radix(&self.cluster_id, 16).unwrap_or(0)
    }

    /// Reads it; `None` for an empty directory.
    pub(crate) fn read(path: &Path) -> Result<Option<Self>, MetadataError> {
        let bytes = match fs::read(path) {
            Ok(bytes) if bytes.is_empty() => return Err(MetadataError::forgotten(path, "is empty")),
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(MetadataError::io("read", path, error)),
        };
        let identity: Identity =
            serde_json::from_slice(&bytes).map_err(|error| MetadataError::corrupt(path, &error.to_string()))?;
        if identity.format_version != VERSION {
            let (path, found) = (path.to_owned(), identity.format_version);
            return Err(MetadataError::Version { path, found, wanted: VERSION });
        }
        if identity.cluster_id() == 0 {
            return Err(MetadataError::corrupt(path, "its cluster id is not one"));
        }
        Ok(Some(identity))
    }

    /// Writes it durably.
    pub(crate) fn write(&self, path: &Path) -> Result<(), MetadataError> {
        let text = serde_json::to_vec_pretty(self).map_err(io::Error::from);
        text.and_then(|text| atomic_file::replace_text(path, text))
            .map_err(|error| MetadataError::io("write", path, error))
    }
}
