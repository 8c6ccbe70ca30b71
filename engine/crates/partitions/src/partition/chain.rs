//! A partition's chain of segments, and the state that must change together with it.

use std::collections::VecDeque;
use std::ops::Range;

use tokio::time::Instant;
use walrus_common::counts::skip_gaps;
use walrus_common::types::{Epoch, NodeId, Offset, PartitionId, SegmentUid};
use walrus_context::error::BrokerError;
use walrus_metadata::state::{AppendRules, Loss, Offloaded, PartitionInfo, SegmentInfo, TransactionBounds};
use walrus_store::Segment;

use super::producer_state::Opened;

/// One segment of the chain.
#[derive(Clone)]
pub struct SegmentEntry {
    /// Sequence number within the partition.
    pub number: u64,
    /// See [`SegmentUid::rewrite`].
    pub rewrite: u32,
    /// See [`walrus_metadata::state::SegmentInfo::mirrored`].
    pub mirrored: bool,
    /// The latest epoch in the local metadata.
    pub epoch: Epoch,
    /// Offset of its first record.
    pub base_offset: Offset,
    /// The final number of records, or `None` if the segment is not sealed.
    pub sealed_count: Option<u64>,
    /// The local replica, if there is one.
    pub segment: Option<Segment>,
}

impl SegmentEntry {
    /// Returns the identity of the segment's file.
    pub fn uid(&self, partition_id: PartitionId) -> SegmentUid {
        SegmentUid::rewritten(partition_id, self.number, self.rewrite)
    }

    /// Returns the offset after the last committed record that this node knows to be readable.
    pub(crate) fn end_offset(&self) -> Offset {
        let open_end = || self.segment.as_ref().map_or(0, Segment::readable_end);
        self.base_offset + self.sealed_count.unwrap_or_else(open_end)
    }
}

/// The records before the chain, which only the bucket has.
pub struct Evicted {
    pub manifest: Offloaded,
    /// The offset after the last evicted record. Only a gap can lie between it and the chain.
    end: Offset,
}

impl Evicted {
    /// Returns `None` if the partition has no evicted record.
    pub fn of(info: &PartitionInfo) -> Option<Box<Self>> {
        let manifest = *info.evicted()?;
        let first_local = info.segments[0].base_offset;
        let gaps = info.lost.iter().rev().filter(|gap| gap.from < first_local);
        let end = gaps.fold(first_local, |end, gap| if gap.next >= end { gap.from } else { end });
        Some(Box::new(Evicted { manifest, end }))
    }
}

/// Determines how this node handles appends to a partition.
#[derive(Debug, Clone)]
pub enum AppendState {
    /// This node is the leader, and the last segment accepts appends.
    Open,
    /// A rollover or recovery is in progress. Appends wait.
    RollingOver,
    /// The node with this id is the leader. Appends are forwarded.
    Elsewhere(NodeId),
    /// Appends are rejected with this error until its cause, such as a full disk, is resolved.
    Rejecting(BrokerError),
    /// The partition was deleted.
    Deleted,
}

/// The node that currently serves a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// This node.
    Here,
    /// No node at the moment. Wait for the chain to change.
    Wait,
    /// Another node.
    Node(NodeId),
    /// The partition was deleted.
    Deleted,
}

/// A snapshot of a partition's offsets, as far as this node knows them. Only the leader's ends are current: see
/// [`crate::Log::leader_offsets`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Offsets {
    pub log_start_offset: Offset,
    /// The end of the committed records.
    pub high_watermark: Offset,
    /// The end of the committed records that this node has stored. It can trail the high watermark even on the leader,
    /// because the followers alone may form a quorum.
    pub readable_end: Offset,
    /// The end of the sealed records.
    sealed_end: Offset,
    open_base_offset: Offset,
}

