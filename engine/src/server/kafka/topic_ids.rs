//! Topic ids, with which clients tell a topic from an earlier one of the same name.
//!
//! An id is 63 bits of the cluster id, followed by the id of the topic's partition 0, which is never reused. The first
//! bit is zero, so that Kafka's text form of an id never begins with a dash.

use std::sync::Arc;

use walrus_common::types::PartitionId;

use super::lookup::Lookup;
use super::wire::Uuid;
use crate::broker::Broker;
use crate::error::{BrokerError, ErrorKind};
use crate::log::partition::Partition;

/// Returns the id of the topic whose partition 0 is `first`.
pub(super) fn topic_id(broker: &Broker, first: PartitionId) -> Uuid {
    (broker.context.metadata.cluster_id() >> 65 << 64) | u128::from(first.0)
}

/// Returns the id of a topic's partition 0.
pub(super) fn first_partition_id(id: Uuid) -> PartitionId {
    PartitionId(id as u64)
}

/// Returns partition 0 of the topic with this id. Catches up with the cluster before reporting it as unknown.
pub(super) async fn find_topic(broker: &Broker, lookup: &mut Lookup, id: Uuid) -> Result<Arc<Partition>, BrokerError> {
    let find = || {
        let partition = broker.log.partitions().by_id(first_partition_id(id))?;
        (!partition.name.contains('/') && topic_id(broker, partition.id) == id).then_some(partition)
    };
    if let Some(first) = find() {
        return Ok(first);
    }
    lookup.catch_up(&broker.log).await?;
    find().ok_or_else(|| BrokerError::new(ErrorKind::UnknownTopic, "no topic has this id"))
}
