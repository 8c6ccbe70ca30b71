//! `kafka-cluster.sh`, `kafka-broker-api-versions.sh` and `cub`, which mostly serve as health checks.

use std::io::{self, Write};
use std::time::Duration;

use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{ApiKey, ApiVersionsRequest};
use walrus_common::collections::SortCold;

use super::bootstrap::Bootstrap;
use crate::failure::Failure;
use crate::kafka::{To, check};

#[derive(Debug, clap::Subcommand)]
pub(super) enum ClusterCommand {
    /// Print the id of the cluster
    ClusterId(Bootstrap),
}

impl ClusterCommand {
    pub(super) fn run(&self) -> Result<(), Failure> {
        let ClusterCommand::ClusterId(bootstrap) = self;
        let id = bootstrap.connect()?.metadata(Some(&[]))?.cluster_id.unwrap_or_default();
        Ok(writeln!(io::stdout(), "Cluster ID: {id}")?)
    }
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum CubCommand {
    /// Wait until the broker answers
    KafkaReady {
        #[command(flatten)]
        bootstrap: Bootstrap,
        /// Number of brokers to wait for; this image has one
        #[arg(value_parser = ["1"])]
        brokers: String,
        /// Seconds to wait
        timeout: u32,
    },
}

impl CubCommand {
    pub(super) fn run(&self) -> Result<(), Failure> {
        let CubCommand::KafkaReady { bootstrap, timeout, .. } = self;
        bootstrap.connect_within(Duration::from_secs((*timeout).into())).map(drop)
    }
}

pub(super) fn print_api_versions(bootstrap: &Bootstrap) -> Result<(), Failure> {
    let mut cluster = bootstrap.connect()?;
    let brokers = cluster.metadata(Some(&[]))?.brokers;
    for broker in &brokers {
        let id = broker.node_id.0;
        // The advertised address may be a published port, which a health check inside the container cannot reach.
        let to = if brokers.len() == 1 { To::Any } else { To::Node(id) };
        let mut response = cluster.call(to, &ApiVersionsRequest::default())?;
        check(response.error_code, None)?;
        response.api_keys.sort_cold_by_key(|api| api.api_key);
        let apis = response.api_keys.iter().map(describe).collect::<Vec<_>>().join(",\n");
        let address = format!("{}:{}", broker.host, broker.port);
        let rack = broker.rack.as_deref().unwrap_or("null");
        writeln!(io::stdout(), "{address} (id: {id} rack: {rack} isFenced: false) -> (\n{apis}\n)")?;
    }
    Ok(())
}

fn describe(api: &ApiVersion) -> String {
    let ApiVersion { api_key, min_version, max_version, .. } = *api;
    let name = ApiKey::try_from(api_key).map_or_else(|()| "UNKNOWN".into(), |key| format!("{key:?}"));
    let from = if min_version == max_version { String::new() } else { format!("{min_version} to ") };
    format!("\t{name}({api_key}): {from}{max_version} [usable: {max_version}]")
}
