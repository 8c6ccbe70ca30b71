//! Enforces the limit on the number of partitions for requests that race through different nodes. Only the Raft leader
//! sees all of them.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use walrus_common::level::Level;

use crate::Metadata;
use crate::rpc::Rejection;
use crate::state::{Command, State};

/// Used only on the Raft thread, apart from setting the limit.
#[derive(Debug, Default)]
pub(super) struct PartitionLimit {
    /// The limit, and the topics whose creation is exempt from it.
    limit: OnceLock<(usize, &'static [&'static str])>,
    /// The partitions of the proposals that are not applied yet.
    reserved: AtomicUsize,
}

impl PartitionLimit {
    /// Reserves the partitions that a command creates, and returns their number for [`PartitionLimit::release`].
    pub(super) fn reserve(&self, state: &State, command: &Command) -> Result<usize, Rejection> {
        let Some(&(limit, exempt)) = self.limit.get().filter(|_| state.level >= Level::PARTITION_LIMIT) else {
            return Ok(0);
        };
        let added = match command {
            Command::CreateTopic { name, config, .. }
                if !exempt.contains(&name.as_str()) && !state.topics.contains_key(name) =>
            {
                config.partitions
            }
            Command::AddPartitions { name, partitions, .. } => {
                state.topics.get(name).map_or(0, |topic| partitions.saturating_sub(topic.config.partitions))
            }
            _ => 0,
        } as usize;
        if added > 0 && state.partitions.len() + self.reserved.load(Ordering::Relaxed) + added > limit {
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
