//! The metadata state machine: nodes, topics with their chains of segments, cursors.
//!
//! Pure and deterministic: the same commands in the same order give the same state on every
//! node, so nothing here asks for the time, the disk or chance (a command carries what it needs).
//! Every change is compare-and-set: a caller whose picture is out of date changes nothing and is
//! told so by [`Outcome::Stale`].
//!
//! ```text
//! topic "logs"   chain:  [1: Sealed{100}] [2: Sealed{80}] [4: Open]        (3 was empty and left)
//!                offset:  0 ……………………… 100 ………………… 180 ………▶ tail
//! ```
//! A segment begins where the one before it ended, or behind a gap if that one has lost records
//! (see [`Loss`]).

mod command;
mod gaps;
mod nodes;
pub mod seal_times;
pub mod segment_spec;
mod topics;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use walrus_common::types::{AckPolicy, Durability, Offset, Rotation, SegmentUid};

pub use self::command::{Closing, Command, ConfigChange, CursorCommit, CursorMove, Outcome, Placement, SegmentAt};
pub use self::gaps::Loss;

/// Settings of a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicConfig {
    /// Partitions of the topic.
    #[serde(default = "one")]
    pub partitions: u32,
    /// Who leads the next segment of each.
    #[serde(default)]
    pub rotation: Rotation,
    /// Made to keep the last record of each key. So far it keeps all.
    #[serde(default)]
    pub compact: bool,
    /// Copies asked for; an opening takes at most as many as there are nodes.
    pub replicas: u32,
    /// What an acknowledgement promises.
    #[serde(rename = "tier")]
    pub durability: Durability,
    /// How many copies it waits for.
    #[serde(default)]
    pub acks: AckPolicy,
    /// Records in a segment.
    pub segment_entries: u64,
    /// Bytes in a segment, batch headers included.
    pub segment_bytes: u64,
    /// Oldest sealed segments go while the topic is larger than this. `None`: kept for ever.
    pub retention_bytes: Option<u64>,
    /// Sealed segments go when they are older than this. `None`: kept for ever.
    pub retention_ms: Option<u64>,
}

fn one() -> u32 {
    1
}

/// One run of one node's process. A process draws its run id when it starts, so what an earlier
/// run led or was recovering does not belong to a later one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Incarnation {
    /// Node id; 0 while nobody is chosen.
    pub node_id: u64,
    /// Random id of the run.
    #[serde(rename = "run_id")]
    pub incarnation_id: u64,
}

/// A node as the cluster knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// How often this node id came with an empty directory before. Its Raft id is
    /// `generation * 65536 + node id`.
    pub generation: u64,
    /// Disk id of its data directory, in hexadecimal.
    pub disk_id: String,
    /// Run id of its last start.
    #[serde(rename = "run_id")]
    pub incarnation_id: u64,
    /// `host:port` for other nodes.
    pub peer_address: String,
    /// `host:port` for clients.
    pub client_address: String,
}

/// One copy of a segment: a node and the very disk that it is on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// Node id.
    pub node_id: u64,
    /// Disk id, in hexadecimal.
    pub disk_id: String,
}

/// Where a segment is in its life.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The leader may append.
    Open,
    /// Fenced; `recoverer` finds out where it ends.
    Sealing {
        /// Node that recovers it.
        recoverer: u64,
        /// Run of that node which may do so.
        #[serde(rename = "recoverer_run")]
        recoverer_incarnation: u64,
    },
    /// Ends for ever after `count` records.
    Sealed {
        /// Records in it; less than at first only after a loss that was recorded.
        count: u64,
        /// Bytes in its file when it was sealed.
        bytes: u64,
        /// When, in milliseconds since 1970, by the proposer's clock.
        at_ms: u64,
    },
}

