//! Nodes that do not answer now, for clients that would go to them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::log::Log;
use crate::log::rpc::call;
use crate::log::rpc::messages::ReplicaRequest;

/// What was found out holds for so long, however many clients ask.
const MAX_AGE: Duration = Duration::from_secs(1);
/// Who has not answered by then is silent.
const PATIENCE: Duration = Duration::from_millis(400);

/// What the last look at the other nodes has shown.
#[derive(Default)]
pub struct SilentNodes {
    last: Mutex<Option<(Instant, Arc<BTreeSet<u64>>)>>,
}

impl SilentNodes {
    /// The members that do not answer. None, if this node has no lease: then it may be the one that nobody hears.
    pub async fn look(&self, log: &Arc<Log>) -> Arc<BTreeSet<u64>> {
        // Held while the nodes are asked: whoever comes meanwhile gets the same answer.
        let mut last = self.last.lock().await;
        if let Some((at, silent)) = &*last
            && at.elapsed() < MAX_AGE
        {
            return Arc::clone(silent);
        }
        let silent = if log.lease.is_valid() { Arc::new(ask_all(log).await) } else { Arc::default() };
        *last = Some((Instant::now(), Arc::clone(&silent)));
        silent
    }
}

async fn ask_all(log: &Arc<Log>) -> BTreeSet<u64> {
    let mut asked = JoinSet::new();
    let others: Vec<u64> = log.metadata.view(|state| state.nodes.keys().copied().collect());
    for node_id in others.into_iter().filter(|node_id| *node_id != log.config.node_id) {
        let log = Arc::clone(log);
        asked.spawn(async move {
            let answer = timeout(PATIENCE, call(&log, node_id, ReplicaRequest::Ping, &Bytes::new())).await;
            // One that refuses (its disk is full, or it has no lease just now) answers all the same.
            (!matches!(answer, Ok(Ok(_)))).then_some(node_id)
        });
    }
    asked.join_all().await.into_iter().flatten().collect()
}
