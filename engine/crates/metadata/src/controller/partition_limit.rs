//! Enforces the limit on the number of partitions for requests that race through different nodes. Only the Raft leader
//! sees all of them.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use walrus_common::level::Level;
use walrus_security::quota::QuotaKind;
use walrus_security::share::may_grow;

use crate::Metadata;
use crate::rpc::Rejection;
use crate::state::{Command, OwnerIndex, State};

/// Used only on the Raft thread, apart from setting the limit.
#[derive(Debug, Default)]
pub(super) struct PartitionLimit {
    /// The limit, and the topics whose creation is exempt from it.
    limit: OnceLock<(usize, &'static [&'static str])>,
    /// The partitions of the proposals that are not applied yet.
    reserved: AtomicUsize,
    owners: Mutex<OwnerIndex>,
}

impl PartitionLimit {
    /// Reserves the partitions that a command creates, and returns their number for [`PartitionLimit::release`].
    pub(super) fn reserve(&self, state: &State, command: &Command) -> Result<usize, Rejection> {
        let Some(&(limit, exempt)) = self.limit.get().filter(|_| state.level >= Level::PARTITION_LIMIT) else {
            return Ok(0);
        };
        let (added, owner) = match command {
            Command::CreateTopic { name, config, .. }
                if !exempt.contains(&name.as_str()) && !state.topics.contains_key(name) =>
            {
                (config.partitions, config.owner.as_deref())
            }
            Command::AddPartitions { name, partitions, .. } => state.topics.get(name).map_or((0, None), |topic| {
                (partitions.saturating_sub(topic.config.partitions), topic.config.owner.as_deref())
            }),
            _ => return Ok(0),
        };
        let added = added as usize;
        let reserved = self.reserved.load(Ordering::Relaxed);
        let free = limit.saturating_sub(state.partitions.len() + reserved);
        let fits = owner.map_or(added <= free, |owner| {
            let quota = state.access.quotas.limit(owner, QuotaKind::Partitions);
            // The proposals in flight may be this owner's, so its default share must cover them. A small quota would
            // then fail whenever another user creates a topic.
            let in_flight = if quota.is_none() { reserved } else { 0 };
            may_grow(self.owners.lock().held(state, owner).partitions + in_flight, added, free, quota)
        });
        if !fits {
            return Err(Rejection::TooManyPartitions(limit));
        }
        self.reserved.fetch_add(added, Ordering::Relaxed);
        Ok(added)
    }

    pub(super) fn release(&self, partitions: usize) {
        self.reserved.fetch_sub(partitions, Ordering::Relaxed);
    }
}

impl Metadata {
    /// Makes this node reject partitions beyond `limit` while it is the Raft leader, except those of the new topics
    /// in `exempt`. Only the first call has an effect.
    pub fn limit_partitions(&self, limit: usize, exempt: &'static [&'static str]) {
        self.raft_node.proposals.partition_limit.limit.get_or_init(|| (limit, exempt));
    }
}
