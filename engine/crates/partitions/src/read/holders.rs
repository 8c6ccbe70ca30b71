//! Lets a Kafka consumer read a sealed segment from a node that holds it, so that the leader need not relay it.
//!
//! *Invariant:* such a node returns only committed records, and never says where the partition ends on its own
//! authority. It reports the leader's high watermark, and leaves every offset that it has no record for to the leader.

use std::sync::Arc;

use walrus_common::collections::SortCold;
use walrus_common::types::{NodeId, Offset, Rotation};
use walrus_metadata::state::Phase;

use crate::fetched_bytes::Distance;
use crate::partition::{Partition, Route};
use crate::rpc::messages::{ReplicaRequest, ReplicaResponse};
use crate::{Log, in_sync};

/// The rest of a sealed segment, from a consumer's position on.
pub struct SealedRest {
    /// The offset after the segment.
    pub end: Offset,
    /// This node has a complete replica.
    pub is_here: bool,
    /// An estimate of its size.
    pub bytes: u64,
    /// The nodes with a complete replica, in order of preference.
    holders: Vec<NodeId>,
}

impl Log {
    /// Returns `None` unless `offset` is in a sealed segment that any of its holders may serve. That excludes
    /// transactional partitions, because the outcome of a transaction can be in any later segment.
    pub fn sealed_rest(&self, partition: &Partition, offset: Offset) -> Option<SealedRest> {
        let (uid, offset) = {
            let chain = partition.chain();
            let (entry, offset) = chain.locate(offset).filter(|(entry, _)| entry.sealed_count.is_some())?;
            (entry.uid(partition.id), offset)
        };
        if partition.is_transactional() {
            return None;
        }
        self.context.metadata.view(|state| {
            let segment = state.segment(uid)?;
            let Phase::Sealed { count, bytes, .. } = segment.phase else { return None };
            let end = Some(segment.base_offset + count).filter(|end| offset < *end)?;
            let existing = segment.replicas.iter().filter(|replica| state.exists(replica));
            let mut holders: Vec<NodeId> =
                existing.map(|replica| replica.node_id).filter(|id| !segment.incomplete.contains(id)).collect();

            // The node that led the segment comes first, so that the reads are spread as the writes were. If consumers
            // chose at random, or stayed for as long as they could, they would queue at a few nodes while others idle.
            // That gains nothing for a topic that seldom moves, or that is on every node, so its consumers stay if they can.
            let me = self.context.config.node_id;
            let config = &state.topic_of(state.partition_by_id(partition.id)?).config;
            let stays = config.effective_rotation() != Rotation::Always || holders.len() >= state.nodes.len();
            holders.sort_cold_by_key(|id| (!(stays && *id == me), *id != segment.leader, *id != me));

            let bytes = (u128::from(bytes) * u128::from(end - offset) / u128::from(count)) as u64;
            Some(SealedRest { end, is_here: holders.contains(&me), bytes, holders })
        })
    }

    /// Returns the holder of `rest` that a consumer in `rack` should read from, or `None` if this node should serve it.
    /// The holder is reachable and has the client listener `listener`. No consumer is sent out of its own rack.
    pub fn preferred_holder(&self, rest: &SealedRest, rack: &str, listener: &str) -> Option<NodeId> {
        let me = self.context.config.node_id;
        if rest.holders.first() == Some(&me) {
            return None;
        }
        let unreachable = self.context.metadata.unreachable_nodes();
        let mut holders = rest.holders.clone();
        holders.retain(|node_id| !unreachable.contains(node_id) && !self.is_unresponsive(*node_id));
        self.context.metadata.view(|state| {
            holders.retain(|id| state.nodes.get(id).is_some_and(|node| node.address_of(listener).is_some()));
            let is_nearby = |node_id: &NodeId| state.rack(*node_id) == Some(rack);
            if self.distance_to(rack) == Distance::SameRack || holders.iter().any(is_nearby) {
                holders.retain(is_nearby);
            }
        });
        holders.first().copied().filter(|holder| *holder != me)
    }

    /// Asks a node whether a consumer may be referred to it, which is not so once it has begun to stop.
    ///
    /// The leases cannot tell: a node that has stopped counts as reachable until its lease has expired, and some
    /// consumers that fail to reach their preferred replica stall for minutes.
    pub async fn takes_consumers(self: &Arc<Self>, node_id: NodeId) -> bool {
        if self.liveness.failed_recently(node_id) {
            return false;
        }
        let Some(ReplicaResponse::Report(report)) = in_sync::ask(self, node_id, ReplicaRequest::BriefReport).await
        else {
            self.liveness.record(node_id, false);
            return false;
        };
        !report.is_stopping
    }

    /// Asks the partition's leader for the end of its records. Returns `None` if no other node answers as the leader, or
    /// if the partition has become transactional.
    pub async fn ask_high_watermark(self: &Arc<Self>, partition: &Partition) -> Option<Offset> {
        let Route::Node(leader) = partition.route() else { return None };
        // A fetch asks for each of its partitions in turn, and must not wait for the same node again and again.
        if self.liveness.failed_recently(leader) {
            return None;
        }
        let request = ReplicaRequest::Led { partitions: vec![partition.id] };
        let Some(ReplicaResponse::Led(mut led)) = in_sync::ask(self, leader, request).await else {
            self.liveness.record(leader, false);
            return None;
        };
        let led = led.pop().filter(|led| led.last_stable_offset.is_none())?;
        Some(partition.offsets().end_of_records(led.high_watermark))
    }
}
