//! The metadata requests and replies that nodes exchange on control connections.
//!
//! A body is `[u32 length of the JSON][JSON][raw bytes]`. Only snapshot chunks have raw bytes.

use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteResponse};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use walrus_common::level::Level;
use walrus_common::types::{Delays, NodeId, Pressure};
use walrus_metadata::placement::PlacementError;
use walrus_metadata::state::{Command, Incarnation, NodeInfo, Outcome};
use walrus_peer::control::{CallError, Control};

use crate::MetadataError;
use crate::raft::messages::{Appended, Candidacy, Heartbeat, RaftFailure, SnapshotChunk};
use crate::raft::types::{LogId, RaftId, TypeConfig, Vote};

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum Request {
    /// Raft entries or a heartbeat. `target` is the recipient's Raft id, which changes if the node rejoins with an
    /// empty directory.
    Append { target: RaftId, request: AppendEntriesRequest<TypeConfig> },
    /// The short form of an `Append`, with the same target.
    #[serde(rename = "H")]
    Heartbeat(RaftId, Heartbeat),
    /// A Raft vote request.
    Vote { target: RaftId, request: Candidacy },
    /// Asks whether the recipient would grant that vote, and changes nothing. The reply is [`Reply::Vote`].
    PreVote { target: RaftId, request: Candidacy },
    /// Tells a voter that the leader `from` hands over to `to`, which campaigns once it holds `last_log_id`.
    TransferLeadership { target: RaftId, from: Vote, to: RaftId, last_log_id: Option<LogId> },
    /// A chunk of a Raft snapshot. Its data follows the JSON.
    Snapshot { target: RaftId, chunk: SnapshotChunk },
    /// Asks the Raft leader to commit a command.
    Propose(Command),
    /// Asks the Raft leader for the index that the sender must apply to see every committed entry.
    ReadIndex,
    /// Asks the Raft leader for a lease. `full` is true if the sender's disk cannot accept records.
    Lease {
        node_id: NodeId,
        incarnation_id: u64,
        full: bool,
        /// The length that the sender asks for.
        length_ms: u32,
        /// True if the sender is shutting down, so that it should get no new segments.
        stopping: bool,
        pressure: Pressure,
    },
    /// Tests a link. The recipient echoes the text.
    Probe(String),
    /// Tells a voter which nodes the sender cannot use. See [`crate::exclusion`].
    Links { failing: Vec<Incarnation> },
    /// Says how slow the sender and the majority of the voters are, and asks how slow the recipient is. See
    /// [`crate::delays`]. With `has_given_up`, the sender wants no new segments, however long its lease still lasts.
    Delays { own: Delays, majority_ms: u32, has_given_up: bool },
    /// Asks any member for the registered peer addresses of the other nodes.
    Addresses,
    /// Asks any member to admit a node with an empty directory. The member assigns the generation.
    Join { node_id: NodeId, info: NodeInfo, has_tiering: bool },
}

/// The reply to the [`Request`] of the same name.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum Reply {
    Append(Result<Appended, RaftFailure>),
    /// The heartbeat was accepted. Any other outcome is an `Append`.
    #[serde(rename = "H")]
    Heartbeat,
    Vote(Result<VoteResponse<TypeConfig>, RaftFailure>),
    Snapshot(Result<SnapshotResponse<TypeConfig>, RaftFailure>),
    /// The log index of the entry and the outcome of the command.
    Propose(Result<(u64, Outcome), Rejection>),
    ReadIndex(Result<u64, Rejection>),
    Lease(Result<Grant, Rejection>),
    Join(Result<Joined, Rejection>),
    /// The reply to a `Join` from a node that does not support the cluster's feature level. It carries that level.
    UnsupportedLevel(Level),
    TransferLeadership,
    Probe(String),
    /// Whether the voter excludes the sender.
    Links {
        is_excluded: bool,
    },
    Delays(Delays),
    Addresses(Vec<String>),
    /// The request was malformed, misaddressed or timed out, or a `Join` is refused for a reason that only an operator
    /// can end.
    Bad(String),
}

/// A granted lease.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Grant {
    /// The lease takes effect once this index is applied.
    pub(crate) index: u64,
    pub(crate) length_ms: u32,
    /// See [`crate::lease::liveness`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unreachable: Vec<Incarnation>,
    /// The running nodes that get no lease; see [`crate::exclusion`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) excluded: Vec<NodeId>,
    /// The failing links of those nodes, each with the excluded end first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) failing_links: Vec<(NodeId, NodeId)>,
}

/// The reply to a successful join.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Joined {
    /// In hexadecimal, because JSON numbers cannot hold 128 bits.
    pub(crate) cluster_id: String,
    /// Generation under which the node was registered.
    pub(crate) generation: u64,
    /// The clusters that this one has replaced, so that every member can stop their nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) former_cluster_ids: Vec<String>,
}

