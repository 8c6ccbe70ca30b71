//! The commands that change the metadata, and their outcomes.

use std::collections::BTreeSet;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use walrus_common::causes::RecoveryCause;
use walrus_common::counts::Holes;
use walrus_common::disk_space::DiskSpace;
use walrus_common::level::{Level, is_default};
use walrus_common::types::{Epoch, NodeId, Offset, PartitionId, SegmentUid};
use walrus_security::Secret;
use walrus_security::access::Change;

use super::{
    CompactionStep, CursorInfo, Incarnation, NodeInfo, OwnerToken, ProducerFilter, ReassignmentChange, Replica,
    SecurityMode, SettingValues, ThrottleRates, TopicConfig,
};

/// Identifies a segment at an epoch. A command that names an outdated epoch is stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SegmentAt {
    pub uid: SegmentUid,
    /// The segment's epoch as the proposer last saw it.
    pub epoch: Epoch,
}

/// The leader and replica set of a new segment. Proposers pass `Placement::default()`; the Raft leader, which knows the
/// live nodes, fills it in.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Placement {
    /// The node that appends.
    pub leader: NodeId,
    /// The only incarnation of the leader that may append.
    pub leader_incarnation: u64,
    /// The replica set, including the leader.
    pub replicas: Vec<Replica>,
    /// Number of replicas that must store a record before it is acknowledged.
    pub write_quorum: u32,
}

/// One rollover: seals a segment and opens its successor. See [`Command::SealAndOpen`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Closing {
    /// The segment to seal, at its current epoch.
    pub segment: SegmentAt,
    /// Final number of records.
    pub count: u64,
    /// Size of the segment file in bytes.
    pub bytes: u64,
    /// True if acknowledged records beyond `count` may have been lost.
    pub possible_loss: bool,
    /// After a possible loss: an index that all acknowledged records are below, if one is known. The gap ends there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index_limit: Option<u64>,
    /// After a recovery, the replicas known to hold all `count` records. They become the segment's replica set. `None`
    /// keeps the current set.
    pub holders: Option<Vec<Replica>>,
    /// Placement of the next segment. A proposer may name its nodes, which the Raft leader accepts if they are live.
    pub next: Placement,
    /// Cursors that moved since they were last committed.
    pub cursors: Vec<CursorMove>,
    /// True if the leader is shutting down or cannot make progress, so that another node should lead the next segment.
    pub hands_over: bool,
    /// See [`SegmentInfo::max_time_ms`](crate::state::SegmentInfo::max_time_ms).
    pub max_time_ms: i64,
    /// See [`SegmentInfo::incomplete`](crate::state::SegmentInfo::incomplete).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incomplete: Vec<NodeId>,
    /// The last stable offset, if the leader knows it. The first one makes the partition transactional. See
    /// [`TransactionBounds`](crate::state::TransactionBounds).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stable_before: Option<Offset>,
    /// The segment's holes, by index.
    #[serde(default, skip_serializing_if = "Holes::is_empty")]
    pub holes: Holes,
    /// The segment's idempotent producers, if it has few replicas and they are known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub producers: Option<ProducerFilter>,
}

impl Closing {
    /// Returns about how many plain closings would take as much of a command, which is limited in size.
    pub fn weight(&self) -> usize {
        1 + self.producers.as_ref().map_or(0, |producers| producers.size() / 16)
    }

    /// Returns a rollover without loss that leaves the replicas as they are, and the next placement to the Raft leader.
    pub fn new(segment: SegmentAt, count: u64, bytes: u64) -> Self {
        Closing {
            segment,
            count,
            bytes,
            possible_loss: false,
            producers: None,
            index_limit: None,
            holders: None,
            next: Placement::default(),
            cursors: Vec::new(),
            hands_over: false,
            max_time_ms: i64::MAX,
            incomplete: Vec::new(),
            stable_before: None,
            holes: Holes::NONE,
        }
    }
}

/// The cursor of one consumer group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CursorMove {
    pub group: String,
    pub cursor: CursorInfo,
}

/// The cursor updates of one partition. See [`Command::CommitCursors`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CursorCommit {
    /// The partition's open segment, whose leader owns the cursors.
    pub segment: SegmentAt,
    pub moves: Vec<CursorMove>,
}

