//! Caches the nodes' reports on their replicas, so that many clients cause one round of requests.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::Broker;
use crate::log::in_sync::ReplicaStates;

/// Maximum age of the reports behind [`Broker::recent_replica_states`].
const MAX_AGE: Duration = Duration::from_secs(1);

/// The last reports, and when they were requested.
#[derive(Default)]
pub(super) struct Cache(Mutex<Option<(Instant, Arc<ReplicaStates>)>>);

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
        if !self.log.lease.is_valid() {
            // The other nodes are probably unreachable. Not cached, because the lease may return at any moment.
            let all = self.log.metadata.view(|state| state.nodes.keys().copied().collect());
            return Arc::new(ReplicaStates::collect(&self.log, &all).await);
        }
        let unreachable = self.silent.look(&self.log).await;
        let mut cached = self.replica_states.0.lock().await;
        if let Some((requested_at, states)) = &*cached
            && *requested_at + max_age > called_at
        {
            return Arc::clone(states);
        }
        let requested_at = Instant::now();
        let states = Arc::new(ReplicaStates::collect(&self.log, &unreachable).await);
        *cached = Some((requested_at, Arc::clone(&states)));
        states
    }
}
