//! The Walrus broker over TCP: the `walrus` release binary, in its own process.
//!
//! Variants:
//!
//! - `put`: one record per request, pipelined. In a cluster it sends to any node.
//! - `put-direct`: sends to the topic's leader, found with `STATE`, as Kafka's clients do with metadata.
//! - `append`: batches the records of a topic into `APPEND` requests.
//! - `all`: an acknowledgement needs every replica (`acks=all` in `REGISTER`) instead of a majority.
//! - `pwrite`: the broker runs without `io_uring`.
//!
//! Settings: `server`, a table of the binary's own flags without dashes, and those of the client,
//! listed in [`CLIENT_SETTINGS`].

mod baseline;
mod client;
mod cluster;
mod producer;
mod routed;
mod server;

use std::path::{Path, PathBuf};
use std::process::Command;

pub use baseline::{BASELINE, Baseline};
pub(crate) use client::{ClientSession, ROTATION, is_responding, rotation};
#[cfg(feature = "kafka")]
pub(crate) use server::{launch, start_alone};

use crate::{Deployment, DriverError, Server, Session, Setup, System, Tools};

/// Settings of the client:
///
/// - `max_write_bytes`: buffered requests are written once they reach this size
/// - `linger_us`: maximum time that a buffered request waits for more
/// - `append_bytes`: record bytes per `APPEND`
/// - `fetch_bytes`: bytes per `FETCH`
pub const CLIENT_SETTINGS: [&str; 4] = ["max_write_bytes", "linger_us", "append_bytes", "fetch_bytes"];

/// The `walrus` broker.
#[derive(Debug, Default)]
pub struct Walrus;

impl System for Walrus {
    fn name(&self) -> &'static str {
        "walrus"
    }

    fn deployment(&self) -> Deployment {
        Deployment::Networked
    }

    fn version(&self, tools: &Tools) -> String {
        let output = tools.walrus_bin.as_ref().and_then(|binary| Command::new(binary).arg("--version").output().ok());
        let text = output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
        text.filter(|text| !text.is_empty()).unwrap_or_else(|| "unknown".to_owned())
    }

    fn server_files(&self, tools: &Tools) -> Option<PathBuf> {
        tools.walrus_bin.clone()
    }

    fn check(&self, tools: &Tools) -> Result<(), DriverError> {
        server::binary(tools).map(|_: &Path| ())
    }

    fn has_retention(&self) -> bool {
        true
    }

    fn check_settings(&self, setup: &Setup) -> Result<(), DriverError> {
        server::check_flags(setup)
    }

    fn start(&self, setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError> {
        server::start(setup).map(Some)
    }

    fn open(&self, setup: &Setup) -> Result<Box<dyn Session>, DriverError> {
        Ok(Box::new(ClientSession::open(setup)?))
    }
}
