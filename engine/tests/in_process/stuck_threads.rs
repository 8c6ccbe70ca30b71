//! Tests that stall a whole node.

use std::sync::Arc;

use parking_lot::RwLock;
use walrus_common::types::TopicSettings;

use crate::nodes::{Running, eventually};

#[test]
fn a_node_whose_request_threads_are_stuck_loses_its_partitions_until_they_run_again() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
    let nodes = Running::start_failover_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    nodes[0].client().register("t", TopicSettings::default()).expect("creates the topic");
    eventually("the topic takes writes", || nodes[0].client().put("t", b"before").ok());
    let leads = |node: &&Running| node.log().partitions().get("t").is_some_and(|partition| partition.is_led_here());
    let stuck = eventually("a node leads the topic", || nodes.iter().find(leads));

    let gate = Arc::new(RwLock::new(()));
    let closed = gate.write();
    for _ in 0..stuck.runtime.metrics().num_workers() {
        let gate = Arc::clone(&gate);
        stuck.runtime.spawn(async move { drop(gate.read()) });
    }
    let others = || nodes.iter().filter(|node| !std::ptr::eq(*node, stuck));
    eventually("the stuck node loses its lease", || (!stuck.context().lease.is_valid()).then_some(()));
    let successor = eventually("another node leads the topic", || others().find(leads));
    eventually("the topic takes writes again", || successor.client().put("t", b"after").ok());

    drop(closed);
    eventually("the node gets a new lease", || stuck.context().lease.is_valid().then_some(()));
}
