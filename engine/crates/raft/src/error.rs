//! The error type of the metadata layer.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use walrus_common::level::UnsupportedLevel;
use walrus_common::types::NodeId;

/// An error from the metadata layer.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum MetadataError {
    /// A file operation failed.
    #[error("failed to {what} {path}: {error}")]
    Io {
        /// The operation, as a verb.
        what: &'static str,
        path: PathBuf,
        error: Arc<std::io::Error>,
    },
    /// A file failed validation.
    #[error(
        "{path} is corrupt: {reason}. Restore it from a backup or, in a cluster, move the data directory away and \
         start with --join to replicate the records from the other nodes"
    )]
    Corrupt { path: PathBuf, reason: String },
    /// The Raft log is intact, but holds something that this release does not know.
    #[error(
        "{path} cannot be decoded: {reason}. It was probably written at a higher feature level; start the release that \
         last used this directory"
    )]
    Undecodable { path: PathBuf, reason: String },
    /// A file has an unsupported format version.
    #[error(
        "{path} has metadata format {found}, this program reads format {wanted}; use the matching version or another \
         --data-dir"
    )]
    Version { path: PathBuf, found: u32, wanted: u32 },
    /// This release does not support the cluster's feature level.
    #[error(transparent)]
    Level(#[from] UnsupportedLevel),
    /// The node's flags would open a cluster that has become secure.
    #[error(
        "this cluster is in secure mode, which cannot be turned off; start the node with --security-dir and without \
         --migrate-security"
    )]
    MustBeSecure,
    /// This build lacks tiered storage. The text names what needs it.
    #[error("{0} uses tiered storage, but {remedy}", remedy = walrus_common::NO_TIERING)]
    NeedsTiering(String),
    /// Credentials cannot be stored yet. Nothing has changed.
    #[error(
        "passwords cannot be set while the cluster is half open, because anyone could read their hashes; first restart \
         every node without --migrate-security"
    )]
    HalfOpen,
    /// The Raft log is full and cannot be purged until a snapshot has been written.
    #[error("the metadata log is full and cannot be purged until a snapshot is written; check the free disk space")]
    Full,
    /// The command exceeds the size limit.
    #[error("a metadata command of {bytes} bytes is too large")]
    TooLarge { bytes: usize },
    #[error(
        "the cluster is limited to {limit} partitions; delete topics, or raise --max-partitions, whose default follows the memory"
    )]
    TooManyPartitions { limit: usize },
    #[error(
        "the topic's owner has {held} partitions and may not have {added} more; delete topics, or ask an \
         administrator to raise the quota max_partitions"
    )]
    OwnerIsFull { held: usize, added: usize },
    /// An unfinished `force-new-cluster` of another cluster has left its files in the directory.
    #[error("another cluster has written {path}; move it out of the data directory")]
    ForeignReplacement { path: PathBuf },
    /// The data directory belongs to another node id.
    #[error("{path} belongs to node {node_id}; use another --data-dir, or --node-id {node_id}")]
    OtherNode { path: PathBuf, node_id: NodeId },
    /// A Raft file is missing, outdated or from another node, so this node may have lost its vote and log.
    #[error(
        "{path} {found}: this node may have lost its Raft vote, so it cannot resume as the same member. Restore the \
         matching file, or move {dir} away and start with --join and the other nodes' addresses to rejoin as a new \
         member; the records are kept. A single-node cluster needs the file from a backup",
        dir = .path.parent().unwrap_or(.path).display()
    )]
    Forgotten {
        path: PathBuf,
        /// The problem, phrased to follow the path in the message.
        found: &'static str,
    },
    /// This directory founded a new cluster, but another cluster lists the node as a member, so its original disk was
    /// probably lost. The directory never serves again.
    #[error(
        "the node at {member} lists this node as a member of its cluster, but {path} belongs to a new cluster that \
         this node founded. If its volume is not mounted, mount it. If its disk is lost, move the data directory aside \
         and start with --join {member}; `walrus dump` can still read its records. If the other node is wrong, remove \
         `claimed_by` from the file"
    )]
    Claimed {
        /// The identity file.
        path: PathBuf,
        /// Address of the member that claimed this node.
        member: String,
    },
    /// An operator has formed a new cluster from another node of this one. The directory never serves again.
    #[error(
        "the cluster of this node was replaced by a new one, to which the node at {member} belongs. To join it, \
         move the data directory away and start again; `walrus dump` can still read the old records. To return to the \
         old cluster, stop the new one and remove `superseded_by` from {path}"
    )]
    Superseded {
        /// The identity file.
        path: PathBuf,
        /// Peer address of a member of the new cluster.
        member: String,
    },
    /// The cluster has accepted another directory for this node, probably while this one was not mounted. The next
    /// start rejoins with the records.
    #[error("the node at {member} knows this node with another data directory; the next start rejoins with this one")]
    Replaced { member: String },
    /// The cluster has seen a start of this node that the data directory does not know of.
    #[error(
        "{path} is an earlier snapshot of this node's data directory, so it may lack acknowledged records and would \
         reuse their offsets. Put the current one back. If that is lost, move this one aside and start with --seeds \
         or --join; `walrus dump` can still read its records"
    )]
    Outdated { path: PathBuf },
    /// The other nodes cannot reach this node at its advertised address. Nothing was changed.
    #[error(
        "this node is not reachable at {0}; check --raft-host (where it listens) and --raft-advertise-host (where \
         other nodes connect)"
    )]
    OutOfReach(String),
    /// Another process has this node id, and its lease has not expired.
    #[error(
        "another process holds the lease of node id {0}; unless that one has just stopped, choose another --node-id"
    )]
    NodeIdInUse(NodeId),
    /// The node belongs to a multi-node cluster but has no peer listener.
    #[error("this node is a member of a cluster, but cannot listen on {0}; choose another --raft-host or --raft-port")]
    NoListener(String),
    /// Raft hit a fatal error. The process must be restarted.
    #[error("Raft has stopped: {0}")]
    Raft(Arc<str>),
    #[error("the broker is stopping")]
    Stopped,
    /// No Raft leader could be reached in time. Nothing was changed.
    #[error("there is no Raft leader; nothing was changed")]
    NoLeader,
    /// Too few nodes are alive to place a segment. Nothing was changed.
    #[error("too few live nodes ({live}, need {needed}); nothing was changed")]
    TooFewNodes {
        needed: usize,
        /// Number of nodes with a valid lease.
        live: usize,
    },
    /// The proposal timed out in flight and may still be applied. Every command is a compare-and-set, so it is safe to
    /// retry.
    #[error("a metadata change was not confirmed in time; it may still be applied")]
    Unknown,
}

impl MetadataError {
    pub(crate) fn io(what: &'static str, path: &Path, error: std::io::Error) -> Self {
        MetadataError::Io { what, path: path.to_owned(), error: Arc::new(error) }
    }

    pub(crate) fn forgotten(path: &Path, found: &'static str) -> Self {
        MetadataError::Forgotten { path: path.to_owned(), found }
    }

    pub(crate) fn corrupt(path: &Path, reason: &str) -> Self {
        MetadataError::Corrupt { path: path.to_owned(), reason: reason.to_owned() }
    }
}