/// One link of a topic's chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentInfo {
    /// Position in the chain, from 1; never used twice within a topic.
    pub number: u64,
    /// Offset of its first record in the topic.
    pub base_offset: Offset,
    /// Fences writers; rises along the chain and with every `BeginSeal`.
    pub epoch: u64,
    /// The one node that appends.
    pub leader: u64,
    /// The one run of that node which may do so.
    #[serde(rename = "leader_run")]
    pub leader_incarnation: u64,
    /// The copies, leader included.
    pub replicas: Vec<Replica>,
    /// Copies that must store a record before it is acknowledged (with [`AckPolicy::All`] the others
    /// as well); recovery counts on these.
    pub write_quorum: u32,
    /// Open, sealing or sealed.
    pub phase: Phase,
    /// When it was opened, in milliseconds since 1970, by the proposer's clock.
    pub opened_at_ms: u64,
    /// How far the times of its records are ahead of its leader's clock at most, in milliseconds. `None`: nobody knows,
    /// or not yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead_ms: Option<u64>,
    /// Nodes of the set that lacked records when it was sealed, and have not said since that they have them all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub short: Vec<u64>,
}

/// A reader's durable position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CursorInfo {
    /// Next offset to deliver.
    pub offset: Offset,
    /// Rises with every `Seek`; within one generation the offset only advances.
    pub generation: u64,
    /// When the group was last known to be in use, in milliseconds since 1970, by the clock of the topic's
    /// leader; 0 if that is not known.
    #[serde(default)]
    pub used_ms: u64,
}

/// A partition, with the settings of its topic: its chain, its cursors. (A topic of one partition is the same as that.)
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionInfo {
    /// Number of the command that created it; never reused.
    pub id: u64,
    /// Settings.
    pub config: TopicConfig,
    /// Number of the command that last changed them; 0 if none has.
    #[serde(default)]
    pub configured: u64,
    /// The chain in order. The last one is never sealed.
    pub segments: Vec<SegmentInfo>,
    /// Positions by group.
    pub cursors: BTreeMap<String, CursorInfo>,
    /// Generation in which the cursor of a new group begins: above that of every group that was deleted, so
    /// that a commit that comes late moves nothing.
    #[serde(default)]
    pub first_generation: u64,
    /// Records before this offset were deleted one by one, so to speak: their segment may still be there.
    #[serde(default)]
    #[serde(rename = "kept_from")]
    pub log_start_offset: Offset,
    /// What is missing, in order, as far as retention has not passed it.
    #[serde(default)]
    pub lost: Vec<Loss>,
    /// How often records were lost, or may have been; what retention has passed included.
    pub losses: u64,
    /// Number of the command that last changed the chain.
    #[serde(default)]
    pub changed: u64,
}

impl PartitionInfo {
    /// The last segment: open, or being sealed.
    pub fn last(&self) -> &SegmentInfo {
        // A topic is created with a segment, and closing one opens the next in the same step.
        &self.segments[self.segments.len() - 1]
    }

    /// The cursor of a group, also of one that is new.
    pub fn cursor(&self, group: &str) -> CursorInfo {
        let new = CursorInfo { generation: self.first_generation, ..CursorInfo::default() };
        self.cursors.get(group).copied().unwrap_or(new)
    }
}

/// The whole metadata.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct State {
    /// Numbers that commands have taken so far: one each, and one for each partition that they create, whose id it is.
    pub commands: u64,
    /// Nodes by id.
    pub nodes: BTreeMap<u64, NodeInfo>,
    /// Nodes that are to leave.
    #[serde(default)]
    pub leaving: BTreeSet<u64>,
    /// Those of them whose disks are lost, as an operator says. If they are silent as well, nobody waits for them.
    #[serde(default)]
    #[serde(rename = "given_up")]
    pub declared_dead: BTreeSet<u64>,
    /// Newest generation of every node id that was ever registered, also of those that left.
    pub(crate) generations: BTreeMap<u64, u64>,
    /// Partitions by name: see [`partition_name`].
    pub topics: BTreeMap<String, PartitionInfo>,
    /// Name by topic id.
    pub(crate) names: BTreeMap<u64, String>,
}

