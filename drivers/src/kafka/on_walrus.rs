//! Drives Walrus with Kafka's client, so that only the broker differs from Kafka's row.
//!
//! In the variant `rotating`, the topics are registered with `rotate=always`, which every release understands. In
//! the variant `all`, their `min.insync.replicas` makes a write wait for every replica.

use std::path::PathBuf;

use super::settings::Settings;
use super::{KafkaSession, broker, tls};
use crate::walrus::{self, Walrus};
use crate::{Client, Deployment, DriverError, Guarantees, Server, Session, Setup, System, Tools};

/// Setting for the broker: a table of its flags, as for the system `walrus`.
const SERVER: &str = "server";

/// The segment size of the variant `rotating`, unless the setup has one. Rotation gains only while a node's page cache
/// can absorb a whole segment.
const ROTATING_SEGMENT_BYTES: u64 = 32_000_000;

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

    fn client(&self, variant: &[String]) -> Client {
        Client::of_kafka(variant)
    }

    fn guarantees(&self, setup: &Setup) -> Result<Guarantees, DriverError> {
        super::guarantees(&of_client(setup))
    }

    fn version(&self, tools: &Tools) -> String {
        format!("{}, {}", Walrus.version(tools), super::client_version())
    }

    fn server_files(&self, tools: &Tools) -> Option<PathBuf> {
        Walrus.server_files(tools)
    }

    fn check(&self, tools: &Tools) -> Result<(), DriverError> {
        Walrus.check(tools)
    }

    fn check_settings(&self, setup: &Setup) -> Result<(), DriverError> {
        Settings::new(&of_client(setup))?.check_clients()?;
        Walrus.check_settings(setup)
    }

    fn start(&self, setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError> {
        if setup.endpoint.is_some() {
            return Ok(None);
        }
        let Some(dir) = &setup.security_dir else { return Walrus.start(setup) };
        // This also creates the directory.
        let settings = Settings::new(&of_client(setup))?;
        let launch = walrus::launch(setup, 1)?.arg("--security-dir").arg(dir);
        let server = walrus::start_alone(launch, move |endpoint| broker::answers(&settings.client(endpoint)))?;
        tls::check_cipher(server.endpoint())?;
        Ok(Some(server))
    }

    fn open(&self, setup: &Setup) -> Result<Box<dyn Session>, DriverError> {
        let mut session = KafkaSession::open(&of_client(setup))?;
        if setup.variant.iter().any(|word| word == "all") {
            session = session.with_all_replicas_in_sync();
        }
        if !setup.variant.iter().any(|word| word == "rotating") {
            let session = session.with_leader_rack(setup.leader_rack.clone());
            return Ok(Box::new(session.with_rotation(walrus::rotation(setup)?)));
        }

        let segment_bytes = setup.segment_bytes.or(Some(ROTATING_SEGMENT_BYTES));
        let creator = Walrus.open(&Setup { segment_bytes, settings: toml::Table::new(), ..setup.clone() })?;
        Ok(Box::new(session.with_topic_creator(creator)))
    }
}

/// Returns the setup without the settings that only Walrus has.
fn of_client(setup: &Setup) -> Setup {
    let mut client = setup.clone();
    client.settings.remove(SERVER);
    client.settings.remove(walrus::ROTATION);
    client
}
