//! Strangers at the peer port, and clusters in secure mode.

mod certificates;
mod secure_cluster;
mod strangers;

use walrus_testkit::cluster::Node;
use walrus_testkit::eventually;

/// Waits until the node's log contains `text`.
fn wait_logged(node: &Node, text: &str) {
    eventually(&format!("node {} logs `{text}`", node.id), || node.log().contains(text));
}
