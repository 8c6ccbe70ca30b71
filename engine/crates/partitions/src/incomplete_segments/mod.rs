//! Tracks which data this node should hold but does not hold yet. Readiness and the ISR are derived from it.
//!
//! An operator stops the next node, or replaces its disk, as soon as this one reports ready.
//!
//! **Invariant:** a partition counts as caught up only on evidence, never after a timeout. At startup, every segment
//! that lists this node as a replica or is under-replicated enters the backlog of [`IncompleteSegments`]. It leaves in
//! one of these ways:
//!
//! | segment | evidence |
//! |---|---|
//! | sealed | repair has verified or fetched the local replica |
//! | open | its leader reports that the local replica has caught up since it reconnected |
//! | under-replicated | it has all its replicas again, on any nodes |
//! | any | it was deleted, or recorded as lost because no replica can supply it |
//!
//! The backlog is rebuilt from the metadata at every start, so a restart during a repair forgets nothing. A running
//! node falls behind again if repair finds one of its replicas incomplete, or if it has missed a segment of a topic
//! that needs a replica on every node.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::{NodeId, PartitionId, SegmentUid};
use walrus_metadata::state::{PartitionIndex, PartitionInfo, Phase, Replica, SegmentAt, SegmentInfo, State};

/// Lock order: the metadata first.
#[derive(Debug, Default)]
pub struct IncompleteSegments {
    /// The numbers, by partition, of the segments that this node may have to hold and is not known to hold completely.
    /// `None` until the node has current metadata.
    backlog: Mutex<Option<BTreeMap<PartitionId, BTreeSet<u64>>>>,
    /// The partitions in which the metadata shows that this node has missed records.
    missed: Mutex<PartitionIndex>,
    /// By leader: the partitions whose last segment has a replica on this node.
    followed: Mutex<PartitionIndex<NodeId>>,
}

impl IncompleteSegments {
    /// Fills the backlog. Must be called once, after the node has caught up with the metadata and before any repair.
    pub fn initialize(&self, state: &State, me: &Replica, incarnation_id: u64) {
        let mut segments = BTreeMap::new();
        for partition in state.partitions.values() {
            let led_by_this_process =
                |info: &SegmentInfo| (info.leader, info.leader_incarnation) == (me.node_id, incarnation_id);
            let due = partition
                .segments
                .iter()
                .filter(|info| !led_by_this_process(info) && concerns(state, partition, info, me));
            segments.insert(partition.id, due.map(|info| info.number).collect_ordered());
        }
        let previous = self.backlog.lock().replace(segments);
        assert!(previous.is_none(), "the backlog is initialized once");
    }

    /// Records that the local replica of a segment is incomplete.
    pub fn insert(&self, uid: SegmentUid) {
        if let Some(segments) = &mut *self.backlog.lock() {
            segments.entry(uid.partition_id).or_default().insert(uid.position());
        }
    }

    /// Records that nothing is left to fetch for a segment.
    pub fn remove(&self, uid: SegmentUid) {
        if let Some(numbers) = self.backlog.lock().as_mut().and_then(|segments| segments.get_mut(&uid.partition_id)) {
            numbers.remove(&uid.position());
        }
    }

    /// Returns whether a segment is in the backlog.
    pub fn contains(&self, uid: SegmentUid) -> bool {
        let backlog = self.backlog.lock();
        let numbers = backlog.as_ref().and_then(|segments| segments.get(&uid.partition_id));
        numbers.is_some_and(|numbers| numbers.contains(&uid.position()))
    }

