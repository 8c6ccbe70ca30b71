//! The metadata state machine: nodes, topics, partitions with their segment chains, and consumer cursors.
//!
//! The state machine is deterministic: the same commands in the same order produce the same state on every node. It
//! uses no clock, disk or randomness; commands carry such inputs. Every change is a compare-and-set, so a command based
//! on outdated state changes nothing and returns [`Outcome::Stale`].
//!
//! ```text
//! partition      chain:  [1: Sealed{100}] [2: Sealed{80}] [4: Open]        (3 was empty and was dropped)
//!                offset:  0 ……………………… 100 ………………… 180 ………▶ tail
//! ```
//! A segment begins where its predecessor ended, or after a gap if the predecessor lost records (see [`Loss`]).

mod command;
mod compaction;
mod config;
mod defaults;
pub mod fixtures;
mod gaps;
pub(crate) mod level;
mod nodes;
mod racks;
pub mod seal_times;
pub mod segment_spec;
mod segments;
mod survivor;
mod topics;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use walrus_common::level::{Level, is_default};
use walrus_common::types::{Epoch, NodeId, Offset, PartitionId, SegmentUid, partition_name};
use walrus_security::access::Access;

pub use self::command::{Closing, Command, ConfigChange, CursorCommit, CursorMove, Outcome, Placement, SegmentAt};
pub use self::compaction::{CLEANED_MAX, Cleaned, CompactionClaim, CompactionState, CompactionStep};
pub use self::config::{AppendRules, Compaction, SEGMENT_BYTES, TopicConfig};
pub use self::defaults::{INTERNAL_TOPICS, REPLICATION_FACTOR, SettingValues, TopicDefaults};
pub use self::gaps::Loss;
pub use self::nodes::{DEFAULT_LISTENER, NodeInfo};
pub use self::segments::{ChainVersion, Segments};
pub use self::survivor::{Holdings, Remains};
pub use self::topics::TopicInfo;
pub use self::transactions::TransactionBounds;
use crate::lease;

/// One lifetime of a node's process. Each start draws a new incarnation id, so a restarted process does not inherit the
/// segments that its predecessor led or was recovering.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Incarnation {
    /// [`NodeId::NONE`] until a node has been chosen.
    pub node_id: NodeId,
    #[serde(rename = "run_id")]
    pub incarnation_id: u64,
}

/// The location of one replica. It includes the disk id, because a node that returns with a new disk no longer has the
/// data.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replica {
    pub node_id: NodeId,
    /// Disk id, in hexadecimal.
    pub disk_id: String,
}

/// The lifecycle state of a segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Phase {
    /// The leader may append.
    Open,
    /// The segment is fenced, and `recoverer` is determining where it ends.
    Sealing {
        recoverer: NodeId,
        /// The only incarnation of `recoverer` that may complete the recovery.
        #[serde(rename = "recoverer_run")]
        recoverer_incarnation: u64,
    },
    /// The segment is immutable.
    Sealed {
        /// Number of records. Only [`Command::RecordLoss`] can reduce it.
        count: u64,
        /// Size of the segment file in bytes when it was sealed.
        bytes: u64,
        /// Seal time in milliseconds since the Unix epoch, by the proposer's clock.
        at_ms: u64,
    },
}

