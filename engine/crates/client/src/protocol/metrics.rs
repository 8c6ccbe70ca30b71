//! The object `walrus` in the reply to `METRICS`. The field names are a public interface.
#![expect(missing_docs, reason = "the reference of the metrics describes the fields")]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use walrus_common::causes::{LeaderChangeCause, RecoveryCause};
use walrus_common::histogram::HistogramSnapshot;
use walrus_common::types::{Delays, DiskUsage, NodeId};

use super::status::{GroupRow, NodeReport};

/// A node's metrics. Its `admin/prometheus/` has a help text for each.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct BrokerMetrics {
    pub version: String,
    pub feature_level: u64,
    pub feature_level_max: u64,
    pub backend: String,
    pub disk_id: String,
    pub free_bytes: u64,
    pub writeback_backlog_bytes: u64,
    pub disk_write_blocked: bool,
    pub ready: bool,
    /// Whether any node of the cluster has `--migrate-security`.
    pub half_open: bool,
    /// The node's certificates that have expired, or whose issuer has: `ca`, `node`, `listener` or `client_ca`.
    pub expired_certificates: Vec<String>,
    /// The nodes with a slow disk or stuck request threads, as far as this one knows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slow_nodes: Vec<(NodeId, Delays)>,
    /// `None` if the lease does not expire, as in a single-node cluster.
    pub lease_remaining_ms: Option<u64>,
    /// The factor by which overload has extended the timeouts between nodes.
    pub timeout_factor: u64,
    pub leader_partitions: u64,
    pub uptime_ms: u64,
    pub topics: u64,
    pub partitions: u64,
    pub segments: u64,
    pub under_replicated_segments: u64,
    pub unreadable_replicas: u64,
    pub data_loss_events: u64,
    /// The open segments whose recovery has begun on this node since it started.
    pub recoveries: BTreeMap<RecoveryCause, u64>,
    /// The times that this node has taken over a partition from another since it started.
    pub leader_changes: BTreeMap<LeaderChangeCause, u64>,
    /// The replication streams from this node that are connected.
    pub peers: Vec<PeerLink>,
    pub connections: u64,
    pub connections_max: u64,
    pub connections_refused: u64,
    pub connection_buffer_bytes: u64,
    pub read_ahead_bytes: u64,
    pub fetch_state_bytes: u64,
    pub producer_state_bytes: u64,
    pub producers_evicted: u64,
    pub group_state_bytes: u64,
    pub group_member_bytes: u64,
    /// The transaction coordinators that have stopped because their logs have lost records.
    pub damaged_coordinators: u64,
    pub connection_timeouts: u64,
    /// The groups that the node coordinates, without the ages of their lags.
    pub consumers: Vec<GroupRow>,
    /// What each user holds. Empty in open mode.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<UserUsage>,
    pub records_in: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Time from reading a produce request to its reply, in both protocols, since the node started.
    pub produce_latency: HistogramSnapshot,
    /// The same for fetch requests, without the time spent waiting for new records.
    pub fetch_latency: HistogramSnapshot,
    pub balance: BalanceMetrics,
    pub tiering: TieringMetrics,
    /// What the node's health depends on.
    pub report: NodeReport,
}

/// The replication stream to a node that follows this one, or has done so.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct PeerLink {
    pub node_id: NodeId,
    /// As TCP measures it. `None` on other systems than Linux.
    pub round_trip_us: Option<u64>,
    /// Bytes in the stream's queue and its socket. A follower that catches up from the files lacks more than these.
    pub queued_bytes: u64,
}

/// One node's part in tiered storage. The sizes and the age cover the partitions that it leads, and the counters the
/// time since it started.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TieringMetrics {
    /// Why the node neither offloads nor evicts, with the remedy.
    pub problem: Option<String>,
    /// The problem is that a copy of the cluster uses the same bucket.
    pub has_conflict: bool,
    /// Size of the segments in the bucket.
    pub remote_bytes: u64,
    /// Size of the sealed segments that are not offloaded yet.
    pub pending_bytes: u64,
    /// Time since the oldest of those was sealed, or 0 if there is none.
    pub pending_age_ms: u64,
    pub uploaded_bytes: u64,
    pub downloaded_bytes: u64,
    pub deleted_objects: u64,
    pub offload_failures: u64,
    pub read_failures: u64,
}

/// How much of a shared resource one user holds.
#[derive(Debug, Serialize, Deserialize)]
pub struct UserUsage {
    pub user: String,
    /// `partitions`, `storage` and `cursors` are those of the cluster, and all others those of the node.
    pub resource: String,
    /// In bytes for `storage` and for names that end in `-bytes`, and otherwise a count.
    pub used: u64,
}

/// A longer `--balance-delay-ms` counts as turning balancing off.
pub const BALANCE_DELAY_MAX: std::time::Duration = std::time::Duration::from_secs(3600);

/// How even the cluster is, and what this node has done about it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct BalanceMetrics {
    pub handovers: u64,
    /// Number of times that this node, as the Raft leader, found no open segment to move.
    pub balanced_checks: u64,
    /// Number of partitions that the last such check would have moved, had it ignored pressure and slow links.
    pub held_back_partitions: u64,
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
