//! Evens out the bytes that the nodes store, by moving replicas of sealed segments.
//!
//! **Invariant:** every move strictly lowers this potential, which is compared from left to right:
//!
//! ```text
//! ( Σ (replicas of one segment in one rack)²,  Σ (bytes on one node)² )
//! ```
//! The plan depends only on the metadata. Every node computes it, and fetches the replicas that it is to receive.

use std::cmp::Reverse;

use walrus_common::collections::SortCold;
use walrus_common::types::{DiskUsage, NodeId, SegmentUid};

use crate::state::{PartitionInfo, Phase, SegmentInfo, State};

/// A move must leave the receiving node below the giving node's former size by this fraction of that size. Without a
/// margin, every rollover and every deletion would cause a move.
const MARGIN_DIVISOR: u64 = 10;

/// Segments that retention deletes within this time do not move. Under a steady load, moving them would never end.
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
    nodes: Vec<Disk>,
    /// The segments that may move.
    segments: Vec<Sealed>,
}

#[derive(Debug, Clone)]
struct Disk {
    node_id: NodeId,
    /// Equal for the nodes of one rack.
    rack: usize,
    bytes: u64,
}

#[derive(Debug, Clone)]
struct Sealed {
    uid: SegmentUid,
    bytes: u64,
    /// Indices into [`Layout::nodes`].
    holders: Vec<usize>,
}

/// Returns true if a sealed segment may move: it needs no repair, and no decommissioning is moving replicas.
pub fn may_move(state: &State, partition: &PartitionInfo, segment: &SegmentInfo) -> bool {
    state.leaving.is_empty()
        && segment.incomplete.is_empty()
        && segment.replicas.len() >= state.target_replicas(&state.topic_of(partition).config)
        && segment.replicas.iter().all(|replica| state.exists(replica))
}

impl Layout {
    /// Copies the layout from the metadata.
    pub fn of(state: &State) -> Self {
        let ids: Vec<NodeId> = state.nodes.keys().copied().collect();
        let rack = |node_id| ids.iter().take_while(|other| !state.share_rack(node_id, **other)).count();
        let mut nodes: Vec<Disk> = ids.iter().map(|id| Disk { node_id: *id, rack: rack(*id), bytes: 0 }).collect();

        let mut segments = Vec::new();
        // The newest segment stands in for the clock, which would differ between nodes.
        let now_ms = state.partitions.values().map(|partition| partition.last().opened_at_ms).max().unwrap_or(0);
        for partition in state.partitions.values() {
            let config = &state.topic_of(partition).config;
            let oldest = &partition.segments[0];
            let has_limit = config.retention_ms.is_some() || config.retention_bytes.is_some();
            let is_trimmed = has_limit && oldest.base_offset.0 > 0 || partition.evicted().is_some();
            let is_short_lived = is_trimmed && now_ms.saturating_sub(oldest.opened_at_ms) < SHORT_LIFE_MS;

            for segment in &partition.segments {
                let Phase::Sealed { bytes, .. } = segment.phase else { continue };
                let existing = segment.replicas.iter().filter(|replica| state.exists(replica));
                let holders = existing.filter_map(|replica| ids.binary_search(&replica.node_id).ok());
                holders.clone().for_each(|holder| nodes[holder].bytes += bytes);
                if !is_short_lived && segment.replicas.len() < ids.len() && may_move(state, partition, segment) {
                    let uid = segment.uid(partition.id);
                    segments.push(Sealed { uid, bytes, holders: holders.collect() });
                }
            }
        }
        Layout { nodes, segments }
    }

    /// Returns the moves that spread each segment over the racks and even out the disks.
    pub fn plan(mut self) -> DiskPlan {
        let usage = |disk: &Disk| (disk.node_id, DiskUsage { stored_bytes: disk.bytes, ..DiskUsage::default() });
        let mut plan = DiskPlan { moves: Vec::new(), usage: self.nodes.iter().map(usage).collect() };
        let mut segments = std::mem::take(&mut self.segments);
        segments.retain(|segment| self.best_move(segment).is_some());
        // A node that received only the oldest or only the newest segments would be uneven again after retention.
        segments.sort_cold_by_key(|segment| segment.uid.scattered());
        for segment in segments {
            let Some((from, to)) = self.best_move(&segment) else { continue };
            let Sealed { uid, bytes, holders } = segment;
            self.nodes[from].bytes -= bytes;
            self.nodes[to].bytes += bytes;
            plan.usage[to].1.incoming_segments += 1;
            plan.usage[to].1.incoming_bytes += bytes;
            let id = |node: usize| self.nodes[node].node_id;
            let holders = holders.into_iter().map(id).collect();
            plan.moves.push(SegmentMove { uid, bytes, holders, from: id(from), to: id(to) });
        }
        plan
    }

    /// Returns the giving and the receiving node of the move that lowers the potential most, if any is worthwhile.
    fn best_move(&self, segment: &Sealed) -> Option<(usize, usize)> {
        let others = (0..self.nodes.len()).filter(|node| !segment.holders.contains(node));
        let pairs = others.flat_map(|to| segment.holders.iter().map(move |from| (*from, to)));
        let worthwhile = pairs.filter_map(|(from, to)| {
            let neighbours = |node: usize| {
                let staying = segment.holders.iter().filter(|holder| **holder != from);
                staying.filter(|holder| self.nodes[**holder].rack == self.nodes[node].rack).count()
            };
            let rack_gain = neighbours(from).checked_sub(neighbours(to))?;
            let high = self.nodes[from].bytes;
            let low = self.nodes[to].bytes;
            let evens_out = segment.bytes > 0 && low + segment.bytes + high / MARGIN_DIVISOR < high;
            (rack_gain > 0 || evens_out).then_some(((from, to), (rack_gain, Reverse(low), high)))
        });
        worthwhile.max_by_key(|(_, rank)| *rank).map(|(pair, _)| pair)
    }
}

#[cfg(test)]
mod tests;