/// One segment in a partition's chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SegmentInfo {
    /// Position in the chain, starting at 1. Never reused within a partition.
    pub number: u64,
    /// See [`SegmentUid::rewrite`]. 0 unless compaction has written the file.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rewrite: u32,
    /// Offset of the first record.
    pub base_offset: Offset,
    /// Fences stale writers. Increases with each new segment and with every `BeginSeal`.
    pub epoch: Epoch,
    /// The only node that may append.
    pub leader: NodeId,
    /// The only incarnation of the leader that may append.
    #[serde(rename = "leader_run")]
    pub leader_incarnation: u64,
    /// The replica set, including the leader.
    pub replicas: Vec<Replica>,
    /// Number of replicas that must store a record before it is acknowledged. Recovery relies on this number, even
    /// though [`AckPolicy::All`] waits for the other replicas too.
    pub write_quorum: u32,
    /// The value of [`TopicConfig::flush`] when the segment was opened.
    #[serde(default, skip_serializing_if = "is_default")]
    pub flush: bool,
    pub phase: Phase,
    /// Milliseconds since the Unix epoch, by the proposer's clock.
    pub opened_at_ms: u64,
    /// Upper bound of the record timestamps. `None` until the segment is sealed, and if an earlier version sealed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_time_ms: Option<i64>,
    /// How far the record timestamps are at most ahead of the leader's clock. Earlier versions stored this instead of
    /// `max_time_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead_ms: Option<u64>,
    /// Nodes whose replica was incomplete when the segment was sealed and that have not reported it complete since.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "short")]
    pub incomplete: Vec<NodeId>,
}

impl SegmentInfo {
    /// Returns the identity of the segment's file.
    pub fn uid(&self, partition_id: PartitionId) -> SegmentUid {
        SegmentUid::rewritten(partition_id, self.number, self.rewrite)
    }

    pub fn is_sealed(&self) -> bool {
        matches!(self.phase, Phase::Sealed { .. })
    }
}

/// The committed position of a consumer group in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CursorInfo {
    /// Next offset to deliver.
    pub offset: Offset,
    /// Incremented by every `Seek`. Within a generation the offset only advances.
    pub generation: u64,
    /// When the group was last seen in use, in milliseconds since the Unix epoch by the partition leader's clock. 0 if
    /// unknown.
    #[serde(default)]
    pub used_ms: u64,
}

/// A partition: its segment chain and its cursors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PartitionInfo {
    /// Number of the command that created the partition. Never reused.
    pub id: PartitionId,
    /// Name of its topic.
    pub topic: String,
    /// Its position in [`TopicInfo::partitions`].
    pub index: u32,
    /// The chain, oldest first. The last segment is never sealed.
    pub segments: Segments,
    /// Cursors by group name.
    pub cursors: BTreeMap<String, CursorInfo>,
    /// Initial generation of a new group's cursor. It exceeds the generation of every deleted group, so that a delayed
    /// commit for a deleted group has no effect.
    #[serde(default)]
    pub first_generation: u64,
    /// Records below this offset were deleted by `DeleteRecords`, although their segment may still exist.
    #[serde(default)]
    #[serde(rename = "kept_from")]
    pub log_start_offset: Offset,
    /// The gaps that retention has not passed yet, in offset order.
    #[serde(default)]
    pub lost: Vec<Loss>,
    /// Number of certain or possible data loss events, including those that retention has passed.
    pub losses: u64,
    /// Number of the command that last changed the chain or the topic's settings.
    #[serde(default)]
    pub changed: u64,
    /// `None` if the partition has never been part of a transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transactions: Option<TransactionBounds>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub compaction: CompactionState,
}

impl PartitionInfo {
    /// Returns the name by which text clients, logs and the status output refer to the partition.
    pub fn name(&self) -> String {
        partition_name(&self.topic, self.index)
    }

    /// Returns the last segment, which is open or being sealed.
    pub fn last(&self) -> &SegmentInfo {
        // The chain is never empty: a partition starts with one segment, and sealing atomically opens the next.
        &self.segments[self.segments.len() - 1]
    }

    /// Returns a copy that has other `segments`, such as an excerpt from [`Segments::changed_since`].
    #[must_use]
    pub fn with_segments(&self, segments: Segments) -> Self {
        let (topic, cursors, lost) = (self.topic.clone(), self.cursors.clone(), self.lost.clone());
        PartitionInfo { topic, segments, cursors, lost, compaction: self.compaction.clone(), ..*self }
    }

    /// Returns the cursor of a group, or the initial cursor if the group is new.
    pub fn cursor(&self, group: &str) -> CursorInfo {
        let new = CursorInfo { generation: self.first_generation, ..CursorInfo::default() };
        self.cursors.get(group).copied().unwrap_or(new)
    }
}

