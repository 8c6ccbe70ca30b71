//! Drives Kafka through its Java client: one source file, run directly by the `java` launcher.

use std::path::PathBuf;
use std::sync::Arc;

use walrus_ssh::{Program, SshHost};

use super::{KafkaSession, libs, start_broker};
use crate::process::io_error;
use crate::{Client, Deployment, DriverError, Guarantees, Server, Session, Setup, System, Tools};

/// Embedded so that the binary runs without a checkout.
const WORKER_SOURCE: &str = include_str!("../../kafka/KafkaWorker.java");

/// The system `kafka-java`. The Java client produces; librdkafka reads back, as for every other Kafka row.
#[derive(Debug, Clone, Copy, Default)]
pub struct KafkaJava;

impl System for KafkaJava {
    fn name(&self) -> &'static str {
        "kafka-java"
    }

    fn deployment(&self) -> Deployment {
        Deployment::Networked
    }

    fn client(&self, _variant: &[String]) -> Client {
        Client::Java
    }

    fn guarantees(&self, setup: &Setup) -> Result<Guarantees, DriverError> {
        super::settings::Settings::new(setup)?.java_guarantees()
    }

    fn server_name(&self) -> &str {
        super::Kafka.name()
    }

    fn version(&self, tools: &Tools) -> String {
        format!("{}, kafka-clients {}", libs::broker_version(tools), libs::KAFKA_VERSION)
    }

    fn server_files(&self, tools: &Tools) -> Option<PathBuf> {
        super::Kafka.server_files(tools)
    }

    fn check(&self, tools: &Tools) -> Result<(), DriverError> {
        libs::check(tools)?;
        libs::check_compiler()
    }

    fn start(&self, setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError> {
        start_broker(setup)
    }

    fn open(&self, setup: &Setup) -> Result<Box<dyn Session>, DriverError> {
        Ok(Box::new(KafkaSession::open(setup)?.with_flushes(setup.durability)))
    }

    fn worker_command(&self, setup: &Setup, host: Option<&Arc<SshHost>>) -> Result<Option<Vec<String>>, DriverError> {
        let source = host.map_or(setup.data_dir.as_path(), |host| host.root()).join("KafkaWorker.java");
        let (java, class_path) = if let Some(host) = host {
            let write = r#"printf %s "$1" > "$0""#;
            host.output(&Program::new(["sh", "-c", write, &source.to_string_lossy(), WORKER_SOURCE]))?;
            libs::on_host(host, &setup.tools)?
        } else {
            std::fs::create_dir_all(&setup.data_dir)
                .and_then(|()| std::fs::write(&source, WORKER_SOURCE))
                .map_err(|error| io_error(&format!("writing {}", source.display()), error))?;
            (libs::java()?, libs::class_path(&setup.tools)?)
        };

        let heap_mb = super::settings::Settings::new(setup)?.client_heap_mb()?;
        Ok(Some(vec![
            java.display().to_string(),
            format!("-Xms{heap_mb}m"),
            format!("-Xmx{heap_mb}m"),
            libs::QUIET_FLAG.into(),
            "-cp".into(),
            class_path.to_string_lossy().into_owned(),
            source.display().to_string(),
        ]))
    }

    fn needs_warmup(&self) -> bool {
        true
    }

    fn server_key(&self, setup: &Setup) -> String {
        super::server_key(setup)
    }
}
