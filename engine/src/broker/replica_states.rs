//! Caches the nodes' reports on their replicas, so that many clients cause one round of requests.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::Broker;
use crate::log::in_sync::ReplicaStates;

/// Maximum age of the reports behind [`Broker::recent_replica_states`].
const MAX_AGE: Duration = Duration::from_secs(1);

/// The last reports.
#[derive(Default)]
pub(super) struct Cache(Mutex<Option<Entry>>);

struct Entry {
    requested_at: Instant,
    /// Without a lease, no other node was asked. Such an entry must not be used once the lease has returned.
    had_lease: bool,
    states: Arc<ReplicaStates>,
}

impl Broker {
    /// Returns reports that were requested after this call began.
    pub async fn replica_states(&self) -> Arc<ReplicaStates> {
        self.replica_states_within(Duration::ZERO).await
    }

    /// Returns reports that may be a second old.
    pub async fn recent_replica_states(&self) -> Arc<ReplicaStates> {
        self.replica_states_within(MAX_AGE).await
    }

    async fn replica_states_within(&self, max_age: Duration) -> Arc<ReplicaStates> {
        let called_at = Instant::now();
        let has_lease = self.context.lease.is_valid();
        let unreachable = if has_lease {
            self.unreachable.check(&self.log).await
        } else {
            // The other nodes are probably unreachable.
            Arc::new(self.context.metadata.view(|state| state.nodes.keys().copied().collect()))
        };
        let mut cached = self.replica_states.0.lock().await;
        if let Some(entry) = &*cached
            && entry.had_lease == has_lease
            && entry.requested_at + max_age > called_at
        {
            return Arc::clone(&entry.states);
        }
        let requested_at = Instant::now();
        let states = Arc::new(ReplicaStates::collect(&self.log, &unreachable).await);
        *cached = Some(Entry { requested_at, had_lease: has_lease, states: Arc::clone(&states) });
        states
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use super::*;
    use crate::node::test_nodes::{Running, eventually};

    /// Clients retry Metadata requests most often during an outage, and each collection asks all nodes.
    #[test]
    fn reports_are_cached_without_a_lease_too() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
        let mut nodes = Running::start_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
        let node = nodes.remove(0);
        let states = || node.runtime.block_on(node.broker().replica_states_within(Duration::from_hours(1)));
        let with_lease = eventually("the reports are collected with a lease", || {
            let states = states();
            node.broker().replica_states.0.blocking_lock().as_ref()?.had_lease.then_some(states)
        });
        drop(nodes);
        eventually("the lease expires", || (!node.context().lease.is_valid()).then_some(()));
        let without_lease = states();
        assert!(!Arc::ptr_eq(&with_lease, &without_lease));
        assert!(Arc::ptr_eq(&without_lease, &states()));
    }
}