    /// Returns the ids of the partitions in which this node lacks data.
    pub(crate) fn lagging_partitions(&self, state: &State, me: &Replica) -> BTreeSet<PartitionId> {
        // A single node has no source to catch up from.
        if state.nodes.len() <= 1 {
            return BTreeSet::new();
        }
        let backlog = self.backlog.lock();
        let Some(segments) = &*backlog else {
            let lags = |partition: &&PartitionInfo| {
                partition.segments.replica_sets().any(|(info, _)| concerns(state, partition, info, me))
            };
            return state.partitions.values().filter(lags).map(|partition| partition.id).collect_ordered();
        };
        let due = segments.iter().filter_map(|(id, numbers)| {
            let partition = state.partition_by_id(*id)?;
            numbers.iter().any(|number| is_due(state, partition, *number, me)).then_some(*id)
        });
        let mut missed = self.missed.lock();
        let missed = missed.filter(state, |partition| has_missed(state, partition, me));
        due.chain(missed.map(|partition| partition.id)).collect_ordered()
    }

    /// Returns the leaders of the last segments that have a replica on this node.
    pub(crate) fn leaders(&self, state: &State, me: &Replica) -> BTreeSet<NodeId> {
        let leader = |info: &PartitionInfo| info.last().replicas.contains(me).then_some(info.last().leader);
        self.followed.lock().group(state, leader).keys().copied().collect_ordered()
    }

    /// Removes the segments that were deleted or no longer concern this node from the front of each partition's
    /// backlog, stopping at the first one that is still due. Returns the open segments that remain in the backlog, or
    /// `None` if the backlog is empty.
    pub fn prune(&self, state: &State, me: &Replica) -> Option<Vec<SegmentAt>> {
        let mut backlog = self.backlog.lock();
        let mut open = Vec::new();
        let Some(segments) = &mut *backlog else { return Some(open) };
        segments.retain(|id, numbers| {
            let Some(partition) = state.partition_by_id(*id) else { return false };
            while numbers.first().is_some_and(|number| !is_due(state, partition, *number, me)) {
                numbers.pop_first();
            }
            let last = partition.last();
            if numbers.contains(&last.number) && last.phase == Phase::Open && last.replicas.contains(me) {
                open.push(SegmentAt { uid: SegmentUid { partition_id: *id, number: last.number }, epoch: last.epoch });
            }
            !numbers.is_empty()
        });
        (!segments.is_empty()).then_some(open)
    }
}

/// Returns whether the metadata lists one of this node's replicas as incomplete, or lacks one that it must provide.
fn has_missed(state: &State, partition: &PartitionInfo, me: &Replica) -> bool {
    partition.segments.replica_sets().any(|(info, _)| {
        if info.replicas.contains(me) {
            info.incomplete.contains(&me.node_id)
        } else {
            is_required(state, partition, info, me)
        }
    })
}

/// Returns whether a segment in the backlog still exists and concerns this node.
fn is_due(state: &State, partition: &PartitionInfo, number: u64, me: &Replica) -> bool {
    partition.segments.by_number(number).is_some_and(|info| concerns(state, partition, info, me))
}

/// Returns whether this node is a replica of the segment, or could become one because the segment has too few.
fn concerns(state: &State, partition: &PartitionInfo, info: &SegmentInfo, me: &Replica) -> bool {
    info.replicas.contains(me)
        || (!state.leaving.contains(&me.node_id) && has_too_few(state, partition, info, &state.leaving))
}

/// Returns whether the segment lacks a replica that only this node can provide, because the topic needs a replica on
/// every node.
///
/// Replicas on a node that is being decommissioned still count as present here. Otherwise starting a planned
/// decommission would make all remaining nodes unready at once.
fn is_required(state: &State, partition: &PartitionInfo, info: &SegmentInfo, me: &Replica) -> bool {
    state.members() <= state.topic_of(partition).config.replicas as usize
        && !state.leaving.contains(&me.node_id)
        && has_too_few(state, partition, info, &state.declared_dead)
}

fn has_too_few(state: &State, partition: &PartitionInfo, info: &SegmentInfo, excluded: &BTreeSet<NodeId>) -> bool {
    let counts = |replica: &&Replica| state.exists(replica) && !excluded.contains(&replica.node_id);
    info.replicas.iter().filter(counts).count() < state.target_replicas(&state.topic_of(partition).config)
}

#[cfg(test)]
pub(crate) mod tests;