impl Offsets {
    /// Returns the position of a consumer that has read every record below `end`, which is one of the two ends above.
    ///
    /// After a data loss this can be less than `end`: the open segment starts after a gap
    /// ([`walrus_metadata::state::gaps`]), which consumers cross only once it has a record.
    pub fn end_of_records(&self, end: Offset) -> Offset {
        if end > self.open_base_offset { end } else { self.sealed_end.min(end) }
    }
}

/// A snapshot of the last segment of a chain.
pub struct LastSegment {
    pub route: Route,
    pub opened: Opened,
    /// The local replica, if there is one.
    pub replica: Option<Segment>,
}

/// The roles that nodes have had in a partition, which tell where clients with old routes can arrive. It covers the
/// segments that existed when this node started, and all later ones.
#[derive(Debug, Clone, Copy, Default)]
pub struct History {
    /// This node has led a segment.
    pub was_leader: bool,
    /// This node has had a replica of a segment.
    pub was_replica: bool,
    /// Another node has led a segment.
    pub had_other_leader: bool,
}

impl History {
    /// Adds a segment. `node_id` is this node's.
    pub fn record(&mut self, segment: &SegmentInfo, node_id: NodeId) {
        self.was_leader |= segment.leader == node_id;
        self.was_replica |= segment.replicas.iter().any(|replica| replica.node_id == node_id);
        self.had_other_leader |= segment.leader != node_id;
    }
}

/// A partition's segments and append state. The reconciler keeps them consistent with the metadata.
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Chain {
    /// Never empty, and all but the last are sealed. A gap between two segments means that records were lost.
    pub segments: VecDeque<SegmentEntry>,
    pub evicted: Option<Box<Evicted>>,
    /// See [`walrus_metadata::state::PartitionInfo::lost`].
    pub gaps: Vec<Loss>,
    /// See [`walrus_metadata::state::PartitionInfo::has_open_loss`].
    pub has_open_loss: bool,
    pub log_start_offset: Offset,
    pub writing: AppendState,
    /// This node may move the partition's cursors. Cleared when a rollover collects their final positions.
    pub cursors_here: bool,
    /// `writing` rejects appends until the disk recovers. See [`crate::disk_full`].
    pub waits_for_disk: bool,
    /// A copy from the topic's settings, so that an append gets the rules and the segment under one lock.
    pub rules: AppendRules,
    /// Size of the last segment's replica set. Valid while this node leads.
    pub replicas: u32,
    /// When this node began a rollover, until the next segment has a leader.
    pub rollover_since: Option<Instant>,
    /// That rollover is waiting for the records in flight, and has not given up on them.
    pub(crate) is_draining: bool,
    /// See [`walrus_metadata::state::PartitionInfo::transactions`].
    pub transactions: Option<TransactionBounds>,
    /// See [`walrus_metadata::state::PartitionInfo::losses`].
    pub losses: u64,
    /// See [`super::Partition::swaps`].
    pub swaps: u64,
    /// The file that compaction is writing, if this node is one of its replicas.
    pub output: Option<SegmentUid>,
    pub history: History,
}

impl Chain {
    /// Returns the last segment, which is the only unsealed one.
    pub fn last(&self) -> &SegmentEntry {
        // A chain starts with one segment, and the last one is never removed.
        &self.segments[self.segments.len() - 1]
    }

    /// Returns the segment that has this file, unless compaction has replaced it.
    pub fn entry(&self, uid: SegmentUid) -> Option<&SegmentEntry> {
        self.segments.get(self.index_of(uid)?)
    }

    /// Like [`Chain::entry`], for changing it.
    pub fn entry_mut(&mut self, uid: SegmentUid) -> Option<&mut SegmentEntry> {
        let index = self.index_of(uid)?;
        self.segments.get_mut(index)
    }

    fn index_of(&self, uid: SegmentUid) -> Option<usize> {
        self.segments.binary_search_by_key(&(uid.position(), uid.rewrite()), |entry| (entry.number, entry.rewrite)).ok()
    }

