//! Drives Walrus with Kafka's client, so that only the broker differs from Kafka's row.

use super::KafkaSession;
use crate::walrus::Walrus;
use crate::{Deployment, DriverError, Server, Session, Setup, System, Tools};

/// Setting for the broker: a table of its flags, as for the system `walrus`.
const SERVER: &str = "server";

/// The system `walrus-kafka`: a Walrus broker or cluster, with librdkafka as the client.
#[derive(Debug, Clone, Copy, Default)]
pub struct WalrusKafka;

impl System for WalrusKafka {
    fn name(&self) -> &'static str {
        "walrus-kafka"
    }

    fn deployment(&self) -> Deployment {
        Deployment::Networked
    }

    fn version(&self, tools: &Tools) -> String {
        let (_, librdkafka) = rdkafka::util::get_rdkafka_version();
        format!("{}, librdkafka {librdkafka}", Walrus.version(tools))
    }

    fn check(&self, tools: &Tools) -> Result<(), DriverError> {
        Walrus.check(tools)
    }

    fn start(&self, setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError> {
        if setup.endpoint.is_some() { Ok(None) } else { Walrus.start(setup) }
    }

    fn open(&self, setup: &Setup) -> Result<Box<dyn Session>, DriverError> {
        let mut client = setup.clone();
        client.settings.remove(SERVER);
        Ok(Box::new(KafkaSession::open(&client)?))
    }
}
