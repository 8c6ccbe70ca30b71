//! Detects unreachable nodes, so that clients are not directed to them.
//!
//! Lease grants list them. Below [`Level::LIVENESS`] they do not, so this node pings all others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use walrus_common::level::Level;
use walrus_common::types::NodeId;

use crate::log::Log;
use crate::log::rpc::call;
use crate::log::rpc::messages::ReplicaRequest;

/// How long the result of a check is cached.
const MAX_AGE: Duration = Duration::from_secs(1);
/// Timeout after which a node counts as unreachable.
const PING_TIMEOUT: Duration = Duration::from_millis(400);

/// The cached result of the last check.
#[derive(Default)]
pub struct UnreachableNodes {
    last: Mutex<Option<(Instant, Arc<BTreeSet<NodeId>>)>>,
}

impl UnreachableNodes {
    /// Returns the members that are unreachable. Without a lease the set is empty, because this node may be
    /// the one that is cut off.
    pub async fn check(&self, log: &Arc<Log>) -> Arc<BTreeSet<NodeId>> {
        let metadata = &log.context().metadata;
        if metadata.level() >= Level::LIVENESS {
            return Arc::new(metadata.unreachable_nodes());
        }
        // The lock is held during the pings, so that concurrent callers share one result.
        let mut last = self.last.lock().await;
        if let Some((at, unreachable)) = &*last
            && at.elapsed() < MAX_AGE
        {
            return Arc::clone(unreachable);
        }
        let unreachable = if log.context().lease.is_valid() { Arc::new(ping_all(log).await) } else { Arc::default() };
        *last = Some((Instant::now(), Arc::clone(&unreachable)));
        unreachable
    }

    /// Returns the members that a client of `listener` cannot use: the unreachable ones, and those without a listener
    /// of that name.
    pub async fn for_listener(&self, log: &Arc<Log>, listener: &str) -> BTreeSet<NodeId> {
        let mut unusable = BTreeSet::clone(&*self.check(log).await);
        log.context().metadata.view(|state| {
            let lacking = state.nodes.iter().filter(|(_, node)| node.address_of(listener).is_none());
            unusable.extend(lacking.map(|(node_id, _)| *node_id));
        });
        unusable
    }
}

async fn ping_all(log: &Arc<Log>) -> BTreeSet<NodeId> {
    let mut requests = JoinSet::new();
    let others: Vec<NodeId> = log.context().metadata.view(|state| state.nodes.keys().copied().collect());
    for node_id in others.into_iter().filter(|node_id| *node_id != log.context().config.node_id) {
        let log = Arc::clone(log);
        requests.spawn(async move {
            let response =
                timeout(log.context().scaled(PING_TIMEOUT), call(&log, node_id, ReplicaRequest::Ping, &Bytes::new()))
                    .await;
            // A node that responds with an error (full disk, no lease) is still reachable.
            (!matches!(response, Ok(Ok(_)))).then_some(node_id)
        });
    }
    requests.join_all().await.into_iter().flatten().collect()
}
