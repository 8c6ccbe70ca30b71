//! Starts the broker as a single node or as a cluster.

use std::path::Path;
use std::process::Command;

use super::cluster::WalrusCluster;
use crate::process::{Launch, io_error};
use crate::server_process::ServerProcess;
use crate::{DriverError, Durability, Server, Setup, Tools};

/// Returns the path of the binary, or an error if it is missing.
pub(super) fn binary(tools: &Tools) -> Result<&Path, DriverError> {
    let found = tools.walrus_bin.as_deref().filter(|binary| binary.is_file());
    found.ok_or_else(|| DriverError::Unavailable {
        cause: "the walrus binary is missing".into(),
        remedy: "build it with `cargo build --release -p walrus-engine`".into(),
    })
}

pub(super) fn start(setup: &Setup) -> Result<Box<dyn Server>, DriverError> {
    if setup.durability == Durability::Memory {
        return Err(DriverError::Unavailable {
            cause: "Walrus never acknowledges from process memory".into(),
            remedy: "use page-cache or synced durability".into(),
        });
    }
    if setup.all_nodes() > 1 || !setup.hosts.is_empty() {
        return Ok(Box::new(WalrusCluster::start(setup)?));
    }
    start_alone(launch(setup, 1)?, super::is_responding)
}

/// Starts a single node, and waits until `is_responding` accepts its address.
pub(crate) fn start_alone(
    launch: Launch,
    is_responding: impl Fn(&str) -> bool + Send + 'static,
) -> Result<Box<dyn Server>, DriverError> {
    // No node joins this one, so any free Raft port will do.
    let start = |port: u16| Ok(launch.arg("--client-port").arg(port.to_string()).arg("--raft-port").arg("0"));
    Ok(Box::new(ServerProcess::start(start, is_responding)?))
}

/// Builds a node's command line, without its ports.
pub(crate) fn launch(setup: &Setup, node_id: u32) -> Result<Launch, DriverError> {
    let dir = setup.node_dir(node_id);
    let host = setup.host(node_id);
    let mut launch = Launch::new(binary(&setup.tools)?, dir.join("server.log"))
        .arg("--node-id")
        .arg(node_id.to_string())
        .arg("--data-dir")
        .arg(setup.storage_dir(node_id).join("data"))
        .env("RUST_LOG", "warn")
        .slow_fsync(setup.has_slow_fsync);

    if setup.variant.iter().any(|word| word == "pwrite") {
        launch = launch.arg("--disable-io-uring");
    }
    if let Some(rack) = &host.rack {
        launch = launch.arg(format!("--rack={rack}"));
    }
    if !host.address.is_loopback() {
        // Such an address is in a network namespace that only the harness reaches, or in the hosts' private network.
        let address = host.address;
        launch = launch.arg("--insecure").arg(format!("--client-host={address}")).arg(format!("--raft-host={address}"));
    }

    if let Some(bucket) = setup.bucket_dir() {
        let failed = |source| io_error(&format!("creating {}", bucket.display()), source);
        std::fs::create_dir_all(&bucket).map_err(failed)?;
        let absolute = bucket.canonicalize().map_err(failed)?;
        launch = launch.arg("--remote-storage").arg(format!("file://{}", absolute.display()));
    }
    Ok(flags(setup)?.iter().fold(launch, Launch::arg).on(&host))
}

/// Asks the broker whether it accepts the setup's flags.
pub(super) fn check_flags(setup: &Setup) -> Result<(), DriverError> {
    let output = Command::new(binary(&setup.tools)?).args(flags(setup)?).arg("--check-config").output();
    let output = output.map_err(|source| io_error("running walrus --check-config", source))?;
    if output.status.success() {
        return Ok(());
    }
    let complaint = String::from_utf8_lossy(&output.stderr);
    Err(DriverError::Unavailable {
        cause: complaint.lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned(),
        remedy: "`walrus --help` lists the flags".into(),
    })
}

/// Converts the `server` table to flags: `monitor_check_ms = 50` becomes `--monitor-check-ms=50`.
fn flags(setup: &Setup) -> Result<Vec<String>, DriverError> {
    let Some(table) = setup.settings.get("server") else {
        return Ok(Vec::new());
    };
    let table = table.as_table().ok_or_else(|| DriverError::Unavailable {
        cause: "setting `server` is not a table of flags".into(),
        remedy: "fix drivers/systems/walrus/system.toml".into(),
    })?;
    let flag = |(name, value): (&String, &toml::Value)| {
        let name = name.replace('_', "-");
        match value {
            toml::Value::String(text) => format!("--{name}={text}"),
            other => format!("--{name}={other}"),
        }
    };
    Ok(table.iter().map(flag).collect())
}
