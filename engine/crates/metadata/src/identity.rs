//! The identity file, `metadata/cluster.json`: the cluster, node id and generation of a data directory.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use walrus_common::platform::atomic_file;
use walrus_common::types::{Member, NodeId};
use walrus_peer::handshake::Membership;

use crate::MetadataError;

/// Format version of the file.
const VERSION: u32 = 2;

/// Returns the path of the identity file in the metadata directory.
pub(crate) fn path_in(dir: &Path) -> PathBuf {
    dir.join("cluster.json")
}

/// Persists that the member at `address` has claimed this node. See [`Identity::claimed_by`].
pub(crate) fn record_claim(path: &Path, address: &str) -> Result<(), MetadataError> {
    match Identity::read(path)? {
        Some(identity) => Identity { claimed_by: Some(address.to_owned()), ..identity }.write(path),
        None => Ok(()),
    }
}

/// How the directory became part of its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Origin {
    /// It is founding a cluster. The first Raft entry may not be written yet.
    Founding,
    /// It founded the cluster.
    Founder,
    /// It joined an existing cluster.
    Joined,
}

/// Contents of the identity file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    format_version: u32,
    /// 32 hex digits.
    cluster_id: String,
    pub(crate) node_id: NodeId,
    pub(crate) generation: u64,
    pub(crate) origin: Origin,
    /// Address of a member of another cluster that has claimed this node. If set, the directory founded its cluster by
    /// mistake and never serves again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) claimed_by: Option<String>,
}

impl Identity {
    pub(crate) fn new(cluster_id: u128, node_id: NodeId, generation: u64, origin: Origin) -> Self {
        let cluster_id = format!("{cluster_id:032x}");
        Identity { format_version: VERSION, cluster_id, node_id, generation, origin, claimed_by: None }
    }

    pub(crate) fn with_origin(self, origin: Origin) -> Self {
        Identity { origin, ..self }
    }

    /// Returns the cluster id and generation in the form that the store persists.
    pub(crate) fn member(&self) -> Member {
        Member { cluster_id: self.cluster_id.clone(), generation: self.generation }
    }

    /// Returns the cluster id and generation in the form that the handshake uses.
    pub(crate) fn membership(&self) -> Membership {
        Membership { cluster_id: self.cluster_id(), generation: self.generation }
    }

    pub(crate) fn cluster_id(&self) -> u128 {
        u128::from_str_radix(&self.cluster_id, 16).unwrap_or(0)
    }

    /// Reads the file. Returns `None` if it does not exist.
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
            return Err(MetadataError::corrupt(path, "invalid cluster id"));
        }
        Ok(Some(identity))
    }

    /// Replaces the file atomically and durably.
    pub(crate) fn write(&self, path: &Path) -> Result<(), MetadataError> {
        let text = serde_json::to_vec_pretty(self).map_err(io::Error::from);
        text.and_then(|text| atomic_file::replace_text(path, text))
            .map_err(|error| MetadataError::io("write", path, error))
    }
}