/// A change to a topic's settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConfigChange {
    /// Replaces all settings but three: `partitions` has its own command, existing segments depend on `durability`, and
    /// the size of the offset gap after a possible data loss is derived from `segment_entries`.
    Replace(Box<TopicConfig>),
    /// See [`TopicInfo::promoted_ends`](crate::state::TopicInfo::promoted_ends).
    PromotedEnds(Vec<Offset>),
}

/// A change to the metadata. Lists are applied item by item: a stale item is skipped and does not affect the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Command {
    /// Registers a node. A restarted node presents its current generation and disk id. A new node, or one with an empty
    /// data directory, must present the next generation.
    RegisterNode { node_id: NodeId, info: NodeInfo },
    /// Records a node's security mode. Proposed only by that node.
    ReportSecurity { by: Incarnation, mode: SecurityMode },
    /// Starts decommissioning a node, which then gets no new segments. Stale if `generation` is outdated.
    LeaveNode {
        node_id: NodeId,
        generation: u64,
        /// True if the node's disk is lost. See [`State::declared_dead`](crate::state::State::declared_dead).
        lost: bool,
    },
    /// Removes a leaving node that is no longer in any replica set. Proposed by the Raft leader.
    RemoveNode { node_id: NodeId, generation: u64 },
    /// Raises the cluster's feature level, if every registered node supports the new one. Stale if `level` is lower
    /// than the current level.
    SetLevel { level: Level },
    /// Creates a topic and opens segment 1 of each partition, unless the name is in use.
    CreateTopic {
        name: String,
        config: TopicConfig,
        /// Placement of the first partition.
        placement: Placement,
        /// Placements of the following partitions. `placement` and `others` are assigned round-robin.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        others: Vec<Placement>,
        /// Milliseconds since the Unix epoch.
        at_ms: u64,
    },
    /// Adds partitions to a topic. Stale if the topic's id is no longer `id`.
    AddPartitions {
        name: String,
        id: PartitionId,
        /// The new total. Stale unless it exceeds the current number.
        partitions: u32,
        /// Placements of the new partitions, assigned round-robin. Filled in by the Raft leader.
        placements: Vec<Placement>,
        /// Milliseconds since the Unix epoch.
        at_ms: u64,
    },
    /// Changes a topic's settings. Stale if `id` or `configured` is outdated: a delayed change must not undo a newer
    /// one, because retention deletes records according to these settings.
    ConfigureTopic {
        name: String,
        id: PartitionId,
        /// The expected [`TopicInfo::configured`](crate::state::TopicInfo::configured).
        configured: u64,
        changes: Vec<ConfigChange>,
    },
    /// Reports the defaults for topic settings that a node's flags ask for. They take effect once all nodes ask for the
    /// same. Stale if the node has restarted since.
    RequestDefaults { by: Incarnation, values: SettingValues },
    /// Replaces the defaults that clients have set. Stale if `version` is not their
    /// [current one](crate::state::TopicDefaults::version).
    SetDefaults { version: u64, values: SettingValues },
    /// Replaces the replication throttles of a node, or the defaults for `None`. Stale unless they are `from`. There is
    /// no common version, because Kafka's tools change the throttles of all nodes concurrently.
    SetThrottles { node_id: Option<NodeId>, from: ThrottleRates, to: ThrottleRates },
    /// Advances a partition's log start offset. The partition's leader has validated `upto`.
    DeleteRecords {
        partition_id: PartitionId,
        /// First offset to keep.
        upto: Offset,
    },
    /// Deletes a topic. Stale if the topic's id is no longer `id`.
    DeleteTopic { name: String, id: PartitionId },
    /// Fences segments and starts their recovery: `Open(e)` or `Sealing(e)` → `Sealing(e+1)`.
    BeginSeal {
        segments: Vec<SegmentAt>,
        /// The recoverer of each segment. Filled in by the Raft leader.
        recoverers: Vec<Incarnation>,
        /// Only for the metrics. It changes no state.
        #[serde(default, skip_serializing_if = "is_default")]
        cause: RecoveryCause,
    },
    /// Atomically seals segment N at its final count and opens segment N+1 at the next epoch.
    SealAndOpen {
        closings: Vec<Closing>,
        /// Milliseconds since the Unix epoch.
        at_ms: u64,
    },
    /// Changes the replica set of a sealed segment, as the last step of a repair.
    SetReplicas {
        /// The proposer's incarnation. The command is stale once that node has restarted, because the new incarnation
        /// may have deleted the replica that the old one fetched.
        incarnation_id: u64,
        uid: SegmentUid,
        /// The expected current replica set.
        from: Vec<Replica>,
        /// The new replica set. Each replica is complete, verified and fsynced.
        to: Vec<Replica>,
    },
    /// Records the space on a node's disk.
    ReportSpace { by: Incarnation, space: DiskSpace },
    /// Starts, replaces or cancels reassignments.
    Reassign { changes: Vec<ReassignmentChange> },
    /// Records that no replica of a sealed segment holds more than its first `left` records.
    RecordLoss {
        uid: SegmentUid,
        /// The replicas that were inspected. Must equal the segment's replica set.
        replicas: Vec<Replica>,
        /// The expected current record count.
        count: u64,
        /// Number of surviving records, counted from the start of the segment.
        left: u64,
    },
    /// Records that no copy of a sealed segment has these records. The segment keeps its count.
    RecordGap {
        uid: SegmentUid,
        /// The replicas that were inspected. Must equal the segment's replica set.
        replicas: Vec<Replica>,
        /// The indices of the lost records.
        records: Range<u64>,
    },
    /// Records that an operator has given up these evicted records.
    RecordEvictedLoss { partition_id: PartitionId, offsets: Range<Offset> },
    /// Records that a gap has aborted the transactions that were open there. `offsets` go from their first record to
    /// the gap.
    RecordAbortedByLoss { partition_id: PartitionId, offsets: Range<Offset> },
    /// Records that an operator knows of each partition's losses up to this count.
    AcceptLosses { partitions: Vec<(PartitionId, u64)> },
    /// Deletes the sealed or evicted segments that end at or below an offset.
    Trim {
        partition_id: PartitionId,
        /// First offset to keep (rounded down to a segment's start, unless that segment is evicted).
        upto: Offset,
        /// Version of the settings on which the decision was based. The command is stale if they have changed since,
        /// because the new retention may keep the segments. `None` trims unconditionally.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        configured: Option<u64>,
    },
    /// Takes one step of a pass that compacts or offloads a partition.
    Compact {
        partition_id: PartitionId,
        /// The expected [`CompactionState::steps`](crate::state::CompactionState::steps).
        steps: u64,
        step: CompactionStep,
    },
    /// Commits the next token that the cluster writes to its bucket. Stale unless it follows the current one.
    RenewOwnerToken { token: OwnerToken },
    /// Advances cursors within their current generation.
    CommitCursors { commits: Vec<CursorCommit> },
    /// Deletes consumer groups. A group whose cursor differs from the given one has been used since, and is kept.
    DeleteGroups {
        /// The partition's open segment.
        segment: SegmentAt,
        /// The groups, with their expected cursors.
        groups: Vec<CursorMove>,
    },
    /// Moves a cursor to any offset and increments its generation. Proposed only by the leader of the open segment.
    Seek {
        /// The partition's open segment.
        segment: SegmentAt,
        group: String,
        /// The expected current generation of the cursor.
        generation: u64,
        offset: Offset,
        /// See [`PartitionInfo::delivered`](super::PartitionInfo::delivered).
        #[serde(default, skip_serializing_if = "is_default")]
        delivered: Vec<Range<Offset>>,
    },
    /// Sets [`State::lease_limit`](crate::state::State::lease_limit). Proposed only by the Raft leader, for its term.
    SetLeaseLimit { ms: u32 },
    /// Changes users, ACLs and quotas. Proposed by `Metadata::change_access`.
    ChangeAccess {
        changes: Vec<Change>,
        /// Random bytes, of which the state keeps the first that it gets.
        seed: Secret,
    },
}

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Outcome {
    /// One flag per item of the command, true if the item was applied.
    Applied(Vec<bool>),
    /// The node is registered with this generation.
    Registered(u64),
    /// The node does not support the cluster's feature level, which is this one. Nothing changed.
    UnsupportedLevel(Level),
    /// These nodes do not support the requested feature level. Nothing changed.
    BlockedBy(BTreeSet<NodeId>),
    /// The topic was created with this id.
    Created(PartitionId),
    /// A topic with this name exists and has this id. Nothing changed.
    Exists(PartitionId),
    /// The topic was deleted.
    Deleted {
        /// The nodes that led its partitions. They may not have applied the deletion yet.
        leaders: BTreeSet<NodeId>,
    },
    /// The command was based on outdated state. Nothing changed.
    Stale,
}
