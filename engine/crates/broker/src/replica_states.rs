//! Caches the nodes' reports on their replicas, so that concurrent clients share one request to each node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::NodeId;
use walrus_metadata::state::State;
use walrus_partitions::ends::Ends;
use walrus_partitions::in_sync::{ReplicaStates, holders, lag_report};
use walrus_partitions::rpc::messages::ReplicaLagReport;

use super::Broker;

/// Maximum age of the reports behind [`Broker::recent_replica_lag`].
const MAX_AGE: Duration = Duration::from_secs(1);

/// A node's lag report, or `None` if it did not respond.
type Reply = Option<Arc<ReplicaLagReport>>;

/// The in-sync replicas and the ends of all partitions.
pub struct Replicas {
    pub states: ReplicaStates,
    pub ends: Ends,
}

/// The last reports.
#[derive(Default)]
pub(crate) struct Cache {
    full: Cached<Arc<Replicas>>,
    /// Each node has its own lock, so that a slow one delays only the callers that need it.
    replica_lag: Mutex<SmallMap<NodeId, Arc<Cached<Reply>>>>,
}

/// A response, and when it was requested.
struct Cached<T>(tokio::sync::Mutex<Option<(Instant, T)>>);

impl<T> Default for Cached<T> {
    fn default() -> Self {
        Cached(tokio::sync::Mutex::default())
    }
}

impl<T: Clone> Cached<T> {
    /// Returns a response that was requested less than `max_age` before this call.
    async fn get(&self, max_age: Duration, request: impl Future<Output = T>) -> T {
        let called_at = Instant::now();
        let mut cached = self.0.lock().await;
        if let Some((_, response)) = cached.as_ref().filter(|(requested_at, _)| *requested_at + max_age > called_at) {
            return response.clone();
        }
        let requested_at = Instant::now();
        let response = request.await;
        *cached = Some((requested_at, response.clone()));
        response
    }
}

impl Broker {
    /// Returns the state of all partitions, from reports that were requested after this call began.
    pub(crate) async fn replicas(&self) -> Arc<Replicas> {
        let collect = async {
            let (states, led) = ReplicaStates::collect(&self.log, &self.skipped_nodes()).await;
            Arc::new(Replicas { states, ends: Ends::from_reports(&self.log, led) })
        };
        self.replica_states.full.get(Duration::ZERO, collect).await
    }

    /// Returns the lag reports of `nodes`, requested after this call began.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) async fn replica_lag(&self, nodes: impl Fn(&State) -> BTreeSet<NodeId>) -> ReplicaStates {
        ReplicaStates::from_lag_reports(responses(self.lag_reports(Duration::ZERO, nodes).await))
    }

    /// Returns the lag reports that determine the ISR in these topics. They may be a second old.
    ///
    /// Adds the nodes that did not respond to `unreachable`. Otherwise clients would be sent to a killed leader until
    /// its lease expires. By then their reconnect backoff would have grown, and they would be slow to find the
    /// successor.
    pub async fn recent_replica_lag(&self, topics: &[&str], unreachable: &mut BTreeSet<NodeId>) -> ReplicaStates {
        let nodes = |state: &State| {
            // `collect` would buffer and sort all the duplicates.
            let mut nodes = BTreeSet::new();
            nodes.extend(topics.iter().flat_map(|name| state.partitions_of(name)).flat_map(holders));
            nodes
        };
        let reports = self.lag_reports(MAX_AGE, nodes).await;
        if self.context.lease.is_valid() {
            unreachable.extend(reports.iter().filter(|(_, report)| report.is_none()).map(|(node_id, _)| *node_id));
        }
        ReplicaStates::from_lag_reports(responses(reports))
    }

    /// Returns the members that a client of `listener` cannot use: the unreachable ones, and those without a listener
    /// of that name.
    pub fn unusable_nodes(&self, listener: &str) -> BTreeSet<NodeId> {
        let mut unusable = self.context.metadata.unreachable_nodes();
        self.context.metadata.view(|state| {
            let lacking = state.nodes.iter().filter(|(_, node)| node.address_of(listener).is_none());
            unusable.extend(lacking.map(|(node_id, _)| *node_id));
        });
        unusable
    }

    async fn lag_reports(&self, max_age: Duration, nodes: impl Fn(&State) -> BTreeSet<NodeId>) -> Vec<(NodeId, Reply)> {
        let mut handled = self.skipped_nodes();
        let mut reports = Vec::new();
        // Repeat until no node is missing. A rollover during the requests may add a replica on a node that was not
        // asked, and without a report that replica would appear to be out of sync.
        loop {
            let missing: Vec<NodeId> = self.context.metadata.view(|state| {
                let is_known = |id: &NodeId| state.nodes.contains_key(id) || *id == self.context.config.node_id;
                nodes(state).into_iter().filter(|id| is_known(id) && handled.insert(*id)).collect()
            });
            if missing.is_empty() {
                return reports;
            }
            let requests = missing.into_iter().map(|node_id| async move {
                let cached = Arc::clone(self.replica_states.replica_lag.lock().entry(node_id).or_default());
                let request = async { lag_report(&self.log, node_id).await.map(Arc::new) };
                (node_id, cached.get(max_age, request).await)
            });
            reports.extend(join_all(requests).await);
        }
    }

    /// Returns the nodes that should not be asked for a report because they are unreachable. If this node has no lease,
    /// it is probably cut off itself, so all other nodes are skipped.
    fn skipped_nodes(&self) -> BTreeSet<NodeId> {
        if self.context.lease.is_valid() {
            return self.context.metadata.unreachable_nodes();
        }
        let me = self.context.config.node_id;
        self.context
            .metadata
            .view(|state| state.nodes.keys().copied().filter(|node_id| *node_id != me).collect_ordered())
    }
}

fn responses(replies: Vec<(NodeId, Reply)>) -> SmallMap<NodeId, Arc<ReplicaLagReport>> {
    replies.into_iter().filter_map(|(node_id, report)| Some((node_id, report?))).collect_ordered()
}

#[cfg(feature = "testing")]
impl Broker {
    /// Forgets the cached reports of replica lag, and returns the nodes that were asked for them.
    pub fn take_asked_nodes(&self) -> Vec<NodeId> {
        std::mem::take(&mut *self.replica_states.replica_lag.lock()).keys().copied().collect()
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_response_is_reused_only_within_its_maximum_age() {
        let cached = Cached::default();
        assert_eq!(cached.get(MAX_AGE, async { 1 }).await, 1);
        assert_eq!(cached.get(MAX_AGE, async { 2 }).await, 1);
        assert_eq!(cached.get(Duration::ZERO, async { 3 }).await, 3);
        tokio::time::advance(MAX_AGE).await;
        assert_eq!(cached.get(MAX_AGE, async { 4 }).await, 4);
    }
}
