//! `--bootstrap-server`, and the wait for a broker that is still starting.

use std::time::Duration;

use walrus_client::ClientConfig;

use crate::failure::Failure;
use crate::kafka::{Backoff, Cluster, KafkaError};

/// Kafka's `default.api.timeout.ms`. Compose files rely on it when they start a script together with the broker.
const START_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub(crate) struct Bootstrap {
    /// Address of the broker, which may take up to 60 s to start
    #[arg(long, short, required = true, value_name = "HOST:PORT", value_delimiter = ',', value_parser = address)]
    // The console producer had this name until Kafka 4.0.
    #[arg(alias = "broker-list")]
    bootstrap_server: Vec<String>,
}

/// Also accepts `PLAINTEXT://host:9092` and `:9092`, as Kafka's clients do.
fn address(text: &str) -> Result<String, &'static str> {
    let address = text.split_once("://").map_or(text, |(_, address)| address).trim();
    match address.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()) {
        Some(("", port)) => Ok(format!("localhost:{port}")),
        Some(_) => Ok(address.into()),
        None => Err("expected HOST:PORT"),
    }
}

impl Bootstrap {
    pub(crate) fn config(&self) -> ClientConfig {
        ClientConfig::new(self.bootstrap_server.join(","))
    }

    /// Returns once the broker has answered a request. Fails after [`START_TIMEOUT`].
    pub(crate) fn connect(&self) -> Result<Cluster, Failure> {
        self.connect_within(START_TIMEOUT)
    }

    pub(super) fn connect_within(&self, timeout: Duration) -> Result<Cluster, Failure> {
        let mut backoff = Backoff::new(timeout);
        loop {
            match Cluster::connect(&self.config()) {
                Ok(cluster) => return Ok(cluster),
                Err(error) => backoff.wait(error).map_err(|error| match error {
                    KafkaError::Connect { addr, error } => Failure::Refused(format!(
                        "failed to connect to {addr}: {error}; check the broker's log and --bootstrap-server"
                    )),
                    error => error.into(),
                })?,
            }
        }
    }
}