/// The complete metadata of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    /// The last command number used. Each command takes one number. A command that creates partitions takes one per
    /// partition, which becomes the partition's id.
    pub commands: u64,
    /// The cluster's feature level. Every registered node supports it. See [`walrus_common::level`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub level: Level,
    /// Nodes by id.
    pub nodes: BTreeMap<NodeId, NodeInfo>,
    /// Nodes that are being decommissioned.
    #[serde(default)]
    pub leaving: BTreeSet<NodeId>,
    /// Leaving nodes whose disks an operator has declared lost. Recovery and repair do not wait for them while they are
    /// unreachable.
    #[serde(default)]
    #[serde(rename = "given_up")]
    pub declared_dead: BTreeSet<NodeId>,
    /// Latest generation of every node id ever registered, including removed nodes.
    pub(crate) generations: BTreeMap<NodeId, u64>,
    /// Topics by name.
    pub topics: BTreeMap<String, TopicInfo>,
    /// The partitions of all topics.
    pub partitions: BTreeMap<PartitionId, PartitionInfo>,
    /// See [`State::lease_limit`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lease_limit_ms: Option<u32>,
    /// Users, ACLs and quotas. Empty below [`Level::ACCESS`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub access: Access,
    #[serde(default, skip_serializing_if = "is_default")]
    pub topic_defaults: TopicDefaults,
}

impl State {
    /// Applies the next command.
    pub fn apply(&mut self, command: &Command) -> Outcome {
        self.commands += 1;
        match command {
            Command::RegisterNode { node_id, info } => self.register_node(*node_id, info),
            Command::LeaveNode { node_id, generation, lost } => self.leave_node(*node_id, *generation, *lost),
            Command::RemoveNode { node_id, generation } => self.remove_node(*node_id, *generation),
            Command::SetLevel { level } => self.set_level(*level),
            Command::CreateTopic { name, config, placement, others, at_ms } => {
                self.create_topic(name, config, placement, others, *at_ms)
            }
            Command::AddPartitions { name, id, partitions, placements, at_ms } => {
                self.add_partitions(name, *id, *partitions, placements, *at_ms)
            }
            Command::ConfigureTopic { name, id, configured, changes } => {
                self.configure_topic(name, *id, *configured, changes)
            }
            Command::RequestDefaults { by, values } => self.request_defaults(*by, values),
            Command::SetDefaults { version, values } => self.set_defaults(*version, values),
            Command::DeleteRecords { partition_id, upto } => self.delete_records(*partition_id, *upto),
            Command::DeleteTopic { name, id } => self.delete_topic(name, *id),
            Command::BeginSeal { segments, recoverers } => {
                let recoverer = |index: usize| recoverers.get(index).copied().unwrap_or_default();
                let seal = |(index, at): (usize, &SegmentAt)| self.begin_seal(*at, recoverer(index));
                Outcome::Applied(segments.iter().enumerate().map(seal).collect())
            }
            Command::SealAndOpen { closings, at_ms } => {
                Outcome::Applied(closings.iter().map(|closing| self.seal_and_open(closing, *at_ms)).collect())
            }
            Command::SetReplicas { incarnation_id, uid, from, to } => {
                let proposer = self
                    .nodes
                    .iter()
                    .find(|(_, node)| node.incarnation_id == *incarnation_id)
                    .map(|(node_id, _)| *node_id);
                proposer.map_or(Outcome::Stale, |proposer| self.set_replicas(proposer, *uid, from, to))
            }
            Command::RecordLoss { uid, replicas, count, left } => self.record_loss(*uid, replicas, *count, *left),
            Command::Trim { partition_id, upto, configured } => {
                let is_meant = |partition| configured.is_none_or(|known| self.has_settings(partition, known));
                if self.partition_by_id(*partition_id).is_some_and(is_meant) {
                    self.trim(*partition_id, *upto)
                } else {
                    Outcome::Stale
                }
            }
            Command::Compact { partition_id, steps, step } => self.compact(*partition_id, *steps, step),
            Command::CommitCursors { commits } => {
                Outcome::Applied(commits.iter().map(|commit| self.commit_cursors(commit)).collect())
            }
            Command::DeleteGroups { segment, groups } => self.delete_groups(*segment, groups),
            Command::Seek { segment, group, generation, offset } => self.seek(*segment, group, *generation, *offset),
            Command::ChangeAccess { changes, seed } => {
                Outcome::Applied(self.access.apply(self.commands, self.level, seed, changes))
            }
            Command::SetLeaseLimit { ms } => {
                self.lease_limit_ms = Some(*ms);
                Outcome::Applied(vec![true])
            }
        }
    }

