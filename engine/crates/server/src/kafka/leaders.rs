//! What clients learn about a partition's leader: its epoch, and the hints in `Produce` and `Fetch` responses
//! (KIP-951).
//!
//! Clients use the epoch only to order the information that they get about a leader: they ignore any that has a lower
//! epoch than they already know.
//!
//! **Invariants:** a partition's epoch never falls, even if its topic is re-created, and each epoch has one leader. A
//! client that can receive a hint also gets the epoch in `Metadata`; franz-go would otherwise ignore all `Metadata`
//! after its first hint, and keep that leader when it dies. See `docs/decisions/036-leader-epochs.md`.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::timeout;
use walrus_common::types::{Epoch, NodeId, PartitionId};
use walrus_context::Context;
use walrus_context::access::{Operation, Resource, Session};
use walrus_metadata::state::{NodeInfo, PartitionInfo, Phase};
use walrus_partitions::Log;

use super::messages::records::LeaderIdAndEpoch;
use super::messages::topics::MetadataResponseBroker;
use super::old_routes::OldRoutes;
use super::wire::broker_id;

/// The leader epoch that stands for none.
pub const NO_EPOCH: i32 = -1;
/// Added to every epoch, so that those from a Kafka cluster are older. A Java consumer that resumes from an offset with
/// a newer epoch ignores `Metadata` until the partition has reached that epoch.
const EPOCH_BASE: u64 = 1_000_000;
/// Timeout for catching up with the metadata. While Raft has no leader, catching up cannot finish, and the wait delays
/// the connection's other partitions.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(100);

/// Returns the epoch of the leader of a partition's last segment.
pub fn leader_epoch(partition: &PartitionInfo) -> i32 {
    encode(partition.id, partition.last().epoch)
}

/// Like [`leader_epoch`]. Returns `None` if the partition does not exist.
pub fn current_epoch(node: &Context, id: PartitionId) -> Option<i32> {
    node.metadata.view(|state| state.partition_by_id(id).map(leader_epoch))
}

/// Converts a partition's internal epoch to the leader epoch that Kafka clients see.
///
/// The partition's id is added so that a re-created topic continues with higher epochs than the deleted one. librdkafka
/// would otherwise keep the leaders of the deleted topic. This works because the id is the number of metadata commands
/// before the partition's creation, and each new epoch takes one command.
///
/// The result saturates at `i32::MAX`. Clients still accept `Metadata` with an unchanged epoch, so from then on they
/// ignore only the hints.
fn encode(id: PartitionId, epoch: Epoch) -> i32 {
    i32::try_from(EPOCH_BASE.saturating_add(id.0).saturating_add(epoch.0)).unwrap_or(i32::MAX)
}

/// Applies the latest metadata, before a request is rejected because another node leads its partition.
///
/// The previous leader often learns of a handover first. A client that it redirects can therefore arrive before this
/// node knows that it is the new leader. Rejecting that client a second time would make it back off.
pub async fn catch_up(log: &Log, old_routes: OldRoutes) {
    if log.context().lease.is_valid() {
        // A client that may not cope with a rejection is better off waiting.
        let limit = if old_routes == OldRoutes::Rejected { CATCH_UP_TIMEOUT } else { log.context().request_timeout() };
        // If catching up fails or times out, the caller rejects the request, and the client retries.
        let _ = timeout(limit, log.catch_up()).await;
    }
}

/// Collects the hints of one response.
#[derive(Default)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) struct Hints {
    /// Loaded for the first hint.
    unreachable: Option<BTreeSet<NodeId>>,
    endpoints: Vec<MetadataResponseBroker>,
}

impl Hints {
    /// Returns the node that a client of `listener` should try instead of this one, if there is such a node and the
    /// client may describe the topic. There is none during a recovery.
    #[cold]
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn find(
        &mut self,
        node: &Context,
        session: &Session,
        listener: &str,
        id: PartitionId,
    ) -> Option<LeaderIdAndEpoch> {
        let unreachable = self.unreachable.get_or_insert_with(|| node.metadata.unreachable_nodes());
        let (topic, leader_epoch, endpoint) = node.metadata.view(|state| {
            let partition = state.partition_by_id(id)?;
            let last = partition.last();
            if last.phase != Phase::Open || last.leader == node.config.node_id || unreachable.contains(&last.leader) {
                return None;
            }
            let endpoint = endpoint(last.leader, state.nodes.get(&last.leader)?, listener)?;
            Some((partition.topic.clone(), leader_epoch(partition), endpoint))
        })?;
        // Write and Read imply Describe, but an ACL can still deny it.
        if !session.allows(Operation::Describe, Resource::Topic(&topic)) {
            return None;
        }
        let leader_id = endpoint.node_id;
        // The Java client fails on a node that is listed twice.
        if self.endpoints.iter().all(|listed| listed.node_id != leader_id) {
            self.endpoints.push(endpoint);
        }
        Some(LeaderIdAndEpoch { leader_id, leader_epoch })
    }

    /// Returns the addresses of the nodes that [`Hints::find`] has returned.
    pub(super) fn into_endpoints(self) -> Vec<MetadataResponseBroker> {
        self.endpoints
    }
}

/// Splits `host:port`, and removes the brackets of an IPv6 address.
pub fn address_of(address: &str) -> (String, i32) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    (host.trim_matches(['[', ']']).to_owned(), port.parse().unwrap_or(0))
}

/// Returns the address of a node's `listener`, if it has that one.
pub fn endpoint(node_id: NodeId, node: &NodeInfo, listener: &str) -> Option<MetadataResponseBroker> {
    let (host, port) = address_of(node.address_of(listener)?);
    Some(MetadataResponseBroker { node_id: broker_id(node_id), host, port, rack: node.rack.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epochs_start_above_those_of_kafka_and_never_wrap() {
        let epochs = [Epoch::FIRST, Epoch(2), Epoch(1 << 31), Epoch(1 << 32), Epoch::MAX];
        assert_eq!(
            epochs.map(|epoch| encode(PartitionId(40), epoch)),
            [1_000_041, 1_000_042, i32::MAX, i32::MAX, i32::MAX]
        );
    }
}
