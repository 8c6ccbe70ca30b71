//! Lets a Kafka consumer read from a follower in its own rack (KIP-392).
//!
//! *Invariant* (`FollowerReads.tla`): a follower returns only records that it knows to be committed, reports a high
//! watermark that is at most the leader's, and never calls an offset past its end out of range.
//!
//! The other conditions in this module are not needed for safety. They keep a consumer from waiting at a follower that
//! is not receiving records.

use walrus_common::types::{NodeId, Offset};
use walrus_metadata::state::{PartitionInfo, Phase, State};

use crate::Log;
use crate::fetched_bytes::{Distance, FetchedBytes};
use crate::partition::{Partition, Route};

impl Log {
    pub fn fetched_bytes(&self) -> &FetchedBytes {
        &self.fetched_bytes
    }

    /// Compares a rack with this node's. Kafka clients without a rack send an empty name.
    pub fn distance_to(&self, rack: &str) -> Distance {
        match self.context.config.rack.as_deref().filter(|_| !rack.is_empty()) {
            Some(own) if own == rack => Distance::SameRack,
            Some(_) => Distance::OtherRack,
            None => Distance::Unknown,
        }
    }

    /// Compares a node's rack with this node's. Must not be called inside a view.
    pub fn distance_to_node(&self, node_id: NodeId) -> Distance {
        self.context.metadata.view(|state| self.distance_to(rack_of(state, node_id).unwrap_or_default()))
    }

    /// Returns the follower in `rack` at which a consumer should continue from `offset`. It is in sync in the open
    /// segment, and has the client listener `listener`.
    ///
    /// Returns `None` if there is none, if this node is not the leader, or if the offset is out of range, which only
    /// the leader may report.
    pub fn preferred_follower(
        &self,
        partition: &Partition,
        offset: Offset,
        rack: &str,
        listener: &str,
    ) -> Option<NodeId> {
        let metadata = &self.context.metadata;
        let mut nearby: Vec<NodeId> = metadata.view(|state| {
            let is_nearby = |node_id: &NodeId| {
                rack_of(state, *node_id) == Some(rack) && state.nodes[node_id].address_of(listener).is_some()
            };
            let info = state.partition_by_id(partition.id)?;
            Some(info.last().replicas.iter().map(|replica| replica.node_id).filter(is_nearby).collect())
        })?;
        if nearby.is_empty() {
            return None;
        }
        self.leader_offsets(partition)
            .filter(|ends| (ends.log_start_offset..=ends.high_watermark).contains(&offset))?;
        let (segment, leading) = self.led.get(partition.segment_uid())?;
        let lagging = leading.lagging(&segment);
        let unreachable = metadata.unreachable_nodes();
        let is_usable =
            |id: &NodeId| *id != self.context.config.node_id && !lagging.contains(id) && !unreachable.contains(id);
        nearby.retain(is_usable);
        (!nearby.is_empty()).then(|| nearby[partition.id.spread_over(nearby.len())])
    }

    /// Returns true if the metadata makes this node a follower of the partition's open segment. Its replica may not be
    /// ready yet.
    pub fn is_follower(&self, partition: &Partition) -> bool {
        self.context.metadata.view(|state| {
            state.partition_by_id(partition.id).map(PartitionInfo::last).is_some_and(|last| {
                last.phase == Phase::Open
                    && last.leader != self.context.config.node_id
                    && self.replicas.is_named(&last.replicas)
            })
        })
    }

    /// Returns true if this node is a follower that keeps up with the leader, and so may serve a consumer in its rack.
    /// From the first call on, the leader sends it the open segment's batches and high watermarks without delay.
    pub(super) fn serves_as_follower(&self, partition: &Partition) -> bool {
        let (Route::Node(_), at) = partition.route_and_last() else { return false };
        if !self.context.lease.is_valid() || !self.is_follower(partition) {
            return false;
        }
        let Some(replica) = self.replicas.get(at.uid) else { return false };
        replica.reports.note_consumer();
        self.follower_standing.is_in_sync(partition.id)
            && replica.segment.failure().is_none()
            && self.store.health().write_error().is_none()
    }
}

fn rack_of(state: &State, node_id: NodeId) -> Option<&str> {
    state.nodes.get(&node_id)?.rack.as_deref()
}