    /// Returns the length of the longest [lease](crate::lease) that any node may hold.
    pub fn lease_limit(&self) -> Duration {
        self.lease_limit_ms.map_or(lease::DEFAULT_LENGTH, lease::from_ms)
    }

    /// Returns the target number of replicas: the replication factor, capped at the number of members.
    pub fn target_replicas(&self, config: &TopicConfig) -> usize {
        (config.replicas as usize).min(self.members()).max(1)
    }

    /// Returns true if the replica's node is still registered with the same disk.
    pub fn exists(&self, replica: &Replica) -> bool {
        self.nodes.get(&replica.node_id).is_some_and(|node| node.disk_id == replica.disk_id)
    }

    /// Returns the partition with this id.
    pub fn partition_by_id(&self, id: PartitionId) -> Option<&PartitionInfo> {
        self.partitions.get(&id)
    }

    /// Returns the segment that has this file, unless compaction has replaced it.
    pub fn segment(&self, uid: SegmentUid) -> Option<&SegmentInfo> {
        self.partition_by_id(uid.partition_id)?.segments.by_file(uid)
    }

    /// Returns the partition if `at` names its last segment at the current epoch.
    fn last_at(&mut self, at: SegmentAt) -> Option<&mut PartitionInfo> {
        let partition = self.partitions.get_mut(&at.uid.partition_id)?;
        let last = partition.last();
        (last.number == at.uid.number && last.epoch == at.epoch).then_some(partition)
    }

    fn begin_seal(&mut self, at: SegmentAt, recoverer: Incarnation) -> bool {
        let changed = self.commands;
        let Some(partition) = self.last_at(at) else { return false };
        partition.changed = changed;
        let phase = Phase::Sealing { recoverer: recoverer.node_id, recoverer_incarnation: recoverer.incarnation_id };
        let epoch = at.epoch.next();
        partition.segments.edit(partition.segments.len() - 1, |last| (last.epoch, last.phase) = (epoch, phase));
        true
    }

    fn seal_and_open(&mut self, closing: &Closing, at_ms: u64) -> bool {
        let changed = self.commands;
        let Some(partition) = self.partition_by_id(closing.segment.uid.partition_id) else { return false };
        let gap = closing.possible_loss.then(|| self.topic_of(partition).config.gap_end(closing));
        let flush = self.topic_of(partition).config.flush;
        let Some(partition) = self.last_at(closing.segment) else { return false };
        partition.changed = changed;
        let Some(mut last) = partition.segments.pop() else { return false };
        // Only the leader knows the cursors; a recoverer does not.
        let by_leader = last.phase == Phase::Open;
        let tail = partition.end_segment(last.base_offset, closing.count, gap);
        let next = open_segment(last.number + 1, tail, last.epoch.next(), &closing.next, flush, at_ms);
        if closing.count > 0 {
            last.phase = Phase::Sealed { count: closing.count, bytes: closing.bytes, at_ms };
            (last.max_time_ms, last.ahead_ms) = (closing.max_time_ms, closing.ahead_ms);
            last.incomplete.clone_from(&closing.incomplete);
            if let Some(holders) = &closing.holders {
                last.replicas = holders.clone();
            }
            partition.segments.push(last);
        }
        partition.segments.push(next);
        if let Some(stable_before) = closing.stable_before {
            partition.advance_stable(stable_before, tail);
        }
        if by_leader {
            move_cursors(partition, &closing.cursors, tail);
        }
        true
    }

