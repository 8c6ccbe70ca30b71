//! Finds the partitions that one request names.

use std::sync::Arc;

use walrus_context::error::BrokerError;
use walrus_partitions::Log;
use walrus_partitions::partition::Partition;

/// Like [`Log::partition`], but catches up with the cluster's metadata at most once per request. Once is enough to see
/// every topic that was created before the request was sent. Otherwise each of thousands of unknown names would cost a
/// round trip to the Raft leader.
#[derive(Default)]
pub struct Lookup {
    caught_up: Option<Result<(), BrokerError>>,
}

impl Lookup {
    pub async fn partition(&mut self, log: &Log, name: &str) -> Result<Arc<Partition>, BrokerError> {
        if let Some(partition) = log.partitions().get(name) {
            return Ok(partition);
        }
        self.catch_up(log).await?;
        log.partitions().get(name).ok_or_else(|| BrokerError::unknown_topic(name))
    }

    pub async fn catch_up(&mut self, log: &Log) -> Result<(), BrokerError> {
        let outcome = match self.caught_up.take() {
            Some(outcome) => outcome,
            None => log.catch_up().await,
        };
        self.caught_up.insert(outcome).clone()
    }
}
