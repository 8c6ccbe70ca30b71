//! Topic ids, with which clients tell a topic from an earlier one of the same name.
//!
//! An id is 63 bits of the cluster id, followed by the id of the topic's partition 0, which is never reused. The first
//! bit is zero, so that Kafka's text form of an id never begins with a dash.

use std::sync::Arc;

use walrus_broker::Broker;
use walrus_common::types::PartitionId;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_partitions::partition::Partition;

use super::lookup::Lookup;
use super::wire::Uuid;

/// Returns the id of the topic whose partition 0 is `first`.
pub fn topic_id(broker: &Broker, first: PartitionId) -> Uuid {
    (broker.context.metadata.cluster_id() >> 65 << 64) | u128::from(first.0)
}

/// Returns the id of a topic's partition 0.
pub fn first_partition_id(id: Uuid) -> PartitionId {
    PartitionId(id as u64)
}

/// Returns partition 0 of the topic with this id. Catches up with the cluster before reporting it as unknown.
pub async fn find_topic(broker: &Broker, lookup: &mut Lookup, id: Uuid) -> Result<Arc<Partition>, BrokerError> {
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
