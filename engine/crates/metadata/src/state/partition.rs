//! Partitions and their segments, and the commands that seal a segment or change its replicas.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use walrus_common::counts::Holes;
use walrus_common::level::is_default;
use walrus_common::types::{Durability, Epoch, NodeId, Offset, PartitionId, SegmentUid, partition_name};

use super::cursors::{CursorInfo, move_cursors};
use super::survivor::SEGMENTS_SKIPPED;
use super::{
    Closing, CompactionState, EvictedBatch, Incarnation, Loss, Offloaded, Outcome, Placement, ProducerFilter,
    Reassignment, SegmentAt, Segments, State, TopicConfig, TransactionBounds,
};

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
    pub leader_incarnation: u64,
    /// The replica set, including the leader.
    pub replicas: Vec<Replica>,
    /// Number of replicas that must store a record before it is acknowledged. Recovery relies on this number, even
    /// though [`AckPolicy::All`] waits for the other replicas too.
    pub write_quorum: u32,
    /// True if the segment is synced although its topic was not created so: the topic had [`TopicConfig::flush`] or was
    /// a mirror, or the partition had [transactions](State::syncs_transactions), when the segment was opened.
    #[serde(default, skip_serializing_if = "is_default")]
    pub flush: bool,
    /// True if the topic was a mirror when the segment was opened. It then holds only copies, and may have holes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub mirrored: bool,
    pub phase: Phase,
    /// Milliseconds since the Unix epoch, by the proposer's clock.
    pub opened_at_ms: u64,
    /// Upper bound of the record timestamps. `None` until the segment is sealed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_time_ms: Option<i64>,
    /// Nodes whose replica was incomplete when the segment was sealed and that have not reported it complete since.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incomplete: Vec<NodeId>,
}

impl SegmentInfo {
    /// Returns the identity of the segment's file.
    pub fn uid(&self, partition_id: PartitionId) -> SegmentUid {
        SegmentUid::rewritten(partition_id, self.number, self.rewrite)
    }

    /// Returns the offset after the last record, or `None` if the segment is not sealed.
    pub fn sealed_end(&self) -> Option<Offset> {
        if let Phase::Sealed { count, .. } = self.phase { Some(self.base_offset + count) } else { None }
    }

    /// Returns an upper bound of the record timestamps, even if the segment is not sealed.
    pub fn time_bound_ms(&self) -> i64 {
        self.max_time_ms.unwrap_or(i64::MAX)
    }

    /// Returns the nodes of the replica set.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.replicas.iter().map(|replica| replica.node_id)
    }

    /// Returns the nodes of an open segment, starting with its leader.
    pub fn leader_and_followers(&self) -> Vec<NodeId> {
        let followers = self.nodes().filter(|node_id| *node_id != self.leader);
        std::iter::once(self.leader).chain(followers).collect()
    }

    pub fn is_sealed(&self) -> bool {
        matches!(self.phase, Phase::Sealed { .. })
    }

    /// Returns the size of its file, or 0 unless it is sealed.
    pub fn sealed_bytes(&self) -> u64 {
        if let Phase::Sealed { bytes, .. } = self.phase { bytes } else { 0 }
    }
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
    /// The offsets that a group has already delivered, while its cursor has gone back for records that no client read.
    /// In ascending order.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub delivered: BTreeMap<String, Vec<Range<Offset>>>,
    /// Initial generation of a new group's cursor. It exceeds the generation of every deleted group, so that a delayed
    /// commit for a deleted group has no effect.
    pub first_generation: u64,
    /// Records below this offset are deleted, although their segment may still exist. `DeleteRecords` raises it, and so
    /// does retention once the partition has a manifest.
    pub log_start_offset: Offset,
    /// The gaps that retention has not passed yet, in offset order.
    pub lost: Vec<Loss>,
    /// The ranges before gaps in which intact transactional records count as aborted, because their marker may have
    /// been lost. They are reported like gaps, but readers do not skip them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aborted_by_loss: Vec<Loss>,
    /// Number of certain or possible data loss events, including those that retention has passed.
    pub losses: u64,
    /// The value of `losses` that an operator has last accepted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub accepted_losses: u64,
    /// The offsets in sealed and evicted segments that have no record.
    #[serde(default, skip_serializing_if = "Holes::is_empty")]
    pub holes: Holes,
    /// Number of the command that last changed the chain or the topic's settings.
    pub changed: u64,
    /// `None` if the partition has never been part of a transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transactions: Option<TransactionBounds>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub compaction: CompactionState,
    /// The last segment dates from before a forced recovery, and may have had successors that only lost nodes knew.
    #[serde(default, skip_serializing_if = "is_default")]
    pub skips_ahead: bool,
    /// The current manifest in the bucket. `None` if nothing was offloaded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offloaded: Option<Box<Offloaded>>,
    /// An earlier manifest that may list lost records. The bucket keeps it until an operator accepts the loss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before_loss: Option<Box<Offloaded>>,
    /// The evicted batches that a producer may still retry, in order. `None` if only the bucket can tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evicted_batches: Option<Vec<EvictedBatch>>,
    /// The producers of the latest segments that have few replicas, with their segment numbers in ascending order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub segment_producers: Vec<(u64, ProducerFilter)>,
    /// Present while an operator's reassignment is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reassignment: Option<Box<Reassignment>>,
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
        PartitionInfo {
            topic: self.topic.clone(),
            segments,
            cursors: self.cursors.clone(),
            delivered: self.delivered.clone(),
            lost: self.lost.clone(),
            compaction: self.compaction.clone(),
            holes: self.holes.clone(),
            offloaded: self.offloaded.clone(),
            before_loss: self.before_loss.clone(),
            evicted_batches: self.evicted_batches.clone(),
            aborted_by_loss: self.aborted_by_loss.clone(),
            segment_producers: self.segment_producers.clone(),
            reassignment: self.reassignment.clone(),
            ..*self
        }
    }

    /// Returns the cursor of a group, or the initial cursor if the group is new.
    pub fn cursor(&self, group: &str) -> CursorInfo {
        let new = CursorInfo { generation: self.first_generation, ..CursorInfo::default() };
        self.cursors.get(group).copied().unwrap_or(new)
    }
}