    /// Replaces the replica set. If `proposer` is in the new set, its replica is known to be complete.
    fn set_replicas(&mut self, proposer: NodeId, uid: SegmentUid, from: &[Replica], to: &[Replica]) -> Outcome {
        let changed = self.commands;
        let Some(partition) = self.partitions.get_mut(&uid.partition_id) else { return Outcome::Stale };
        let is_meant = |segment: &SegmentInfo| segment.is_sealed() && segment.replicas == from;
        let meant = partition.segments.index_of_file(uid).filter(|index| is_meant(&partition.segments[*index]));
        let Some(index) = meant else { return Outcome::Stale };
        partition.segments.edit(index, |segment| {
            segment.replicas = to.to_vec();
            segment
                .incomplete
                .retain(|node_id| *node_id != proposer && to.iter().any(|replica| replica.node_id == *node_id));
        });
        // An unchanged replica set needs no action from the tasks that watch `changed`.
        partition.changed = if from == to { partition.changed } else { changed };
        Outcome::Applied(vec![true])
    }

    fn commit_cursors(&mut self, commit: &CursorCommit) -> bool {
        let Some(partition) = self.last_at(commit.segment) else { return false };
        if partition.last().phase != Phase::Open {
            return false;
        }
        // Only the leader knows where the open segment ends, so no upper bound can be checked here.
        move_cursors(partition, &commit.moves, Offset(u64::MAX));
        // Report failure if a `Seek` has changed a cursor's generation, so that the leader reloads it.
        commit.moves.iter().all(|moved| partition.cursor(&moved.group).generation == moved.cursor.generation)
    }

    fn delete_groups(&mut self, segment: SegmentAt, groups: &[CursorMove]) -> Outcome {
        let Some(partition) = self.last_at(segment).filter(|partition| partition.last().phase == Phase::Open) else {
            return Outcome::Stale;
        };
        let delete = |CursorMove { group, cursor }: &CursorMove| {
            let meant = partition.cursors.get(group) == Some(cursor);
            if meant {
                partition.cursors.remove(group);
                partition.first_generation = partition.first_generation.max(cursor.generation + 1);
            }
            meant
        };
        Outcome::Applied(groups.iter().map(delete).collect())
    }

    fn seek(&mut self, segment: SegmentAt, group: &str, generation: u64, offset: Offset) -> Outcome {
        let Some(partition) = self.last_at(segment) else { return Outcome::Stale };
        let current = partition.cursor(group);
        if partition.last().phase != Phase::Open || current.generation != generation {
            return Outcome::Stale;
        }
        partition.cursors.insert(group.to_owned(), CursorInfo { offset, generation: generation + 1, ..current });
        Outcome::Applied(vec![true])
    }
}

pub(crate) fn open_segment(
    number: u64,
    base_offset: Offset,
    epoch: Epoch,
    placement: &Placement,
    flush: bool,
    at_ms: u64,
) -> SegmentInfo {
    SegmentInfo {
        number,
        rewrite: 0,
        base_offset,
        epoch,
        leader: placement.leader,
        leader_incarnation: placement.leader_incarnation,
        replicas: placement.replicas.clone(),
        write_quorum: placement.write_quorum,
        flush,
        phase: Phase::Open,
        opened_at_ms: at_ms,
        max_time_ms: None,
        ahead_ms: None,
        incomplete: Vec::new(),
    }
}

/// Applies cursor updates. Within its generation a cursor only advances, and never beyond `limit`. An update with an
/// unchanged offset still refreshes `used_ms`.
fn move_cursors(partition: &mut PartitionInfo, moves: &[CursorMove], limit: Offset) {
    for CursorMove { group, cursor } in moves {
        let current = partition.cursor(group);
        let advances = cursor.offset > current.offset && cursor.offset <= limit;
        let stays = cursor.offset == current.offset && partition.cursors.contains_key(group);
        if cursor.generation == current.generation && (advances || stays) {
            partition.cursors.insert(group.clone(), *cursor);
        }
    }
}

#[cfg(test)]
mod tests;
