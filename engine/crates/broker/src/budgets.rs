//! The budgets of a node's connections, and the report of what each user holds.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use tokio::sync::Semaphore;
use walrus_client::protocol::metrics::UserUsage;
use walrus_config::Config;
use walrus_context::budget::{Budget, Reservation, may_grow};
use walrus_context::memory::ReadBuffers;
use walrus_security::Principal;
use walrus_security::quota::QuotaKind;

use super::Broker;

/// Number of connections that are reserved for `admin`, so that it can still connect when users have taken all others.
const ADMIN_CONNECTIONS: usize = 16;
/// See [`ConnectionMemory::fetch_turns`]. A node with little memory has fewer.
const FETCH_TURNS: usize = 64;
/// The files of slow requests may take this multiple of the memory, which gives about one default batch to each of the
/// connections that a small node allows.
const SPOOL_FACTOR: usize = 8;
const SPOOL_BYTES_MAX: usize = 2 << 30;

/// The memory of all connections, or one user's share of it. The budgets are separate, so that clients that wait or do
/// not read cannot block the requests of others. Those in memory all have the same size.
pub struct ConnectionMemory {
    /// For requests while they arrive.
    pub buffers: ReadBuffers,
    /// For slow requests that wait in files while they arrive.
    pub spooled: Arc<Budget>,
    /// For large Kafka requests while they are handled.
    pub requests: Arc<Budget>,
    /// For replies whose memory is reserved before they are built, such as records.
    pub replies: Arc<Budget>,
    /// For other large responses, whose size is known only afterwards, until the client has read them.
    pub unread: Arc<Budget>,
    /// For the partitions that connections keep between their fetches.
    pub fetch_state: Arc<Budget>,
    /// Turns for the fetches whose partitions may not fit in `fetch_state`. All users share them.
    pub fetch_turns: Arc<Semaphore>,
}

impl ConnectionMemory {
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) fn new(config: &Config) -> Self {
        let budget = || Arc::new(Budget::new(config.budgets.request_memory_bytes));
        let buffers = ReadBuffers::new(config.budgets.read_buffer_bytes, config.budgets.request_memory_bytes);
        let fetch_turns = Arc::new(Semaphore::new(config.budgets.limit.scale(FETCH_TURNS)));
        ConnectionMemory {
            buffers,
            spooled: Arc::new(Budget::new(
                config.budgets.limit.bytes().saturating_mul(SPOOL_FACTOR).min(SPOOL_BYTES_MAX),
            )),
            requests: budget(),
            replies: budget(),
            unread: budget(),
            fetch_state: budget(),
            fetch_turns,
        }
    }

    /// See [`Budget::share`].
    #[must_use]
    pub fn share(&self, user: Option<&str>) -> Self {
        ConnectionMemory {
            buffers: self.buffers.share(user),
            spooled: self.spooled.share(user),
            requests: self.requests.share(user),
            replies: self.replies.share(user),
            unread: self.unread.share(user),
            fetch_state: self.fetch_state.share(user),
            fetch_turns: Arc::clone(&self.fetch_turns),
        }
    }

    /// Returns the bytes in the input and output of all connections.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.buffers.used_bytes() + self.replies.used() + self.unread.used()
    }
}

fn reserve_connection(share: &Arc<Budget>, quota: Option<NonZeroU64>) -> Option<Reservation> {
    let kept = ADMIN_CONNECTIONS.min(share.limit() / 4);
    share.reserve_if(1, |held, free| share.user().is_none() || may_grow(held, 1, free.saturating_sub(kept), quota))
}

impl Broker {
    /// Counts a connection of `principal`. Returns `None` if the node or the user has too many.
    pub fn reserve_connection(&self, principal: Option<&Principal>) -> Option<Reservation> {
        let quota = match principal.and_then(Principal::owner) {
            Some(owner) => self.context.owners.quota(Some(owner), QuotaKind::Connections),
            None => Some(NonZeroU64::MAX),
        };
        // Only `admin` may use the reserved connections. Every other principal is counted under its name, even
        // `ANONYMOUS` when it is exempt from quotas.
        let user = principal.filter(|principal| !principal.is_admin()).map(Principal::name);
        reserve_connection(&self.connections.share(user), quota)
    }

    /// Returns what each user holds on this node, and what its topics hold in the cluster. Omits amounts of 0.
    pub(crate) fn usage_by_user(&self) -> Vec<UserUsage> {
        let mut rows = Vec::new();
        let mut add = |user: &str, resource: &str, used: usize| {
            if used > 0 {
                rows.push(UserUsage { user: user.to_owned(), resource: resource.to_owned(), used: used as u64 });
            }
        };

        // A resource that has a quota is named like its flag.
        let flag = |kind: QuotaKind| kind.key().flag;
        let budgets = [
            (&self.connections, flag(QuotaKind::Connections), None),
            (self.memory.buffers.budget(), "read-buffer-bytes", None),
            (&self.memory.requests, "request-bytes", None),
            (&self.memory.replies, "reply-bytes", None),
            (&self.memory.unread, "unread-response-bytes", None),
            (&self.memory.fetch_state, "fetch-state-bytes", None),
            (&self.cursors.read_ahead, "read-ahead-bytes", None),
            (self.groups.member_budget(), "group-member-bytes", Some(QuotaKind::GroupMembers)),
            (self.groups.owned(), "group-state-bytes", Some(QuotaKind::Groups)),
            (self.transactions.owned(), "transaction-state-bytes", Some(QuotaKind::TransactionalIds)),
        ];
        for (budget, resource, items) in budgets {
            for share in budget.shares() {
                let user = share.user().unwrap_or_default();
                add(user, resource, share.held());
                if let Some(kind) = items {
                    add(user, flag(kind), share.items());
                }
            }
        }

        let mut share_state = BTreeMap::<String, usize>::new();
        for share in self.groups.share_budgets().iter().flat_map(|budget| budget.shares()) {
            *share_state.entry(share.user().unwrap_or_default().to_owned()).or_default() += share.held();
        }
        share_state.iter().for_each(|(user, bytes)| add(user, "share-state-bytes", *bytes));

        for (user, held) in self.context.owners.all() {
            add(&user, flag(QuotaKind::Partitions), held.partitions);
            add(&user, flag(QuotaKind::StorageBytes), held.sealed_bytes as usize);
            add(&user, "cursors", held.cursors);
        }

        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_quota_reaches_the_connections_that_are_kept_for_admin() {
        let budget = Arc::new(Budget::new(116));
        let fill = |(user, quota)| {
            std::iter::from_fn(|| reserve_connection(&budget.share(user), NonZeroU64::new(quota))).collect::<Vec<_>>()
        };
        let taken = [(Some("a"), 0), (Some("b"), 3), (Some("c"), 1000), (None, 0)].map(fill);
        assert_eq!(taken.map(|connections| connections.len()), [50, 3, 47, 16]);
    }
}