/// Why a request to the Raft leader failed. Except for `Unknown`, nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(deny_unknown_fields)]
pub(crate) enum Rejection {
    #[error("this node is not the Raft leader")]
    NotLeader,
    /// The requesting incarnation is not the one that is registered.
    #[error("the incarnation is not registered")]
    NotRegistered,
    #[error("too few live nodes ({live}, need {needed})")]
    TooFewNodes { needed: usize, live: usize },
    #[error(
        "another process holds the lease of node id {0}; unless that one has just stopped, choose another --node-id"
    )]
    NodeIdInUse(NodeId),
    /// The node is not reachable at its advertised address. Registering it would add a member that cannot take part.
    #[error("{}", MetadataError::OutOfReach(.0.clone()))]
    OutOfReach(String),
    /// The node's build lacks tiered storage. The text names what needs it.
    #[error("{}", MetadataError::NeedsTiering(.0.clone()))]
    NeedsTiering(String),
    #[error("a metadata command of {0} bytes is too large")]
    TooLarge(usize),
    #[error("the cluster is limited to {0} partitions")]
    TooManyPartitions(usize),
    #[error("the topic's owner has {held} partitions and may not have {added} more")]
    OwnerIsFull { held: usize, added: usize },
    #[error("the metadata log is full")]
    Full,
    /// The request may have been applied, or may still be.
    #[error("the outcome is unknown")]
    Unknown,
}

impl From<PlacementError> for Rejection {
    fn from(error: PlacementError) -> Self {
        match error {
            PlacementError::TooFewNodes { needed, live } => Rejection::TooFewNodes { needed, live },
            // A new leader may not have applied all committed entries yet. The proposer retries after `NotLeader`.
            PlacementError::UnknownPartition => Rejection::NotLeader,
        }
    }
}

impl From<Rejection> for MetadataError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::NotLeader | Rejection::NotRegistered => MetadataError::NoLeader,
            Rejection::NeedsTiering(user) => MetadataError::NeedsTiering(user),
            Rejection::OutOfReach(address) => MetadataError::OutOfReach(address),
            Rejection::TooFewNodes { needed, live } => MetadataError::TooFewNodes { needed, live },
            Rejection::NodeIdInUse(node_id) => MetadataError::NodeIdInUse(node_id),
            Rejection::TooLarge(bytes) => MetadataError::TooLarge { bytes },
            Rejection::TooManyPartitions(limit) => MetadataError::TooManyPartitions { limit },
            Rejection::OwnerIsFull { held, added } => MetadataError::OwnerIsFull { held, added },
            Rejection::Full => MetadataError::Full,
            Rejection::Unknown => MetadataError::Unknown,
        }
    }
}

fn encode<T: Serialize>(message: &T, tail: &[u8]) -> Vec<u8> {
    let mut body = vec![0; 4];
    // Serializing these types cannot fail. If it did, the receiver would reject the empty body.
    if serde_json::to_writer(&mut body, message).is_err() {
        body.truncate(4);
    }
    let length = (body.len() - 4) as u32;
    body[..4].copy_from_slice(&length.to_le_bytes());
    body.extend_from_slice(tail);
    body
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<(T, &[u8]), String> {
    let (length, rest) = body.split_first_chunk::<4>().ok_or("the body is truncated")?;
    let json = rest.get(..u32::from_le_bytes(*length) as usize).ok_or("the body is truncated")?;
    let message = serde_json::from_slice(json).map_err(|error| error.to_string())?;
    Ok((message, &rest[json.len()..]))
}

impl Request {
    pub(crate) fn encode(mut self) -> Vec<u8> {
        let tail = match &mut self {
            Request::Snapshot { chunk, .. } => std::mem::take(&mut chunk.data),
            _ => Vec::new(),
        };
        encode(&self, &tail)
    }

    pub(crate) fn decode(body: &[u8]) -> Result<Self, String> {
        let (mut request, tail) = decode(body)?;
        if let Request::Snapshot { chunk, .. } = &mut request {
            chunk.data = tail.to_vec();
        }
        Ok(request)
    }
}

impl Reply {
    pub(crate) fn encode(&self) -> Vec<u8> {
        encode(self, &[])
    }

    pub(crate) fn decode(body: &[u8]) -> Result<Self, String> {
        decode(body).map(|(reply, _)| reply)
    }
}

/// Sends a request to a node and waits for the reply.
pub(crate) async fn call(node: &Control, request: Request) -> Result<Reply, CallError> {
    let body = node.call(request.encode()).await?;
    Ok(Reply::decode(&body).unwrap_or_else(Reply::Bad))
}
