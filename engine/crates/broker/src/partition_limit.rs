//! Enforces `--max-partitions` and each user's share of it. Every node holds all partitions' metadata in memory.
//!
//! The limit is checked twice. The node that receives a request checks it against its metadata and its own requests in
//! flight. That is the only check for a request that merely validates. The Raft leader checks again, because requests
//! through different nodes could each pass the first check and exceed the limit together.

use std::sync::Arc;

use tokio::sync::{Semaphore, SemaphorePermit};
use walrus_common::types::PARTITIONS_MAX;
use walrus_context::Context;
use walrus_context::budget::{Budget, Reservation, may_grow};
use walrus_context::error::BrokerError;
use walrus_coordinators::internal_topic::{GROUPS, TRANSACTIONS};
use walrus_partitions::Log;
use walrus_raft::MetadataError;
use walrus_security::quota::QuotaKind;

/// Counts the partitions that this node is creating.
pub(crate) struct PartitionLimit {
    in_flight: Semaphore,
    /// The same partitions by owner.
    by_owner: Arc<Budget>,
}

impl PartitionLimit {
    pub(crate) fn new(context: &Context) -> Self {
        context.metadata.limit_partitions(context.config.max_partitions, &[GROUPS.name, TRANSACTIONS.name]);
        PartitionLimit {
            in_flight: Semaphore::new(PARTITIONS_MAX as usize),
            by_owner: Arc::new(Budget::new(PARTITIONS_MAX as usize)),
        }
    }

    /// Reserves capacity for `count` new partitions. The caller holds the result until they are in the metadata.
    pub(crate) async fn reserve(
        &self,
        log: &Log,
        owner: Option<&str>,
        count: u32,
    ) -> Result<(SemaphorePermit<'_>, Reservation), BrokerError> {
        assert!(count <= PARTITIONS_MAX, "the caller checks the size of a topic");
        let permit = self.in_flight.acquire_many(count).await.expect("the semaphore is never closed");
        let owned = self.by_owner.share(owner).force_reserve(count as usize);
        self.check(log, owner, 0).await?;
        Ok((permit, owned))
    }

    /// Checks that `count` partitions fit in addition to the existing and reserved ones.
    pub(crate) async fn check(&self, log: &Log, owner: Option<&str>, count: u32) -> Result<(), BrokerError> {
        if self.check_locally(log.context(), owner, count as usize).is_ok() {
            return Ok(());
        }
        // The local metadata may still count a topic that was just deleted through another node, so catch up before
        // rejecting the request.
        log.catch_up().await?;
        self.check_locally(log.context(), owner, count as usize)
    }

    fn check_locally(&self, context: &Context, owner: Option<&str>, count: usize) -> Result<(), BrokerError> {
        let limit = context.config.max_partitions;
        let in_flight = PARTITIONS_MAX as usize - self.in_flight.available_permits();
        let total = count + in_flight + context.metadata.view(|state| state.partitions.len());
        let left = limit.checked_sub(total).ok_or(MetadataError::TooManyPartitions { limit })?;
        let Some(name) = owner else { return Ok(()) };
        let held = context.owners.held(name).partitions;
        let growth = count + self.by_owner.share(owner).held();
        if may_grow(held, growth, left + growth, context.owners.quota(owner, QuotaKind::Partitions)) {
            return Ok(());
        }
        Err(MetadataError::OwnerIsFull { held, added: growth }.into())
    }
}
