//! What can be asked of the metadata, and what became of it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use walrus_common::types::{Offset, SegmentUid};

use super::{CursorInfo, Incarnation, NodeInfo, Replica, TopicConfig};

/// Names one segment as the caller believes it to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SegmentAt {
    /// Which segment.
    pub uid: SegmentUid,
    /// The epoch that the caller knows.
    pub epoch: u64,
}

/// Who will hold a segment that is about to be opened. Proposers leave it empty
/// (`Placement::default()`): the Raft leader knows who is alive and fills it in.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Placement {
    /// The node that appends.
    pub leader: u64,
    /// The run of that node.
    #[serde(rename = "leader_run")]
    pub leader_incarnation: u64,
    /// The copies, leader included.
    pub replicas: Vec<Replica>,
    /// Copies needed for an acknowledgement.
    pub write_quorum: u32,
}

/// One closing and opening (see [`Command::SealAndOpen`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Closing {
    /// The segment, with the newest epoch.
    pub segment: SegmentAt,
    /// Its final number of records.
    pub count: u64,
    /// Bytes in its file.
    pub bytes: u64,
    /// Acknowledged records may be missing past `count`.
    pub possible_loss: bool,
    /// The copies that are known to hold everything below `count`: after a recovery they become
    /// the segment's set. `None`: the set stays as it is.
    pub holders: Option<Vec<Replica>>,
    /// Who holds the next segment.
    pub next: Placement,
    /// Positions that moved since the last commit.
    pub cursors: Vec<CursorMove>,
    /// The node that leads it is about to stop, and wants another one to lead the next.
    #[serde(default)]
    pub hands_over: bool,
    /// See [`SegmentInfo::ahead_ms`](crate::state::SegmentInfo::ahead_ms); only its leader knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead_ms: Option<u64>,
    /// See [`SegmentInfo::short`](crate::state::SegmentInfo::short).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub short: Vec<u64>,
}

/// A new position of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorMove {
    /// The group.
    pub group: String,
    /// Where it is and in which generation.
    pub cursor: CursorInfo,
}

/// The positions of one topic's groups (see [`Command::CommitCursors`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorCommit {
    /// The open segment of the topic, whose leader owns the cursors.
    pub segment: SegmentAt,
    /// The moves.
    pub moves: Vec<CursorMove>,
}

/// A setting that can be changed. (The number of records in a segment cannot: after a loss the next offsets are found with it.)
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConfigChange {
    /// See [`TopicConfig::retention_ms`].
    RetentionMs(Option<u64>),
    /// See [`TopicConfig::retention_bytes`].
    RetentionBytes(Option<u64>),
    /// See [`TopicConfig::segment_bytes`].
    SegmentBytes(u64),
    /// See [`TopicConfig::compact`].
    Compact(bool),
}

