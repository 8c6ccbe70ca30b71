//! Moves replicas of sealed segments: to spread them over the racks, to bring them back to a listed replica set, and to
//! even out the disks.
//!
//! **Invariant:** no move goes to a node without room, and every move strictly lowers this potential, which is compared
//! from left to right:
//!
//! ```text
//! ( Σ rank of one segment's replicas,  the used shares of the disks, from the highest down )
//! ```
//! The plan depends only on the metadata. Every node computes it, and fetches the replicas that it is to receive.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use walrus_common::collections::{CollectOrdered, SmallMap, SortCold};
use walrus_common::disk_space::DiskSpace;
use walrus_common::types::{DiskUsage, NodeId, Rotation, SegmentUid};

use crate::placement::{Rank, Records, Rules, replaced};
use crate::state::{PartitionInfo, Phase, SegmentInfo, State};

/// A move must leave the receiving disk below the giving disk's former share by this fraction of that share. Without a
/// margin, every rollover and every deletion would cause a move.
const MARGIN_DIVISOR: u128 = 20;

/// Segments that retention deletes within this time move only to gain a rack. Under a steady load, evening them out
/// would never end.
const SHORT_LIFE_MS: u64 = 3_600_000;

/// The move of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentMove {
    pub uid: SegmentUid,
    pub bytes: u64,
    /// The replica set on which the move is based.
    pub holders: Vec<NodeId>,
    pub from: NodeId,
    pub to: NodeId,
}

/// The result of [`Layout::plan`].
#[derive(Debug, Default)]
pub struct DiskPlan {
    /// At most one move per segment.
    pub moves: Vec<SegmentMove>,
    pub usage: Vec<(NodeId, DiskUsage)>,
}

/// Where the sealed segments are. It is a copy, so that planning does not hold the metadata lock.
#[derive(Debug, Clone)]
pub struct Layout {
    disks: SmallMap<NodeId, Disk>,
    /// The segments that may move.
    segments: Vec<Sealed>,
    /// Has a rule for the number of holders of each segment.
    rules: Rules,
}

#[derive(Debug, Clone)]
struct Disk {
    bytes: u64,
    /// See [`State::disk_weight`].
    weight: u64,
    space: Option<DiskSpace>,
}

#[derive(Debug, Clone)]
struct Sealed {
    uid: SegmentUid,
    bytes: u64,
    holders: Vec<NodeId>,
    /// It moves only to gain a rack, because its topic has [`Rotation::Never`] or it expires soon.
    is_pinned: bool,
}

/// A replacement of one holder that leaves a replica set at least as good as it was.
#[derive(Debug, Clone, Copy)]
struct Swap {
    from: NodeId,
    to: NodeId,
    rank: Rank,
    gains_rack: bool,
    gains_rank: bool,
}

/// Returns true if a sealed segment may move: it needs no repair, and no decommissioning or reassignment is running.
pub fn may_move(state: &State, partition: &PartitionInfo, segment: &SegmentInfo) -> bool {
    state.leaving.is_empty()
        && partition.reassignment.is_none()
        && segment.incomplete.is_empty()
        && segment.replicas.len() >= state.target_replicas(&state.topic_of(partition).config)
        && segment.replicas.iter().all(|replica| state.exists(replica))
}

impl Layout {
    /// Copies the layout from the metadata.
    pub fn of(state: &State) -> Self {
        let disk = |node_id| Disk {
            bytes: 0,
            weight: state.disk_weight(node_id),
            space: state.spaces.get(&node_id).map(|space| space.lower_bound()),
        };
        let mut disks: SmallMap<_, _> = state.nodes.keys().map(|node_id| (*node_id, disk(*node_id))).collect_ordered();

        let mut rules = Rules::default();
        let mut segments = Vec::new();
        // The newest segment stands in for the clock, which would differ between nodes.
        let now_ms = state.partitions.values().map(|partition| partition.last().opened_at_ms).max().unwrap_or(0);
        for partition in state.partitions.values() {
            let config = &state.topic_of(partition).config;
            let oldest = &partition.segments[0];
            let has_limit = config.retention_ms.is_some() || config.retention_bytes.is_some();
            let is_trimmed = has_limit && oldest.base_offset.0 > 0 || partition.evicted().is_some();
            let is_short_lived = is_trimmed && now_ms.saturating_sub(oldest.opened_at_ms) < SHORT_LIFE_MS;
            let is_pinned = is_short_lived || config.effective_rotation() == Rotation::Never;

            for segment in &partition.segments {
                let Phase::Sealed { bytes, .. } = segment.phase else { continue };
                let existing = segment.replicas.iter().filter(|replica| state.exists(replica));
                existing.for_each(|replica| disks[&replica.node_id].bytes += bytes);
                if segment.replicas.len() < disks.len() && may_move(state, partition, segment) {
                    rules.get(state, segment.replicas.len());
                    let uid = segment.uid(partition.id);
                    segments.push(Sealed { uid, bytes, holders: segment.nodes().collect(), is_pinned });
                }
            }
        }
        Layout { disks, segments, rules }
    }

