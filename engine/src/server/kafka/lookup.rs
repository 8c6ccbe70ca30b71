//! Finds the partitions that one request names.

use std::sync::Arc;

use crate::error::BrokerError;
use crate::log::Log;
use crate::log::partition::Partition;

/// Like [`Log::partition`], but catches up with the cluster's metadata at most once per request. Once is enough to see
/// every topic that was created before the request was sent. Otherwise each of thousands of unknown names would cost a
/// round trip to the Raft leader.
#[derive(Default)]
pub(super) struct Lookup {
    caught_up: Option<Result<(), BrokerError>>,
}

impl Lookup {
    pub(super) async fn partition(&mut self, log: &Log, name: &str) -> Result<Arc<Partition>, BrokerError> {
        if let Some(partition) = log.partitions().get(name) {
            return Ok(partition);
        }
        self.catch_up(log).await?;
        log.partitions().get(name).ok_or_else(|| BrokerError::unknown_topic(name))
    }

    pub(super) async fn catch_up(&mut self, log: &Log) -> Result<(), BrokerError> {
        let outcome = match self.caught_up.take() {
            Some(outcome) => outcome,
            None => log.catch_up().await,
        };
        self.caught_up.insert(outcome).clone()
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;
    use crate::node::test_nodes::Running;

    #[test]
    fn only_the_first_unknown_name_waits_for_the_cluster() {
        let dir = tempfile::tempdir().expect("temp dir");
        let node = Running::start(1, dir.path(), &[]);
        let mut lookup = Lookup::default();
        assert!(node.runtime.block_on(lookup.partition(node.log(), "a")).is_err());
        let _stalled = node.stall_metadata();
        let _entered = node.runtime.enter();
        let is_ready = |lookup: &mut Lookup| {
            pin!(lookup.partition(node.log(), "b")).poll(&mut Context::from_waker(Waker::noop())).is_ready()
        };
        assert!(is_ready(&mut lookup) && !is_ready(&mut Lookup::default()));
    }
}
