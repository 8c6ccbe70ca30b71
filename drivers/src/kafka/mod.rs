//! Apache Kafka: a real broker in KRaft mode, or a cluster of them, driven through librdkafka.
//!
//! ```text
//! libs.rs      Java and the broker's jars               settings.rs  broker and client settings
//! broker.rs    the broker processes                     session.rs   topics and clients
//! producer.rs  produce and delivery reports             consumer.rs  reading back
//! java.rs      the same broker with the Java client
//! transactions.rs  transactional producers            offsets.rs   a commit after each record
//! light/       a minimal client, for rows in which librdkafka would be the limit
//! unpace.rs    the same congestion control as Walrus
//! tls.rs       the same certificates, cipher and login for both brokers
//! remote.rs    the login, the rights and the clean-up on a cluster that someone else runs
//! on_walrus.rs the same client with the Walrus broker
//! ```
//!
//! An acknowledgement is a librdkafka delivery report, which follows the broker's response under the configured `acks`
//! (default `all`). Kafka responds once the record is in the page cache. For synced durability the driver gives the
//! topics `flush.messages=1`, so that it responds after the fsync. One warm broker can thus serve both durabilities.

mod broker;
mod consumer;
mod java;
mod libs;
mod light;
mod offsets;
mod on_walrus;
mod producer;
pub(crate) mod remote;
mod session;
mod settings;
mod tls;
mod transactions;
#[cfg(target_os = "linux")]
mod unpace;

use std::path::PathBuf;

pub(crate) use broker::is_responding;
pub use java::KafkaJava;
pub use libs::{KAFKA_VERSION, default_libs_dir};
pub use on_walrus::WalrusKafka;
pub(crate) use session::KafkaSession;

use crate::{Client, Deployment, DriverError, Durability, Guarantees, Server, Session, Setup, System, Tools, Usage};

/// Returns the version that the loaded library reports and how it was built, such as `librdkafka 2.16.0 (ready-made)`.
fn client_version() -> String {
    let (_, version) = rdkafka::util::get_rdkafka_version();
    let origin = if option_env!("LIBRDKAFKA_LIB_DIR").is_some() { "ready-made" } else { "built from source" };
    format!("librdkafka {version} ({origin})")
}

/// The system `kafka`: its broker, and librdkafka as the client.
#[derive(Debug, Clone, Copy, Default)]
pub struct Kafka;

impl System for Kafka {
    fn name(&self) -> &'static str {
        "kafka"
    }

    fn deployment(&self) -> Deployment {
        Deployment::Networked
    }

    fn client(&self, variant: &[String]) -> Client {
        Client::of_kafka(variant)
    }

    fn guarantees(&self, setup: &Setup) -> Result<Guarantees, DriverError> {
        guarantees(setup)
    }

    fn version(&self, tools: &Tools) -> String {
        format!("{}, {}", libs::broker_version(tools), client_version())
    }

    fn server_files(&self, tools: &Tools) -> Option<PathBuf> {
        Some(libs::libs_dir(tools))
    }

    fn check(&self, tools: &Tools) -> Result<(), DriverError> {
        libs::check(tools)
    }

    fn check_settings(&self, setup: &Setup) -> Result<(), DriverError> {
        let settings = settings::Settings::new(setup)?;
        settings.check_clients()?;
        settings.jvm_flags()?;
        libs::check_broker_settings(&setup.tools, settings.broker_names())
    }

    /// Starts a broker, unless `setup.endpoint` names a running one.
    fn start(&self, setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError> {
        start_broker(setup)
    }

    fn open(&self, setup: &Setup) -> Result<Box<dyn Session>, DriverError> {
        Ok(Box::new(KafkaSession::open(setup)?.with_flushes(setup.durability)))
    }

    fn needs_warmup(&self) -> bool {
        true
    }

    fn server_key(&self, setup: &Setup) -> String {
        server_key(setup)
    }
}

/// Returns what librdkafka or the light client promises in this setup.
pub(crate) fn guarantees(setup: &Setup) -> Result<Guarantees, DriverError> {
    if matches!(setup.usage, Usage::Transactions { .. }) {
        return Ok(Guarantees { is_transactional: true, ..Guarantees::IDEMPOTENT });
    }

    // One request in flight keeps the order only on one connection. When a live leader is replaced, librdkafka sends to
    // both for a moment: see findings/librdkafka-order-at-leader-change.sh.
    let promised = settings::Settings::new(setup)?.guarantees()?;
    let moves_leaders =
        setup.spare_nodes > 0 || setup.hosts.len() > 1 || setup.variant.iter().any(|word| word == "rotating");
    Ok(Guarantees { is_ordered: promised.is_idempotent || promised.is_ordered && !moves_leaders, ..promised })
}

/// Starts the broker that the setup describes. Returns `None` if one is already running.
fn start_broker(setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError> {
    if setup.durability == Durability::Memory {
        return Err(DriverError::Unavailable {
            cause: "Kafka acknowledges from the page cache at the earliest".into(),
            remedy: "use page-cache or synced durability".into(),
        });
    }
    if setup.endpoint.is_some() {
        return Ok(None);
    }
    Ok(Some(Box::new(broker::Broker::start(setup)?)))
}

/// Returns a key of the broker-side settings only, so that runs with different clients can share a broker.
fn server_key(setup: &Setup) -> String {
    let described = settings::Settings::new(setup).and_then(|settings| {
        let jvm = settings.jvm_flags()?.join(" ");
        let properties = settings.server_properties(&[]);
        let Setup { nodes, hosts, security_dir, has_bucket, has_slow_fsync, .. } = setup;
        Ok(format!("kafka {nodes} {hosts:?} {security_dir:?} {has_bucket} {has_slow_fsync} {jvm} {properties}"))
    });
    // Invalid settings are reported when the broker starts.
    described.unwrap_or_else(|_| format!("{:?} {}", setup.durability, setup.settings))
}

/// Timeout for an admin request to a running broker.
const ADMIN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

/// Wraps a librdkafka error with the operation that failed.
fn kafka_error(what: &str, error: &rdkafka::error::KafkaError) -> DriverError {
    DriverError::System(format!("{what}: {error}"))
}

/// Time allowed for a clean shutdown, in which the broker fsyncs its logs.
const STOP_GRACE: std::time::Duration = std::time::Duration::from_mins(1);