    /// Returns the moves that improve the replica sets and even out the disks.
    pub fn plan(mut self) -> DiskPlan {
        let usage = |disk: &Disk| DiskUsage { stored_bytes: disk.bytes, ..DiskUsage::default() };
        let mut usage: SmallMap<_, _> = self.disks.iter().map(|(id, disk)| (*id, usage(disk))).collect_ordered();

        // There are few replica sets, and finding the swaps of one visits every node.
        let mut segments = std::mem::take(&mut self.segments);
        let mut swaps = BTreeMap::new();
        for Sealed { holders, .. } in &segments {
            if !swaps.contains_key(holders) {
                swaps.insert(holders.clone(), self.swaps(holders));
            }
        }

        segments.retain(|segment| self.best_swap(segment, &swaps[&segment.holders]).is_some());
        // A node that received only the oldest or only the newest segments would be uneven again after retention.
        segments.sort_cold_by_key(|segment| segment.uid.scattered());
        let mut moves = Vec::new();
        for segment in segments {
            let Some(Swap { from, to, .. }) = self.best_swap(&segment, &swaps[&segment.holders]) else { continue };
            let Sealed { uid, bytes, holders, .. } = segment;
            self.disks[&from].bytes -= bytes;
            let receiver = &mut self.disks[&to];
            receiver.bytes += bytes;
            receiver.space = receiver.space.map(|space| space.after(bytes));
            usage[&to].incoming_segments += 1;
            usage[&to].incoming_bytes += bytes;
            moves.push(SegmentMove { uid, bytes, holders, from, to });
        }
        DiskPlan { moves, usage: usage.into_iter().collect() }
    }

    fn swaps(&self, holders: &[NodeId]) -> Vec<Swap> {
        let rule = self.rules.known(holders.len());
        // The room depends on the size of the segment and on the earlier moves, so `best_swap` checks it.
        let rank = |set: &[NodeId]| rule.rank(set, Records { bytes: 0, holders: set });
        let before = rank(holders);

        let others = self.disks.keys().copied().filter(|node_id| !holders.contains(node_id));
        let pairs = others.flat_map(|to| holders.iter().map(move |from| (*from, to)));
        let swaps = pairs.map(|(from, to)| {
            let rank = rank(&replaced(holders, from, to));
            Swap { from, to, rank, gains_rack: rank.spread < before.spread, gains_rank: rank < before }
        });
        swaps.filter(|swap| swap.rank <= before).collect()
    }

    /// Returns the swap that lowers the potential most, if any is worthwhile.
    fn best_swap(&self, segment: &Sealed, swaps: &[Swap]) -> Option<Swap> {
        let bytes = segment.bytes;
        let is_worthwhile = |swap: &&Swap| {
            let giver = &self.disks[&swap.from];
            let receiver = &self.disks[&swap.to];
            let has_room = receiver.space.is_none_or(|space| space.has_room_for(bytes));
            let is_ample = receiver.space.is_none_or(|space| space.is_ample_for(bytes));
            let evens_out = || {
                let high = giver.share(0);
                bytes > 0 && receiver.share(bytes) + high / MARGIN_DIVISOR < high
            };
            has_room && (swap.gains_rack || !segment.is_pinned && is_ample && (swap.gains_rank || evens_out()))
        };
        let order =
            |swap: &&Swap| (swap.rank, self.disks[&swap.to].share(bytes), Reverse(self.disks[&swap.from].share(0)));
        swaps.iter().filter(is_worthwhile).min_by_key(order).copied()
    }
}

impl Disk {
    /// Returns a number that is proportional to the used share of the disk, after it has received `more_bytes`.
    fn share(&self, more_bytes: u64) -> u128 {
        (u128::from(self.bytes + more_bytes) << 60) / u128::from(self.weight)
    }
}

#[cfg(test)]
mod tests;
