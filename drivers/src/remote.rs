//! A Kafka-compatible cluster that someone else runs. It is reached through standard Kafka requests only.

use serde::{Deserialize, Serialize};

use crate::protocol::Protocol;
use crate::{Client, Deployment, DriverError, Guarantees, Server, Session, Setup, System, Tools};

/// Brokers reject batches of more than 1 MiB by default.
const BATCH_BYTES_MAX: i64 = 1_000_000;
/// A group can be deleted only after the sessions of its killed members have expired.
const SESSION_TIMEOUT_MS: i64 = 10_000;

/// A running cluster, which the harness never starts, stops or reconfigures.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RemoteCluster {
    pub name: String,
    /// Comma-separated `host:port` pairs.
    pub bootstrap: String,
    pub brokers: u32,
    /// Replication factor of the run's topics. The cluster places the replicas.
    pub replicas: u32,
    /// The start of the name of every topic and group of this run. It is random, so no other name has it.
    pub prefix: String,
}

impl RemoteCluster {
    /// Deletes the run's topics and groups.
    pub fn clean_up(&self) -> Result<(), DriverError> {
        #[cfg(feature = "kafka")]
        crate::kafka::remove_prefixed(&self.bootstrap, &self.prefix)?;
        Ok(())
    }
}

impl System for RemoteCluster {
    fn name(&self) -> &str {
        &self.name
    }

    fn deployment(&self) -> Deployment {
        Deployment::Networked
    }

    fn client(&self, variant: &[String]) -> Client {
        Client::of_kafka(variant)
    }

    fn guarantees(&self, setup: &Setup) -> Result<Guarantees, DriverError> {
        Protocol::Kafka.guarantees(setup)
    }

    fn version(&self, _tools: &Tools) -> String {
        format!("unknown (external, brokers: {})", self.brokers)
    }

    fn check(&self, _tools: &Tools) -> Result<(), DriverError> {
        Protocol::Kafka.check()
    }

    fn check_settings(&self, setup: &Setup) -> Result<(), DriverError> {
        self.guarantees(setup).map(drop)
    }

    fn start(&self, _setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError> {
        Ok(None)
    }

    fn open(&self, setup: &Setup) -> Result<Box<dyn Session>, DriverError> {
        assert!(setup.topics.iter().all(|topic| topic.starts_with(&self.prefix)), "a run uses only its own topics");
        let mut setup = setup.clone();
        let batch_bytes = setup.settings.get("producer.batch.size").and_then(toml::Value::as_integer);
        let settings: [(&str, toml::Value); 3] = [
            ("producer.batch.size", batch_bytes.unwrap_or(i64::MAX).min(BATCH_BYTES_MAX).into()),
            ("client.session.timeout.ms", SESSION_TIMEOUT_MS.into()),
            // A late metadata request must not bring a deleted topic back.
            ("client.allow.auto.create.topics", false.into()),
        ];
        setup.settings.extend(settings.map(|(name, value)| (name.to_owned(), value)));
        Protocol::Kafka.open(&setup)
    }
}
