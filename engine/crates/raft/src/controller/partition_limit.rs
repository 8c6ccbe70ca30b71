//! Enforces the limit on the number of partitions for requests that race through different nodes. Only the Raft leader
//! sees all of them.

use std::collections::HashMap;
use std::sync::OnceLock;

use parking_lot::Mutex;
use walrus_metadata::state::{Command, OwnerIndex, State};
use walrus_security::fair_share::may_grow;
use walrus_security::quota::QuotaKind;

use crate::Metadata;
use crate::rpc::Rejection;

/// Used only on the Raft thread, apart from setting the limit.
#[derive(Debug, Default)]
pub(super) struct PartitionLimit {
    /// The limit, and the topics whose creation is exempt from it.
    limit: OnceLock<(usize, &'static [&'static str])>,
    /// The partitions of the proposals that are not applied yet, by owner.
    reserved: Mutex<HashMap<Option<String>, usize>>,
    owners: Mutex<OwnerIndex>,
}

/// The partitions that one command has reserved.
pub(super) struct NewPartitions {
    owner: Option<String>,
    count: usize,
}

impl PartitionLimit {
    /// Reserves the partitions that a command creates, and returns them for [`PartitionLimit::release`].
    pub(super) fn reserve(&self, state: &State, command: &Command) -> Result<Option<NewPartitions>, Rejection> {
        let Some(&(limit, exempt)) = self.limit.get() else {
            return Ok(None);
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
            _ => return Ok(None),
        };
        let added = added as usize;
        if added == 0 {
            return Ok(None);
        }
        let mut reserved = self.reserved.lock();
        let free = limit.saturating_sub(state.partitions.len() + reserved.values().sum::<usize>());
        if added > free {
            return Err(Rejection::TooManyPartitions(limit));
        }
        let owner = owner.map(str::to_owned);
        if let Some(name) = &owner {
            let held = self.owners.lock().held(state, name).partitions + reserved.get(&owner).copied().unwrap_or(0);
            if !may_grow(held, added, free, state.access.quotas.limit(name, QuotaKind::Partitions)) {
                return Err(Rejection::OwnerIsFull { held, added });
            }
        }
        *reserved.entry(owner.clone()).or_default() += added;
        Ok(Some(NewPartitions { owner, count: added }))
    }

    pub(super) fn release(&self, partitions: &[NewPartitions]) {
        let mut reserved = self.reserved.lock();
        for NewPartitions { owner, count } in partitions {
            *reserved.get_mut(owner).expect("only what was reserved is released") -= count;
        }
        reserved.retain(|_, count| *count > 0);
    }
}

impl Metadata {
    /// Makes this node reject partitions beyond `limit` while it is the Raft leader, except those of the new topics
    /// in `exempt`. Only the first call has an effect.
    pub fn limit_partitions(&self, limit: usize, exempt: &'static [&'static str]) {
        self.raft_node.proposals.partition_limit.limit.get_or_init(|| (limit, exempt));
    }
}
