//! A Kafka-compatible cluster that someone else runs. It is reached through standard Kafka requests only.
//!
//! **Invariant:** only the path of its `client.properties` is kept and passed on. Each process reads the file when it
//! creates a client, so no password is in a setup, a result or a command line.

use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use walrus_properties::{KeyPair, Sasl, Tls};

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
    /// Its `client.properties`, if it needs TLS or a login.
    pub properties: Option<PathBuf>,
    /// The value of `security.protocol`.
    pub protocol: String,
    pub brokers: u32,
    /// Replication factor of the run's topics. The cluster places the replicas.
    pub replicas: u32,
    /// The start of the name of every topic and group of this run. It is random, so no other name has it.
    pub prefix: String,
}

/// Contacts the brokers of the clusters, and checks that the run may create its topics. `replicas` is the user's choice.
pub fn contact(found: &[walrus_probe::Cluster], replicas: Option<&str>) -> Result<Vec<RemoteCluster>, String> {
    let mut clusters: Vec<RemoteCluster> = found.iter().map(RemoteCluster::new).collect();
    let mut sizes = Vec::new();
    for (found, cluster) in found.iter().zip(&clusters) {
        sizes.push((found.name.as_str(), found.count_brokers(|address| cluster.metadata(address))?));
    }
    let replicas = walrus_probe::replicas(replicas, &sizes)?;

    for (cluster, (_, brokers)) in clusters.iter_mut().zip(sizes) {
        cluster.brokers = brokers as u32;
        cluster.replicas = replicas as u32;
        #[cfg(feature = "kafka")]
        crate::kafka::remote::check_may_create_topics(cluster).map_err(|error| format!("{}: {error}", cluster.name))?;
    }
    Ok(clusters)
}

impl RemoteCluster {
    /// Returns a cluster whose brokers have not been counted yet.
    fn new(found: &walrus_probe::Cluster) -> RemoteCluster {
        RemoteCluster {
            name: found.name.clone(),
            bootstrap: found.bootstrap.clone(),
            properties: found.properties.clone(),
            protocol: found.protocol.to_owned(),
            brokers: 0,
            replicas: 0,
            prefix: format!("walrus-{:016x}-", RandomState::new().hash_one(&found.name)),
        }
    }

    /// Asks one of its brokers. An error completes a sentence whose subject is the address.
    fn metadata(&self, address: &str) -> Result<walrus_probe::Metadata, String> {
        match self.properties {
            None => walrus_probe::plaintext_metadata(address),
            #[cfg(feature = "kafka")]
            Some(_) => crate::kafka::remote::secured_metadata(self, address),
            #[cfg(not(feature = "kafka"))]
            Some(_) => Err("cannot be contacted without librdkafka; build with --features kafka".into()),
        }
    }

    /// Returns librdkafka's settings for TLS and SASL, which include the password.
    pub(crate) fn client_settings(&self) -> Result<Vec<(&'static str, String)>, DriverError> {
        let Some(file) = &self.properties else { return Ok(Vec::new()) };
        let (security, _) = walrus_probe::read_properties(file).map_err(DriverError::System)?;
        let text = |path: &Path| path.display().to_string();

        let mut settings = vec![("security.protocol", security.protocol().to_owned())];
        if let Some(Tls { ca, key_pair }) = security.tls {
            settings.push(("ssl.ca.location", text(&ca)));
            if let Some(KeyPair { certificate, key }) = key_pair {
                settings.extend([("ssl.certificate.location", text(&certificate)), ("ssl.key.location", text(&key))]);
            }
        }
        if let Some(Sasl { mechanism, user, password }) = security.sasl {
            settings.push(("sasl.mechanism", mechanism.name().to_owned()));
            settings.extend([("sasl.username", user), ("sasl.password", password)]);
        }
        Ok(settings)
    }

    /// Deletes the run's topics and groups.
    pub fn clean_up(&self) -> Result<(), DriverError> {
        #[cfg(feature = "kafka")]
        crate::kafka::remote::remove_prefixed(self)?;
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
        format!("unknown (external, brokers: {}, {})", self.brokers, self.protocol)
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
        let security = self.client_settings()?.into_iter();
        setup.settings.extend(security.map(|(name, value)| (format!("client.{name}"), value.into())));
        Protocol::Kafka.open(&setup)
    }
}
