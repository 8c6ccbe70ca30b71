//! The contents of the `STATE` and `METRICS` responses. The field names are a public interface.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use walrus_client::protocol::metrics::BrokerMetrics;
use walrus_common::types::{Epoch, NodeId, Offset, PartitionId};
use walrus_metadata::RaftMetrics;
use walrus_metadata::state::{Loss, PartitionInfo, TopicConfig};

/// The `STATE` response. Its first five fields are those of the original Walrus.
#[derive(Debug, Serialize, Deserialize)]
pub struct PartitionStatus {
    pub current_segment: u64,
    pub leader_node: NodeId,
    /// The base offset of the last segment.
    pub last_sealed_entry_offset: Offset,
    /// Record counts by segment number.
    pub sealed_segments: BTreeMap<u64, u64>,
    /// Node ids by segment number.
    pub segment_leaders: BTreeMap<u64, NodeId>,
    #[serde(rename = "topic")]
    pub name: String,
    #[serde(rename = "topic_id")]
    pub partition_id: PartitionId,
    pub epoch: Epoch,
    pub phase: PartitionPhase,
    /// Node ids of the last segment's replicas.
    pub replicas: Vec<NodeId>,
    /// Number of segments with too few complete replicas.
    pub under_replicated: usize,
    pub write_quorum: u32,
    /// The log start offset.
    pub first_offset: Offset,
    /// The high watermark. It is reliable only if `from_leader` is set.
    pub next_offset: Offset,
    /// Size of one replica of the segments on disk.
    pub bytes: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<RemoteStatus>,
    pub possible_loss: Vec<Loss>,
    pub losses: u64,
    pub cursors: BTreeMap<String, Offset>,
    pub settings: TopicConfig,
    /// Numbers of the segments whose local replica cannot be read.
    #[serde(rename = "unreadable_copies")]
    pub unreadable_replicas: Vec<u64>,
    /// The leader of each partition, if the request names a topic with several partitions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition_leaders: Option<Vec<NodeId>>,
    pub from_leader: bool,
}

/// The part of a partition that is in the bucket.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoteStatus {
    /// The records before this offset are evicted.
    pub first_local_offset: Offset,
    /// The offset after the last record that was offloaded.
    pub next_offset: Offset,
    pub segments: u64,
    pub bytes: u64,
}

impl RemoteStatus {
    /// Returns `None` if nothing was offloaded.
    pub fn of(info: &PartitionInfo) -> Option<Self> {
        info.offloaded.as_deref().map(|offloaded| RemoteStatus {
            first_local_offset: info.first_local_offset(),
            next_offset: offloaded.end,
            segments: offloaded.segments,
            bytes: offloaded.bytes,
        })
    }
}

/// The state of a partition's last segment.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PartitionPhase {
    Open,
    RollingOver,
    Sealing,
    Sealed,
    /// Appends fail with this error.
    #[serde(rename = "refusing")]
    Rejecting(String),
}

/// The `METRICS` response: openraft's metrics, with the broker's under the key `walrus`.
#[derive(Debug, Serialize)]
pub struct NodeStatus {
    #[serde(flatten)]
    pub raft: RaftMetrics,
    #[serde(rename = "walrus")]
    pub broker: BrokerMetrics,
}

/// The metrics that need the other nodes' responses. `METRICS` omits them, because it must not wait for a peer.
#[derive(Debug, Default)]
pub struct ReplicationMetrics {
    pub unreachable_nodes: u64,
    /// `None` without a lease, because the node's metadata may then be out of date.
    pub leaderless_partitions: Option<u64>,
    pub lagging_partitions: u64,
    pub under_replicated_partitions: u64,
}