    pub(crate) fn offsets(&self) -> Offsets {
        let last = self.last();
        // Read the readable end first. Both values only grow, so the high watermark that is read afterwards cannot be
        // below it.
        let readable_end = last.end_offset();
        let committed = last.segment.as_ref().map_or(0, Segment::committed);
        let sealed_end = self.end_before(self.segments.len() - 1).unwrap_or_default();
        // A reader that goes up to the end must meet the lost records, even if none follows them.
        let lost_end = self.unaccepted_losses().next_back().map_or_default(|lost| lost.end);
        Offsets {
            log_start_offset: self.log_start_offset,
            high_watermark: readable_end.max(last.base_offset + committed),
            readable_end,
            sealed_end: sealed_end.max(lost_end).max(self.log_start_offset),
            open_base_offset: last.base_offset,
        }
    }

    /// Returns the offsets at which readers stop, in order.
    pub(crate) fn unaccepted_losses(&self) -> impl DoubleEndedIterator<Item = Range<Offset>> {
        let gaps = if self.has_open_loss { &self.gaps[..] } else { &[] };
        gaps.iter().filter(|gap| gap.stops_readers()).map(|gap| gap.from..gap.next)
    }

    /// Describes the start of the last segment, for validating state that was derived from the previous one.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) fn opened(&self) -> Opened {
        self.opened_at(self.segments.len() - 1)
    }

    pub(super) fn opened_at(&self, index: usize) -> Opened {
        let entry = &self.segments[index];
        let after_loss = self.end_before(index).is_some_and(|end| end < entry.base_offset);
        Opened { number: entry.number, base_offset: entry.base_offset, after_loss }
    }

    /// Returns the end of the segment that precedes the one at `index`, unless that was deleted.
    fn end_before(&self, index: usize) -> Option<Offset> {
        match index.checked_sub(1) {
            Some(before) => Some(self.segments[before].end_offset()),
            None => self.evicted.as_ref().map(|evicted| evicted.end),
        }
    }

    /// Returns the offset of the first record at or after `offset`, if that record is evicted and not deleted.
    pub(crate) fn evicted_record(&self, offset: Offset) -> Option<Offset> {
        self.evicted.as_ref().filter(|evicted| (self.log_start_offset..evicted.end).contains(&offset))?;
        Some(skip_gaps(offset, &self.gaps))
    }

    /// Returns the segment and offset of the first record at or after `offset`, skipping gaps. Offsets at or past the
    /// high watermark map to the last segment. Returns `None` before the log start offset, and if that record is
    /// evicted.
    pub(crate) fn locate(&self, offset: Offset) -> Option<(&SegmentEntry, Offset)> {
        if offset < self.log_start_offset || self.evicted_record(offset).is_some() {
            return None;
        }
        let offset = skip_gaps(offset, &self.gaps);
        let next = self.segments.partition_point(|entry| entry.base_offset <= offset);
        let over = next.checked_sub(1).map(|index| &self.segments[index]).filter(|entry| {
            let ended = entry.sealed_count.is_some() && entry.end_offset() <= offset;
            !ended || next == self.segments.len()
        });
        let entry = over.unwrap_or_else(|| &self.segments[next]);
        Some((entry, offset.max(entry.base_offset)))
    }

    /// Returns true if this node leads the partition, even if its disk currently blocks appends.
    pub(crate) fn is_led(&self) -> bool {
        match self.writing {
            AppendState::Open => true,
            AppendState::Rejecting(_) => self.waits_for_disk,
            _ => false,
        }
    }

    /// Returns true if this node has begun a rollover, and the next segment has no leader yet.
    pub(crate) fn is_rolling_over(&self) -> bool {
        matches!(self.writing, AppendState::RollingOver) && self.rollover_since.is_some()
    }

    /// Returns the node that currently serves the partition.
    pub(crate) fn route(&self) -> Route {
        match self.writing {
            AppendState::Open | AppendState::Rejecting(_) => Route::Here,
            AppendState::RollingOver => Route::Wait,
            AppendState::Elsewhere(node_id) => Route::Node(node_id),
            AppendState::Deleted => Route::Deleted,
        }
    }
}
