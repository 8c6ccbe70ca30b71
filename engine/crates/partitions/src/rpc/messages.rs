//! The requests and responses of recovery, repair and remote reads. Any change to their format needs a new feature
//! level, because the two nodes may run different versions.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use walrus_common::collections::CollectOrdered;
use walrus_common::counts::Holes;
use walrus_common::level::is_default;
use walrus_common::records::RecordFormat;
use walrus_common::types::{Epoch, NodeId, Offset, PartitionId, SegmentUid};
use walrus_metadata::balance::Handover;
use walrus_metadata::balance::pressure::HotSegment;
use walrus_raft::QuorumStatus;
use walrus_store::{Certainty, FencedReplica};

use crate::replication::messages::Spec;
use crate::replication::quorum::FenceResult;

/// A request about another node's replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ReplicaRequest {
    /// Checks that the node is reachable and can store records.
    Ping,
    /// Waits until the node's partitions reflect the metadata up to `index`.
    Follow { index: u64 },
    /// Makes the replicas reject older epochs, and returns their lengths.
    Fence {
        /// Each segment with the recovery's epoch, and the disk id that its replica set lists.
        segments: Vec<(Spec, String)>,
    },
    /// Reads whole batches verbatim.
    Read {
        spec: Spec,
        /// Index of the first record to read.
        from: u64,
        /// Soft limit on the size of the response.
        max_bytes: usize,
    },
    /// Like `Read`, but subject to the node's [replication throttle](crate::throttle). Only repair and balancing send
    /// it, so that a throttle never delays a recovery.
    ThrottledRead { spec: Spec, from: u64, max_bytes: usize },
    /// Like `ThrottledRead`, from the end of the last batches that this connection has returned since its last
    /// `ThrottledRead`, or else from where that one began. See [`super::read_ahead`].
    ReadOn { spec: Spec, max_bytes: usize },
    /// Stores the attached batches. `spec` carries the recovery's epoch.
    WriteBatches { spec: Spec },
    /// Reads records of a sealed segment for a node that has no intact replica.
    Records {
        partition_id: PartitionId,
        limits: Limits,
        /// The sender's applied metadata index. The receiver catches up to it first.
        index: u64,
        /// The request fails unless the receiver's chain has had as many swaps.
        #[serde(default, skip_serializing_if = "is_default")]
        swaps: u64,
    },
    /// Asks for an fsync of these open segments, and for the number of records that are durable then.
    FsyncOpen { segments: Vec<SegmentUid> },
    /// Asks for the first intact batch of a sealed segment that ends after the record `from`.
    NextIntact {
        spec: Spec,
        /// The disk id that the replica set lists.
        disk_id: String,
        from: u64,
    },
    /// Requests the [`walrus_store::Summary`] of the node's replica.
    Summary {
        uid: SegmentUid,
        /// The sender's applied metadata index. The receiver catches up to it first.
        index: u64,
    },
    /// Appends the attached batches to the output of a compaction.
    WriteOutput {
        spec: Spec,
        /// The sender's applied metadata index. The receiver catches up to it first.
        index: u64,
    },
    /// Succeeds once the node has fsynced all `count` records of a sealed segment or an output. Completes an output.
    Sync {
        spec: Spec,
        count: u64,
        /// The sender's applied metadata index. The receiver catches up to it first.
        index: u64,
    },
    /// Requests a [`ReplicaReport`] without the led partitions.
    BriefReport,
    /// Asks for the led segments that were written most since the last such request. Only the Raft leader sends it.
    Hot,
    /// Requests a [`ReplicaReport`].
    Report,
    /// Asks the Raft leader for the progress of the Raft group.
    Quorum,
    /// Asks a leader to roll over segments, in order to balance the cluster.
    HandOver { handovers: Vec<Handover> },
    /// Requests a [`ReplicaLagReport`].
    Lag,
    /// Asks about those of these partitions that the node leads.
    Led { partitions: Vec<PartitionId> },
    /// Succeeds if the node can send this many bytes to another one within the time. From feature level 7 on.
    TestLink { to: NodeId, bytes: u64, within_ms: u64 },
    /// Verifies the next batches of a sealed segment on the node's device. From feature level 8 on.
    Verify {
        uid: SegmentUid,
        /// The segment's number of records.
        count: u64,
        from: walrus_store::Boundary,
        max_bytes: usize,
        /// The sender's applied metadata index. The receiver catches up to it first.
        index: u64,
    },
}

/// The fields of a [`crate::read::ReadRequest`] that a replica needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    pub offset: Offset,
    pub max_records: u64,
    pub max_bytes: usize,
    pub reply_bytes_max: usize,
    pub format: RecordFormat,
}

/// The state of one node's replicas: see [`crate::in_sync`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaReport {
    pub incarnation_id: u64,
    /// The node is shutting down.
    pub is_stopping: bool,
    /// Ids of the partitions in which the node lacks data.
    pub lagging: BTreeSet<PartitionId>,
    /// The partitions that the node leads.
    pub led: Vec<LedPartition>,
    /// Other links have recently been much faster than the node's. Always false below feature level 7.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_slow_links: bool,
}

/// The part of a [`ReplicaReport`] that determines the ISR. It lists nothing while all replicas are in sync.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaLagReport {
    pub incarnation_id: u64,
    /// Ids of the partitions in which the node lacks data.
    pub lagging: BTreeSet<PartitionId>,
    /// The followers that lag in all segments that the node leads.
    pub disconnected: BTreeSet<NodeId>,
    /// Other followers, each with a segment in which it lags.
    pub followers: BTreeSet<(NodeId, SegmentUid)>,
    /// The node is shutting down. Always false below feature level 7.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_stopping: bool,
}

