//! The contents of the `STATE` and `METRICS` responses. The field names are a public interface.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use walrus_common::histogram::HistogramSnapshot;
use walrus_common::types::{Epoch, NodeId, Offset, PartitionId};
use walrus_metadata::RaftMetrics;
use walrus_metadata::balance::disks::DiskUsage;
use walrus_metadata::state::{Loss, TopicConfig};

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
    pub bytes: u64,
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

impl NodeStatus {
    /// Parses a `METRICS` response.
    pub fn from_json(json: &str) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct Outer {
            walrus: BrokerMetrics,
        }
        // Two passes, because serde cannot deserialize the numeric map keys of a flattened field.
        Ok(NodeStatus { raft: serde_json::from_str(json)?, broker: serde_json::from_str::<Outer>(json)?.walrus })
    }
}

/// The metrics that a node knows without asking another. `admin/prometheus.rs` has a help text for each.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BrokerMetrics {
    pub version: String,
    pub feature_level: u64,
    pub feature_level_max: u64,
    pub backend: String,
    pub disk_id: String,
    pub free_bytes: u64,
    pub writeback_backlog_bytes: u64,
    #[serde(rename = "disk_refuses")]
    pub disk_write_blocked: bool,
    pub ready: bool,
    /// `None` if the lease does not expire, as in a single-node cluster.
    #[serde(rename = "lease_left_ms")]
    pub lease_remaining_ms: Option<u64>,
    /// The factor by which overload has extended the timeouts between nodes.
    #[serde(default)]
    pub timeout_factor: u64,
    #[serde(rename = "topics_led")]
    pub leader_partitions: u64,
    pub uptime_ms: u64,
    pub topics: u64,
    pub partitions: u64,
    pub segments: u64,
    #[serde(rename = "under_replicated")]
    pub under_replicated_segments: u64,
    #[serde(rename = "unreadable_copies")]
    pub unreadable_replicas: u64,
    #[serde(rename = "possible_losses")]
    pub data_loss_events: u64,
    pub connections: u64,
    pub connections_max: u64,
    pub connections_refused: u64,
    pub connection_buffer_bytes: u64,
    pub read_ahead_bytes: u64,
    pub producer_state_bytes: u64,
    pub producers_evicted: u64,
    pub group_state_bytes: u64,
    pub group_member_bytes: u64,
    /// The transaction coordinators that have stopped because their logs have lost records.
    pub damaged_coordinators: u64,
    #[serde(rename = "deadlines_missed")]
    pub connection_timeouts: u64,
    /// The Kafka consumer groups that the node coordinates.
    pub consumers: Vec<GroupLag>,
    pub records_in: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Time from reading a produce request to its reply, in both protocols, since the node started.
    pub produce_latency: HistogramSnapshot,
    /// The same for fetch requests, without the time spent waiting for new records.
    pub fetch_latency: HistogramSnapshot,
    pub balance: BalanceMetrics,
}

/// How even the cluster is, and what this node has done about it.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BalanceMetrics {
    pub handovers: u64,
    /// Number of times that this node, as the Raft leader, found no open segment to move. `None` in older releases.
    pub balanced_checks: Option<u64>,
    /// This node's `--balance-delay-ms`.
    pub delay_ms: u64,
    /// Whether this node's `--balance-bytes-per-second` is 0.
    pub moves_disabled: bool,
    pub moved_bytes: u64,
    pub rack_exposed_segments: u64,
    pub nodes: Vec<NodeShare>,
}

/// One node's share of the leaders and of the sealed segments.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeShare {
    pub node: NodeId,
    pub rack: Option<String>,
    pub leaders: u64,
    #[serde(flatten)]
    pub disk: DiskUsage,
}

/// The lag of a Kafka consumer group, summed over the partitions of one topic.
#[derive(Debug, Serialize, Deserialize)]
pub struct GroupLag {
    pub group: String,
    pub topic: String,
    pub members: u64,
    pub lag: u64,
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