/// Everything that can change the state. Lists are applied item by item: a stale item changes
/// nothing, the others count.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// A node joins or comes back: a known one with its generation and its disk, an unknown or
    /// empty one with the next generation.
    RegisterNode {
        /// Node id.
        node_id: u64,
        /// Its addresses, disk and run.
        info: NodeInfo,
    },
    /// A node is to leave, if it still has this generation: it gets no new segments.
    LeaveNode {
        /// Node id.
        node_id: u64,
        /// Generation that the caller means.
        generation: u64,
        /// Its disk is lost: see [`State::declared_dead`](crate::state::State::given_up).
        #[serde(default)]
        lost: bool,
    },
    /// A node that was to leave is gone, if no segment names it any more. The Raft leader proposes it.
    RemoveNode {
        /// Node id.
        node_id: u64,
        /// Generation that the caller means.
        generation: u64,
    },
    /// Creates a topic with segment 1 of each partition open, unless the name is taken.
    CreateTopic {
        /// Name.
        name: String,
        /// Settings.
        config: TopicConfig,
        /// Who holds segment 1 of the first partition.
        placement: Placement,
        /// Who holds those of the next ones; then it is the first one's turn again.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        others: Vec<Placement>,
        /// Milliseconds since 1970.
        at_ms: u64,
    },
    /// Adds partitions to a topic, if it still has this id.
    AddPartitions {
        /// Name.
        name: String,
        /// Id that the caller means.
        id: u64,
        /// How many there are to be; with fewer than there are, nothing changes.
        partitions: u32,
        /// Who holds segment 1 of the first new one, and of those after it in turn. Proposers leave it empty.
        placements: Vec<Placement>,
        /// Milliseconds since 1970.
        at_ms: u64,
    },
    /// Changes settings of a topic, if it still has this id, and nobody has changed them since: a change that comes late
    /// must not undo a newer one, since retention deletes records by it.
    ConfigureTopic {
        /// Name.
        name: String,
        /// Id that the caller means.
        id: u64,
        /// Number of the command that last changed the settings, as far as the caller knows. Older logs don't have it.
        #[serde(default)]
        configured: Option<u64>,
        /// What is to be otherwise.
        changes: Vec<ConfigChange>,
    },
    /// Forgets the records of a partition before an offset, which its leader has checked.
    DeleteRecords {
        /// Id of the partition.
        #[serde(rename = "topic_id")]
        partition_id: u64,
        /// First offset to keep.
        upto: Offset,
    },
    /// Removes a topic, if it still has this id.
    DeleteTopic {
        /// Name.
        name: String,
        /// Id that the caller means.
        id: u64,
    },
    /// `Open(e)` or `Sealing(e)` → `Sealing(e+1)`.
    BeginSeal {
        /// The segments.
        segments: Vec<SegmentAt>,
        /// Who recovers each of them. Proposers leave it empty, the Raft leader fills it in.
        recoverers: Vec<Incarnation>,
    },
    /// Closes N at its count and opens N+1 at epoch+1 in one step.
    SealAndOpen {
        /// The segments.
        closings: Vec<Closing>,
        /// Milliseconds since 1970.
        at_ms: u64,
    },
    /// Changes the copies of a sealed segment (repair).
    SetReplicas {
        /// The run that asks. Refused once its node has started anew: the next run may have removed by then what
        /// this one had fetched.
        #[serde(rename = "run_id")]
        incarnation_id: u64,
        /// The segment.
        uid: SegmentUid,
        /// The copies that the caller knows.
        from: Vec<Replica>,
        /// The copies that there are now: each holds everything, verified and flushed.
        to: Vec<Replica>,
    },
    /// Every copy of a sealed segment was looked at, and none holds more than the first records.
    RecordLoss {
        /// The segment.
        uid: SegmentUid,
        /// The copies that were looked at.
        replicas: Vec<Replica>,
        /// Records in it, as far as the caller knows.
        count: u64,
        /// Records that are left, from the first one on.
        left: u64,
    },
    /// Forgets sealed segments that end at or below an offset.
    Trim {
        /// Topic id.
        #[serde(rename = "topic_id")]
        partition_id: u64,
        /// First offset to keep (rounded down to a segment's start).
        upto: Offset,
        /// Number of the command that last changed the settings by which the segments are to go: newer ones may keep
        /// them. `None`: they go whatever the settings are.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        configured: Option<u64>,
    },
    /// Moves cursors forward within their generation.
    CommitCursors {
        /// Topics with moves.
        commits: Vec<CursorCommit>,
    },
    /// Deletes groups, each if its cursor is exactly as the caller knows it: then nobody has used it since.
    DeleteGroups {
        /// The open segment of the topic.
        segment: SegmentAt,
        /// The groups, with their cursors.
        groups: Vec<CursorMove>,
    },
    /// Sets a cursor anywhere and starts a new generation. Only the leader of the open segment
    /// proposes it.
    Seek {
        /// The open segment of the topic.
        segment: SegmentAt,
        /// Group.
        group: String,
        /// Generation that the caller knows.
        generation: u64,
        /// New position.
        offset: Offset,
    },
}

/// What became of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// It was applied as asked (lists: item by item, `true` for applied).
    Applied(Vec<bool>),
    /// The node is registered with this generation.
    Registered(u64),
    /// The topic was created with this id.
    Created(u64),
    /// The name is taken by the topic with this id; nothing changed.
    Exists(u64),
    /// The topic is gone. These nodes led its partitions, and may not have heard of it yet.
    Deleted {
        /// Node ids.
        leaders: BTreeSet<u64>,
    },
    /// The caller's picture is out of date; nothing changed.
    Stale,
}
