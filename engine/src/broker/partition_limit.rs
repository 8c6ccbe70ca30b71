//! Enforces `--max-partitions`: every node holds the metadata of every partition in memory.
//!
//! The node that receives a request checks it against its metadata and its own requests in flight, which also serves
//! requests that only validate. The Raft leader catches requests that race through different nodes. At feature level 1
//! it does not, and they can exceed the limit by at most [`PARTITIONS_MAX`] per node.

use tokio::sync::{Semaphore, SemaphorePermit};
use walrus_common::types::PARTITIONS_MAX;
use walrus_metadata::MetadataError;

use crate::context::Context;
use crate::coordinators::internal_topic::{GROUPS, TRANSACTIONS};
use crate::error::BrokerError;
use crate::log::Log;

/// Counts the partitions that this node is creating.
pub(super) struct PartitionLimit {
    in_flight: Semaphore,
}

impl PartitionLimit {
    pub(super) fn new(context: &Context) -> Self {
        context.metadata.limit_partitions(context.config.max_partitions, &[GROUPS.name, TRANSACTIONS.name]);
        PartitionLimit { in_flight: Semaphore::new(PARTITIONS_MAX as usize) }
    }

    /// Reserves capacity for `count` new partitions. The caller holds the permit until they are in the metadata.
    pub(super) async fn reserve(&self, log: &Log, count: u32) -> Result<SemaphorePermit<'_>, BrokerError> {
        assert!(count <= PARTITIONS_MAX, "the caller checks the size of a topic");
        let permit = self.in_flight.acquire_many(count).await.expect("the semaphore is never closed");
        self.check(log, 0).await?;
        Ok(permit)
    }

    /// Checks that `count` partitions fit in addition to the existing and reserved ones.
    pub(super) async fn check(&self, log: &Log, count: u32) -> Result<(), BrokerError> {
        let limit = log.context().config.max_partitions;
        let fits = || {
            let in_flight = PARTITIONS_MAX as usize - self.in_flight.available_permits();
            count as usize + in_flight + log.context().metadata.view(|state| state.partitions.len()) <= limit
        };
        if !fits() {
            // A topic may just have been deleted through another node.
            log.catch_up().await?;
            if !fits() {
                return Err(MetadataError::TooManyPartitions { limit }.into());
            }
        }
        Ok(())
    }
}