impl State {
    /// Returns the partition if `at` names its last segment at the current epoch.
    pub(super) fn last_at(&mut self, at: SegmentAt) -> Option<&mut PartitionInfo> {
        let partition = self.partitions.get_mut(&at.uid.partition_id)?;
        let last = partition.last();
        (last.number == at.uid.number && last.epoch == at.epoch).then_some(partition)
    }

    pub(super) fn begin_seal(&mut self, at: SegmentAt, recoverer: Incarnation) -> bool {
        let changed = self.commands;
        let Some(partition) = self.last_at(at) else { return false };
        partition.changed = changed;
        let phase = Phase::Sealing { recoverer: recoverer.node_id, recoverer_incarnation: recoverer.incarnation_id };
        let epoch = at.epoch.next();
        partition.segments.edit(partition.segments.len() - 1, |last| (last.epoch, last.phase) = (epoch, phase));
        true
    }

    pub(super) fn seal_and_open(&mut self, closing: &Closing, at_ms: u64) -> bool {
        let changed = self.commands;
        let Some(partition) = self.partition_by_id(closing.segment.uid.partition_id) else { return false };
        let gap = (closing.possible_loss || partition.skips_ahead)
            .then(|| self.topic_of(partition).config.gap_end(partition.last(), closing));
        let mut next = open_segment(&self.topic_of(partition).config, &closing.next, at_ms);
        let is_transactional = partition.transactions.is_some() || closing.stable_before.is_some();
        if is_transactional && self.topic_of(partition).config.durability == Durability::PageCache {
            next.flush |= self.syncs_transactions();
        }

        let Some(partition) = self.last_at(closing.segment) else { return false };
        partition.changed = changed;
        let Some(mut last) = partition.segments.pop() else { return false };
        // Only the leader knows the cursors; a recoverer does not.
        let by_leader = last.phase == Phase::Open;
        let tail = partition.end_segment(last.base_offset, closing.count, gap);
        next.number = last.number + 1;
        next.base_offset = tail;
        next.epoch = last.epoch.next();

        if let Some(producers) = &closing.producers {
            partition.record_producers(last.number, producers.clone(), at_ms);
        }
        if closing.count > 0 {
            last.phase = Phase::Sealed { count: closing.count, bytes: closing.bytes, at_ms };
            last.max_time_ms = Some(closing.max_time_ms);
            last.incomplete.clone_from(&closing.incomplete);
            if let Some(holders) = &closing.holders {
                last.replicas = holders.clone();
            }
            partition.holes.append(&closing.holes, last.base_offset);
            partition.segments.push(last);
        }
        partition.segments.push(next);

        if std::mem::take(&mut partition.skips_ahead) {
            partition.skip_ahead(partition.last().number + SEGMENTS_SKIPPED);
        }
        if let Some(stable_before) = closing.stable_before {
            partition.advance_stable(stable_before, tail);
        }
        if by_leader {
            move_cursors(partition, &closing.cursors, tail);
        }
        true
    }

    /// Replaces the replica set. If `proposer` is in the new set, its replica is known to be complete.
    pub(super) fn set_replicas(
        &mut self,
        proposer: NodeId,
        uid: SegmentUid,
        from: &[Replica],
        to: &[Replica],
    ) -> Outcome {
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
}

/// Returns a new segment with the number, offset and epoch of a partition's first.
pub(super) fn open_segment(config: &TopicConfig, placement: &Placement, at_ms: u64) -> SegmentInfo {
    SegmentInfo {
        number: 1,
        rewrite: 0,
        base_offset: Offset::default(),
        epoch: Epoch::FIRST,
        leader: placement.leader,
        leader_incarnation: placement.leader_incarnation,
        replicas: placement.replicas.clone(),
        write_quorum: placement.write_quorum,
        flush: config.flush || config.is_mirror(),
        mirrored: config.is_mirror(),
        phase: Phase::Open,
        opened_at_ms: at_ms,
        max_time_ms: None,
        incomplete: Vec::new(),
    }
}