impl From<&ReplicaReport> for ReplicaLagReport {
    fn from(report: &ReplicaReport) -> Self {
        ReplicaLagReport {
            incarnation_id: report.incarnation_id,
            lagging: report.lagging.clone(),
            is_stopping: report.is_stopping,
            disconnected: BTreeSet::new(),
            followers: report.led.iter().flat_map(|led| led.lagging.iter().map(|id| (*id, led.uid))).collect_ordered(),
        }
    }
}

/// A leader's report on one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LedPartition {
    /// The open segment.
    pub uid: SegmentUid,
    /// The first offset that is not committed.
    pub high_watermark: Offset,
    /// Present if the partition is transactional and its indexes are loaded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_stable_offset: Option<Offset>,
    /// Average stored size of a record in the open segment, or 0 if it is empty.
    pub record_bytes: u64,
    /// Node ids of the followers that lag in the open segment.
    pub lagging: Vec<NodeId>,
    /// The holes of the open segment, by index.
    #[serde(default, skip_serializing_if = "Holes::is_empty")]
    pub holes: Holes,
}

/// Sent instead of a fence epoch while the replica is still being opened. The caller should retry.
pub const NOT_OPEN_YET: Epoch = Epoch(u64::MAX - 1);

/// The response to a [`ReplicaRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ReplicaResponse {
    /// Success, without a result.
    Pong,
    /// One result per segment. `Err` holds a newer fence epoch, [`NOT_OPEN_YET`], or [`Epoch::NONE`] for any other
    /// failure.
    Fenced(Vec<Result<FenceReply, Epoch>>),
    /// The requested batches are attached.
    Batches {
        /// Index of the first record.
        base_index: u64,
        /// Index after the last record.
        end_index: u64,
    },
    /// The node has used up its rate, so the caller must repeat [`ReplicaRequest::ThrottledRead`] later or elsewhere.
    Throttled,
    /// The replica's state after a write, stored with the segment's durability.
    Stored {
        /// The replica's local end.
        stored: u64,
        /// Size of the segment file.
        bytes: u64,
        disk_id: String,
    },
    /// The requested records are attached.
    Records {
        /// The offset after the last record.
        next_offset: Offset,
        count: u64,
    },
    /// The records exceed the response size limit.
    TooLarge {
        /// Size of the records.
        bytes: usize,
    },
    /// The requested values start at a batch of a transaction, so the caller must read the batches instead.
    Transactional,
    /// `None` if the node has no such batch, or if its disk was replaced.
    NextIntact(Option<walrus_store::Boundary>),
    /// The end of the intact batches. If there are none, the first is damaged, and the node is about to repair it.
    Verified(walrus_store::Boundary),
    /// The number of durable records in each segment. `None` if the replica is not open here, or its fsync has failed.
    Fsynced(Vec<Option<u64>>),
    /// The fsync is still in progress, so the caller must repeat [`ReplicaRequest::Sync`].
    Syncing,
    /// The encoded summary is attached.
    Summary,
    /// The response to [`ReplicaRequest::Report`].
    Report(ReplicaReport),
    /// The response to [`ReplicaRequest::Quorum`], or `None` if the node is not the Raft leader.
    Quorum(Option<QuorumStatus>),
    /// The response to [`ReplicaRequest::Lag`].
    Lag(ReplicaLagReport),
    /// The response to [`ReplicaRequest::Led`].
    Led(Vec<LedPartition>),
    /// The response to [`ReplicaRequest::Hot`].
    Hot(Vec<HotSegment>),
    /// The request failed.
    Failed { reason: String },
}

/// The wire form of a [`FenceResult`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum FenceReply {
    /// The replica is intact: it never acknowledged more than `length` records.
    Exact {
        length: u64,
        /// Size of the segment file.
        bytes: u64,
    },
    /// The replica is suspect: it holds `length` records and may have lost more.
    AtLeast {
        length: u64,
        /// Size of the segment file.
        bytes: u64,
        /// See [`FencedReplica::index_limit`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        index_limit: Option<u64>,
    },
    /// The disk was replaced or is unreadable.
    Unknown,
}

impl From<FenceResult> for FenceReply {
    fn from(answer: FenceResult) -> Self {
        match answer {
            FenceResult::Holds(FencedReplica { length, bytes, certainty: Certainty::Exact, .. }) => {
                FenceReply::Exact { length, bytes }
            }
            FenceResult::Holds(FencedReplica { length, bytes, certainty: Certainty::AtLeast, index_limit }) => {
                FenceReply::AtLeast { length, bytes, index_limit }
            }
            FenceResult::Unknown => FenceReply::Unknown,
        }
    }
}

impl From<FenceReply> for FenceResult {
    fn from(reply: FenceReply) -> Self {
        match reply {
            FenceReply::Exact { length, bytes } => {
                FenceResult::Holds(FencedReplica { length, bytes, certainty: Certainty::Exact, index_limit: None })
            }
            FenceReply::AtLeast { length, bytes, index_limit } => {
                FenceResult::Holds(FencedReplica { length, bytes, certainty: Certainty::AtLeast, index_limit })
            }
            FenceReply::Unknown => FenceResult::Unknown,
        }
    }
}
