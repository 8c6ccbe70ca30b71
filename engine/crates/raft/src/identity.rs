//! The identity file, `metadata/cluster.json`: the cluster, node id and generation of a data directory.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use walrus_common::platform::atomic_file;
use walrus_common::types::{Member, NodeId};
use walrus_peer::Local;
use walrus_peer::handshake::Membership;

use crate::MetadataError;
use crate::rpc::Joined;

/// Format version of the file.
const VERSION: u32 = 2;

/// Returns the path of the identity file in the metadata directory.
pub(crate) fn path_in(dir: &Path) -> PathBuf {
    dir.join("cluster.json")
}

/// Error text for a file that exists but does not match the rest of the data directory.
pub(crate) const MISMATCH: &str = "does not match the data directory (it is from a backup or another node)";

/// Durably changes the identity file, if there is one.
pub(crate) fn update(path: &Path, change: impl FnOnce(&mut Identity)) -> Result<(), MetadataError> {
    let Some(mut identity) = Identity::read(path)? else { return Ok(()) };
    change(&mut identity);
    identity.write(path)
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
    /// It survived the loss of its cluster's majority, and an operator formed a new cluster from it.
    Survivor,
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
    /// Address of a member of a cluster that has replaced this one. If set, the directory never serves again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) superseded_by: Option<String>,
    /// Address of a member that knows a later generation of this node. If set, the next start rejoins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replaced_by: Option<String>,
    /// The ids of the clusters that lost their majority and were replaced by this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former_cluster_ids: Vec<String>,
}

impl Identity {
    pub(crate) fn new(cluster_id: u128, node_id: NodeId, generation: u64, origin: Origin) -> Self {
        let cluster_id = format!("{cluster_id:032x}");
        Identity {
            format_version: VERSION,
            cluster_id,
            node_id,
            generation,
            origin,
            claimed_by: None,
            superseded_by: None,
            replaced_by: None,
            former_cluster_ids: Vec::new(),
        }
    }

    /// Returns the identity of this directory in a new cluster that is formed from it.
    pub(crate) fn successor(mut self, cluster_id: u128) -> Self {
        self.former_cluster_ids.push(self.cluster_id);
        let new = Identity::new(cluster_id, self.node_id, self.generation, Origin::Survivor);
        Identity { former_cluster_ids: self.former_cluster_ids, ..new }
    }

    /// Returns the identity of a node that a cluster has admitted.
    pub(crate) fn joined(node_id: NodeId, joined: Joined) -> Self {
        let cluster_id = u128::from_str_radix(&joined.cluster_id, 16).unwrap_or(0);
        let new = Identity::new(cluster_id, node_id, joined.generation, Origin::Joined);
        Identity { former_cluster_ids: joined.former_cluster_ids, ..new }
    }

    /// Makes the node use this identity in handshakes. Repeating that has no effect.
    pub(crate) fn present_as(&self, local: &Local) {
        let former = self.former_cluster_ids.iter().filter_map(|id| u128::from_str_radix(id, 16).ok());
        local.former_clusters.get_or_init(|| former.collect());
        local.membership.get_or_init(|| Membership { cluster_id: self.cluster_id(), generation: self.generation });
    }

    /// Checks that the directory may serve as this member. `last` is the membership that the store has recorded.
    pub(crate) fn check(&self, path: &Path, last: Option<&Member>) -> Result<(), MetadataError> {
        if let Some(member) = &self.claimed_by {
            return Err(MetadataError::Claimed { path: path.to_owned(), member: member.clone() });
        }
        if let Some(member) = &self.superseded_by {
            return Err(MetadataError::Superseded { path: path.to_owned(), member: member.clone() });
        }
        // The identity may be newer than the store's record, which is updated only at the end of a start.
        let is_last = |last: &Member| {
            let is_known = last.cluster_id == self.cluster_id || self.former_cluster_ids.contains(&last.cluster_id);
            is_known && last.generation <= self.generation
        };
        if last.is_none_or(is_last) { Ok(()) } else { Err(MetadataError::forgotten(path, MISMATCH)) }
    }

    pub(crate) fn with_origin(self, origin: Origin) -> Self {
        Identity { origin, ..self }
    }

    /// Returns the cluster id and generation in the form that the store persists.
    pub(crate) fn member(&self) -> Member {
        Member { cluster_id: self.cluster_id.clone(), generation: self.generation }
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
            return Err(MetadataError::Version {
                path: path.to_owned(),
                found: identity.format_version,
                wanted: VERSION,
            });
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