impl State {
    /// Applies the next command.
    pub fn apply(&mut self, command: &Command) -> Outcome {
        self.commands += 1;
        match command {
            Command::RegisterNode { node_id, info } => self.register_node(*node_id, info),
            Command::LeaveNode { node_id, generation, lost } => self.leave_node(*node_id, *generation, *lost),
            Command::RemoveNode { node_id, generation } => self.remove_node(*node_id, *generation),
            Command::CreateTopic { name, config, placement, others, at_ms } => {
                self.create_topic(name, config, placement, others, *at_ms)
            }
            Command::AddPartitions { name, id, partitions, placements, at_ms } => {
                self.add_partitions(name, *id, *partitions, placements, *at_ms)
            }
            Command::ConfigureTopic { name, id, configured, changes } => {
                self.configure_topic(name, *id, *configured, changes)
            }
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
                let is_meant =
                    |(_, topic): (_, &PartitionInfo)| configured.is_none_or(|known| known == topic.configured);
                if self.partition_by_id(*partition_id).is_some_and(is_meant) {
                    self.trim(*partition_id, *upto)
                } else {
                    Outcome::Stale
                }
            }
            Command::CommitCursors { commits } => {
                Outcome::Applied(commits.iter().map(|commit| self.commit_cursors(commit)).collect())
            }
            Command::DeleteGroups { segment, groups } => self.delete_groups(*segment, groups),
            Command::Seek { segment, group, generation, offset } => self.seek(*segment, group, *generation, *offset),
        }
    }

    /// Copies that a segment of a topic is to have: as many as were asked for, if there are so many nodes.
    pub fn wanted_copies(&self, config: &TopicConfig) -> usize {
        (config.replicas as usize).min(self.members()).max(1)
    }

    /// Is the disk of this copy still there, as far as is known? A node that came back with an empty directory has
    /// another one.
    pub fn exists(&self, replica: &Replica) -> bool {
        self.nodes.get(&replica.node_id).is_some_and(|node| node.disk_id == replica.disk_id)
    }

    /// The topic with this id, and its name.
    pub fn partition_by_id(&self, id: u64) -> Option<(&str, &PartitionInfo)> {
        let name = self.names.get(&id)?;
        self.topics.get(name).map(|topic| (name.as_str(), topic))
    }

    pub(crate) fn partition_by_id_mut(&mut self, id: u64) -> Option<&mut PartitionInfo> {
        self.topics.get_mut(self.names.get(&id)?)
    }

    /// The last segment of a topic, if it is the one meant and at that epoch.
    fn last_at(&mut self, at: SegmentAt) -> Option<&mut PartitionInfo> {
        let topic = self.partition_by_id_mut(at.uid.partition_id)?;
        let last = topic.last();
        (last.number == at.uid.number && last.epoch == at.epoch).then_some(topic)
    }

    fn begin_seal(&mut self, at: SegmentAt, recoverer: Incarnation) -> bool {
        let changed = self.commands;
        let Some(topic) = self.last_at(at) else { return false };
        topic.changed = changed;
        let Some(last) = topic.segments.last_mut() else { return false };
        last.epoch += 1;
        last.phase = Phase::Sealing { recoverer: recoverer.node_id, recoverer_incarnation: recoverer.incarnation_id };
        true
    }

    fn seal_and_open(&mut self, closing: &Closing, at_ms: u64) -> bool {
        let changed = self.commands;
        let Some(topic) = self.last_at(closing.segment) else { return false };
        topic.changed = changed;
        let Some(mut last) = topic.segments.pop() else { return false };
        // Who recovers a segment knows nothing of its readers.
        let by_leader = last.phase == Phase::Open;
        let tail = topic.end_segment(last.base_offset, closing.count, closing.possible_loss);
        let next = open_segment(last.number + 1, tail, last.epoch + 1, &closing.next, at_ms);
        if closing.count > 0 {
            last.phase = Phase::Sealed { count: closing.count, bytes: closing.bytes, at_ms };
            last.ahead_ms = closing.ahead_ms;
            last.short.clone_from(&closing.short);
            if let Some(holders) = &closing.holders {
                last.replicas = holders.clone();
            }
            topic.segments.push(last);
        }
        topic.segments.push(next);
        if by_leader {
            move_cursors(topic, &closing.cursors, tail);
        }
        true
    }

    /// `proposer`: has a whole copy, if it is named.
    fn set_replicas(&mut self, proposer: u64, uid: SegmentUid, from: &[Replica], to: &[Replica]) -> Outcome {
        let changed = self.commands;
        let Some(topic) = self.partition_by_id_mut(uid.partition_id) else { return Outcome::Stale };
        let segment = topic.segments.iter_mut().find(|segment| segment.number == uid.number);
        match segment {
            Some(segment) if matches!(segment.phase, Phase::Sealed { .. }) && segment.replicas == from => {
                segment.replicas = to.to_vec();
                segment.short.retain(|node_id| *node_id != proposer && to.iter().any(|copy| copy.node_id == *node_id));
                // The same names again change nothing that anybody follows.
                topic.changed = if from == to { topic.changed } else { changed };
                Outcome::Applied(vec![true])
            }
            _ => Outcome::Stale,
        }
    }

    fn record_loss(&mut self, uid: SegmentUid, replicas: &[Replica], count: u64, left: u64) -> Outcome {
        let changed = self.commands;
        let Some(topic) = self.partition_by_id_mut(uid.partition_id) else { return Outcome::Stale };
        let meant = topic.segments.iter().position(|segment| {
            let as_known = matches!(segment.phase, Phase::Sealed { count: is, .. } if is == count);
            segment.number == uid.number && as_known && segment.replicas == replicas
        });
        let Some(index) = meant.filter(|_| left < count) else { return Outcome::Stale };
        topic.cut_sealed(index, left);
        topic.changed = changed;
        Outcome::Applied(vec![true])
    }

    pub(crate) fn trim(&mut self, partition_id: u64, upto: Offset) -> Outcome {
        let changed = self.commands;
        let Some(topic) = self.partition_by_id_mut(partition_id) else { return Outcome::Stale };
        let expired = topic
            .segments
            .iter()
            .take_while(
                |segment| matches!(segment.phase, Phase::Sealed { count, .. } if segment.base_offset + count <= upto),
            )
            .count();
        if expired == 0 {
            return Outcome::Stale;
        }
        topic.segments.drain(..expired);
        topic.forget_losses();
        topic.changed = changed;
        Outcome::Applied(vec![true])
    }

    fn commit_cursors(&mut self, commit: &CursorCommit) -> bool {
        let Some(topic) = self.last_at(commit.segment) else { return false };
        if topic.last().phase != Phase::Open {
            return false;
        }
        // How far the open segment is only its leader knows, so there is no upper bound here.
        move_cursors(topic, &commit.moves, Offset(u64::MAX));
        // A cursor that somebody has set meanwhile is not where the leader believes it to be.
        commit.moves.iter().all(|moved| topic.cursor(&moved.group).generation == moved.cursor.generation)
    }

    fn delete_groups(&mut self, segment: SegmentAt, groups: &[CursorMove]) -> Outcome {
        let Some(topic) = self.last_at(segment).filter(|topic| topic.last().phase == Phase::Open) else {
            return Outcome::Stale;
        };
        let delete = |CursorMove { group, cursor }: &CursorMove| {
            let meant = topic.cursors.get(group) == Some(cursor);
            if meant {
                topic.cursors.remove(group);
                topic.first_generation = topic.first_generation.max(cursor.generation + 1);
            }
            meant
        };
        Outcome::Applied(groups.iter().map(delete).collect())
    }

    fn seek(&mut self, segment: SegmentAt, group: &str, generation: u64, offset: Offset) -> Outcome {
        let Some(topic) = self.last_at(segment) else { return Outcome::Stale };
        let current = topic.cursor(group);
        if topic.last().phase != Phase::Open || current.generation != generation {
            return Outcome::Stale;
        }
        topic.cursors.insert(group.to_owned(), CursorInfo { offset, generation: generation + 1, ..current });
        Outcome::Applied(vec![true])
    }
}

pub(crate) fn open_segment(
    number: u64,
    base_offset: Offset,
    epoch: u64,
    placement: &Placement,
    at_ms: u64,
) -> SegmentInfo {
    SegmentInfo {
        number,
        base_offset,
        epoch,
        leader: placement.leader,
        leader_incarnation: placement.leader_incarnation,
        replicas: placement.replicas.clone(),
        write_quorum: placement.write_quorum,
        phase: Phase::Open,
        opened_at_ms: at_ms,
        ahead_ms: None,
        short: Vec::new(),
    }
}

/// Within its generation a cursor only advances, and never past `limit`. One that stays where it is may have
/// been used all the same.
fn move_cursors(topic: &mut PartitionInfo, moves: &[CursorMove], limit: Offset) {
    for CursorMove { group, cursor } in moves {
        let current = topic.cursor(group);
        let advances = cursor.offset > current.offset && cursor.offset <= limit;
        let stays = cursor.offset == current.offset && topic.cursors.contains_key(group);
        if cursor.generation == current.generation && (advances || stays) {
            topic.cursors.insert(group.clone(), *cursor);
        }
    }
}

#[cfg(test)]
mod tests;
