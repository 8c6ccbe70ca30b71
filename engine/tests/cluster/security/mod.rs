//! Strangers at the peer port, and clusters in secure mode.

mod certificates;
mod migration;
mod secure_cluster;
mod strangers;

use std::process::Command;

use walrus_testkit::cluster::Node;
use walrus_testkit::eventually;

/// Waits until the node's log contains `text`.
fn wait_logged(node: &Node, text: &str) {
    eventually(&format!("node {} logs `{text}`", node.id), || node.log().contains(text));
}

/// Returns what `walrus-cli cluster status` prints for an anonymous client of `node`.
fn cluster_status(node: &Node) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_walrus-cli"));
    let output = command.args(["--addr", &node.client_address(), "cluster", "status"]).output().expect("runs");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
